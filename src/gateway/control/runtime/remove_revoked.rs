//! Removes revoked agents from their groups' Raft membership.
//!
//! A revocation takes effect as soon as it is stored, but removing the member needs a quorum. That
//! is often missing, because dead agents are the ones that get revoked. This task retries the
//! removal once the group has a quorum again.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::time::{MissedTickBehavior, interval};
use tracing::{info, warn};
use warren_api::v1::propose_response::Outcome;
use warren_core::{
    group::{membership::MemberRemoval, signed::Signed, timing::Timing},
    id::{AgentId, GroupId},
};
use warren_fleet::registry::{ChangedGroups, Registry};
use warren_store::{
    Store,
    audit_writer::{self, Actor},
    clock::now_ms,
};

use super::agent_requests::{GroupRequestError, request_removal};
use crate::GatewayKey;

/// How long to wait before a removal is proposed again. Even after a success, the voters may not
/// all report it.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Periodically removes revoked members from all groups.
#[derive(Debug)]
pub struct RevokedMemberRemover {
    registry: Registry,
    store: Store,
    key: Arc<dyn GatewayKey>,
    changed: ChangedGroups,
    /// The groups that have a revoked member.
    pending: BTreeSet<GroupId>,
    /// The members whose removal was proposed, and when to retry each.
    retry_at: BTreeMap<AgentId, Instant>,
}

impl RevokedMemberRemover {
    pub fn new(registry: Registry, store: Store, key: Arc<dyn GatewayKey>) -> Self {
        Self {
            changed: registry.subscribe(),
            pending: BTreeSet::new(),
            registry,
            store,
            key,
            retry_at: BTreeMap::new(),
        }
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
    pub async fn remove_revoked_members(&mut self, now: Instant) {
        self.retry_at.retain(|_, at| *at > now);
        self.pending.extend(self.changed.take(now_ms()));
        self.pending.retain(|group| {
            let table = self.registry.routing_table(*group);
            table.members.keys().any(|id| self.registry.is_revoked(*id))
        });

        let mut due = Vec::new();
        for &group in &self.pending {
            let view = self.registry.routing_table(group);
            // Without a quorum, the group cannot commit a removal.
            if !view.quorum {
                continue;
            }
            let member = view
                .members
                .keys()
                .find(|id| self.registry.is_revoked(**id) && !self.retry_at.contains_key(*id));
            if let Some(&member) = member {
                due.push((group, member));
            }
        }

        let removals = due
            .iter()
            .map(|(group, member)| self.propose_removal(*group, *member));
        futures_util::future::join_all(removals).await;
        self.retry_at
            .extend(due.iter().map(|(_, member)| (*member, now + RETRY_DELAY)));
    }

    async fn propose_removal(&self, group: GroupId, member: AgentId) {
        match remove_member(&self.registry, &*self.key, group, member).await {
            Ok(()) => {
                info!(%group, agent = %member, "removed the revoked agent from its group");
                let subject = member.to_string();
                let entry = audit_writer::group_entry(
                    group,
                    &Actor::Gateway,
                    "agents.remove",
                    &subject,
                    "ok",
                );
                audit_writer::append(&self.store, entry).await;
            }
            Err(error) => {
                warn!(%group, agent = %member, error, "failed to remove a revoked agent from its group, retrying");
            }
        }
    }
}

/// Asks a group to remove a revoked agent.
///
/// # Errors
///
/// The error says why the group has not, for an admin.
pub async fn remove_member(
    registry: &Registry,
    key: &dyn GatewayKey,
    group: GroupId,
    member: AgentId,
) -> Result<(), String> {
    let removal = Signed::new(MemberRemoval { group, member }, key);
    match request_removal(registry, &removal)
        .await
        .map(|response| response.outcome)
    {
        Ok(Some(Outcome::Applied(_))) => Ok(()),
        // The usual advice, to start the missing agents or to retry, does not apply to a revoked
        // one.
        Ok(Some(Outcome::Failed(failed))) if failed.reason.ends_with("quorum") => {
            Err("the remaining agents have no quorum".to_owned())
        }
        Ok(Some(Outcome::Failed(failed))) => Err(failed.message),
        Ok(Some(Outcome::Refused(refused))) => Err(refused.message),
        Ok(None) => Err("the agent returned an empty response".to_owned()),
        Err(GroupRequestError::NoAgent) => Err("no other agent is connected".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}
