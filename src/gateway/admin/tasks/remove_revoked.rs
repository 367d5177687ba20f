//! Removes revoked agents from their groups' Raft membership.
//!
//! A revocation takes effect as soon as it is stored, but removing the member needs a quorum. That is often
//! missing, because dead agents are the ones that get revoked. This task retries the removal once the group
//! has a quorum again.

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
/// How long to wait after a removal was rejected or failed.
const AGAIN_AFTER: Duration = Duration::from_secs(30);
/// The author of removals in the config history and the audit log.
const AUTHOR: &str = "gateway";

/// Periodically removes revoked members from all groups.
#[derive(Debug)]
pub struct Leavers {
    registry: Registry,
    store: Store,
    /// The members whose removal failed, and when to retry each.
    later: BTreeMap<AgentId, Instant>,
}

impl Leavers {
    pub fn new(registry: Registry, store: Store) -> Self {
        Self { registry, store, later: BTreeMap::new() }
    }

    /// Runs until the future is dropped.
    pub async fn run(mut self) {
        let mut looks = interval(LOOK_EVERY);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            looks.tick().await;
            self.look(Instant::now()).await;
        }
    }

    /// Proposes at most one removal per group, for all groups concurrently.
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

    /// Proposes a removal, and returns whether the member is gone.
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
