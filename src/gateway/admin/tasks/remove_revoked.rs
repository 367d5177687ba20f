//! Removes revoked agents from their groups, even if a group could not be asked at once.
//!
//! A revocation takes effect as soon as it is in the store. Removing the member from the group takes a
//! majority, which may be missing just then: a dead member is a common reason to revoke one. So revoked
//! agents that are still members are searched again and again, and the group is asked once it can decide.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use tokio::time::{MissedTickBehavior, interval};
use tracing::{info, warn};
use warren_api::v1::{RemoveMember, change_request::Command};
use warren_core::id::{AgentId, GroupId};
use warren_proxy::registry::Registry;
use warren_store::{Store, audit};

use crate::api::propose::{PROPOSE_MAX, propose};

const LOOK_EVERY: Duration = Duration::from_secs(5);
/// Pause after a group has refused, or has not answered.
const AGAIN_AFTER: Duration = Duration::from_secs(30);
/// The author of the request, in the history and the audit.
const AUTHOR: &str = "gateway";

/// Checks the groups for as long as it is polled.
#[derive(Debug)]
pub struct Leavers {
    registry: Registry,
    store: Store,
    /// Members that a group has not removed, and when to ask again.
    later: BTreeMap<AgentId, Instant>,
}

impl Leavers {
    pub fn new(registry: Registry, store: Store) -> Self {
        Self { registry, store, later: BTreeMap::new() }
    }

    pub async fn run(mut self) {
        let mut looks = interval(LOOK_EVERY);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            looks.tick().await;
            self.look(Instant::now()).await;
        }
    }

    /// Asks each group to remove one member at most, all groups at once.
    pub(crate) async fn look(&mut self, now: Instant) {
        self.later.retain(|_, again| *again > now);
        let due =
            self.registry.views().into_iter().filter(|(_, view)| view.quorum).filter_map(|(group, view)| {
                let leaves = |id: &&AgentId| self.registry.is_revoked(**id) && !self.later.contains_key(*id);
                Some((group, *view.members.keys().find(leaves)?))
            });
        let due: Vec<_> = due.collect();
        let asked = due.iter().map(|(group, member)| self.ask(*group, *member));
        let kept = futures_util::future::join_all(asked).await;
        let kept = due.iter().zip(kept).filter(|(_, gone)| !gone);
        self.later.extend(kept.map(|((_, member), _)| (*member, now + AGAIN_AFTER)));
    }

    /// Returns whether the group has removed the member.
    async fn ask(&self, group: GroupId, member: AgentId) -> bool {
        let command = Command::Remove(RemoveMember { member: member.to_string() });
        match propose(&self.registry, group, AUTHOR, command, PROPOSE_MAX).await {
            Ok(_) => {
                info!(%group, agent = %member, "removed the revoked agent from its group");
                audit::write(&self.store, AUTHOR, "agents.remove", &member.to_string(), "ok").await;
                true
            }
            Err(problem) if problem.reason == "agent_not_in_group" => true,
            Err(problem) => {
                warn!(
                    %group,
                    agent = %member,
                    reason = &*problem.reason,
                    error = problem.message,
                    "failed to remove a revoked agent from its group, retrying"
                );
                false
            }
        }
    }
}
