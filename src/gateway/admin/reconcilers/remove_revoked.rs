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
use warren_core::{
    id::{AgentId, GroupId},
    timing::Timing,
};
use warren_proxy::registry::Registry;
use warren_store::{Store, audit_writer};

use crate::api::propose::{PROPOSE_TIMEOUT, propose};

/// How long to wait after a removal was rejected or failed.
const RETRY_DELAY: Duration = Duration::from_secs(30);
/// The author of removals in the config history and the audit log.
const AUTHOR: &str = "gateway";

/// Periodically removes revoked members from all groups.
#[derive(Debug)]
pub struct RevokedMemberRemover {
    registry: Registry,
    store: Store,
    /// The members whose removal failed, and when to retry each.
    retry_at: BTreeMap<AgentId, Instant>,
}

impl RevokedMemberRemover {
    pub fn new(registry: Registry, store: Store) -> Self {
        Self { registry, store, retry_at: BTreeMap::new() }
    }

    /// Runs until the future is dropped.
    pub async fn run(mut self) {
        let mut ticks = interval(Timing::current().revoked_member_check_interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.remove_revoked_members(Instant::now()).await;
        }
    }

    /// Proposes at most one removal per group, for all groups concurrently.
    pub(crate) async fn remove_revoked_members(&mut self, now: Instant) {
        self.retry_at.retain(|_, at| *at > now);
        let due =
            self.registry.views().into_iter().filter(|(_, view)| view.quorum).filter_map(|(group, view)| {
                let is_due =
                    |id: &&AgentId| self.registry.is_revoked(**id) && !self.retry_at.contains_key(*id);
                Some((group, *view.members.keys().find(is_due)?))
            });
        let due: Vec<_> = due.collect();
        let removals = due.iter().map(|(group, member)| self.propose_removal(*group, *member));
        let results = futures_util::future::join_all(removals).await;
        let results = due.iter().zip(results).filter(|(_, removed)| !removed);
        self.retry_at.extend(results.map(|((_, member), _)| (*member, now + RETRY_DELAY)));
    }

    /// Proposes a removal, and returns whether the member is gone.
    async fn propose_removal(&self, group: GroupId, member: AgentId) -> bool {
        let command = Command::Remove(RemoveMember { member: member.to_string() });
        match propose(&self.registry, group, AUTHOR, command, PROPOSE_TIMEOUT).await {
            Ok(_) => {
                info!(%group, agent = %member, "removed the revoked agent from its group");
                audit_writer::write(&self.store, AUTHOR, "agents.remove", &member.to_string(), "ok").await;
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
