//! Raises the conditions that follow from the agent's tunnels and its view of the group.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::sync::watch;
use warren_agent_records::time::sleep_until_deadline;
use warren_core::{
    condition::{ConditionKind, ConditionSet},
    group::{
        state::MemberAdminState,
        view::{GroupView, MembershipRole},
    },
};
use warren_net::conditions::ProcessConditions;

use crate::uplink::{GatewayOutage, UplinkStatus};

/// How long quorum must be missing before that is reported. An ordinary election takes less time.
const NO_QUORUM_DELAY: Duration = Duration::from_secs(5);
/// How long a restarted agent may wait for the leader before it is ready anyway. This exceeds the
/// 30 seconds for which a cluster's DNS may give the leader the agent's old address.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(45);

/// The task that keeps the derived conditions up to date.
#[derive(Debug)]
pub(super) struct ConditionTask {
    conditions: ProcessConditions,
    views: watch::Receiver<Arc<GroupView>>,
    uplink: watch::Receiver<UplinkStatus>,
    outage: watch::Receiver<Option<GatewayOutage>>,
    /// The number of agents that the group should have, as a gateway last reported it. 0 if it is
    /// not set.
    expected_agents: watch::Receiver<u32>,
    /// The conditions that this task has raised. It clears no others.
    raised: ConditionSet,
    /// When the current lack of quorum is due to be reported.
    no_quorum_at: Option<Instant>,
    /// When the agent stops waiting to catch up. `None` once it has caught up or stopped waiting.
    catch_up_deadline: Option<Instant>,
}

impl ConditionTask {
    /// Creates the task, and raises the conditions that apply now.
    pub(super) fn new(
        conditions: ProcessConditions,
        views: watch::Receiver<Arc<GroupView>>,
        uplink: watch::Receiver<UplinkStatus>,
        outage: watch::Receiver<Option<GatewayOutage>>,
        expected_agents: watch::Receiver<u32>,
    ) -> Self {
        let raised = ConditionSet::default();
        let catch_up_deadline = Some(Instant::now() + CATCH_UP_TIMEOUT);
        let mut task = Self {
            conditions,
            views,
            uplink,
            outage,
            expected_agents,
            raised,
            no_quorum_at: None,
            catch_up_deadline,
        };
        task.update();
        task
    }

    /// Updates the conditions. Never returns.
    pub(super) async fn run(mut self) {
        loop {
            let due = if self.raised.contains(ConditionKind::NoQuorum) {
                None
            } else {
                self.no_quorum_at
            };

            tokio::select! {
                () = sleep_until_deadline(due) => {}
                () = sleep_until_deadline(self.catch_up_deadline) => {}
                Ok(()) = self.views.changed() => {}
                // Once the uplink has ended, its last status remains valid.
                Ok(()) = self.uplink.changed() => {}
                Ok(()) = self.outage.changed() => {}
                Ok(()) = self.expected_agents.changed() => {}
            }
            self.update();
        }
    }

    fn update(&mut self) {
        let view = self.views.borrow_and_update().clone();
        let uplink = *self.uplink.borrow_and_update();
        let outage = self.outage.borrow_and_update();
        let tunnel_error = outage
            .as_ref()
            .map(|outage| outage.error.clone())
            .unwrap_or_default();
        drop(outage);
        let mut current = derive_conditions(&view, uplink, &tunnel_error);

        // A brief loss of quorum, such as an election, is not reported.
        let now = Instant::now();
        let due = self.no_quorum_at.unwrap_or(now + NO_QUORUM_DELAY);
        self.no_quorum_at = if current.contains(ConditionKind::NoQuorum) {
            Some(due)
        } else {
            None
        };
        if now < due {
            current.clear(ConditionKind::NoQuorum);
        }

        let has_caught_up = view.quorum && view.applied >= view.committed;
        if has_caught_up
            || self
                .catch_up_deadline
                .is_some_and(|deadline| now >= deadline)
        {
            self.catch_up_deadline = None;
        }
        if self.catch_up_deadline.is_some() && can_catch_up(&view) {
            current.raise(ConditionKind::CatchingUp, "");
        }

        let online = view
            .state
            .members
            .keys()
            .filter(|id| **id == view.me || view.reachable_peers.contains(*id))
            .count();
        let expected = *self.expected_agents.borrow_and_update();
        if (1..expected as usize).contains(&online) {
            current.raise(
                ConditionKind::FewerAgentsThanExpected,
                &format!("{online} of {expected}"),
            );
        }

        // Raise first, so that the agent does not look ready between two critical conditions.
        for condition in current.iter() {
            self.conditions.raise(condition.kind, &condition.detail);
        }
        for ended in self
            .raised
            .iter()
            .filter(|condition| !current.contains(condition.kind))
        {
            self.conditions.clear(ended.kind);
        }
        self.raised = current;
    }
}

/// Returns whether this member's Raft runs and reaches enough voters for the group to have a
/// leader.
fn can_catch_up(view: &GroupView) -> bool {
    let voters = view
        .roles
        .iter()
        .filter(|(_, role)| **role == MembershipRole::Voter);
    let reached = voters
        .clone()
        .filter(|(id, _)| **id == view.me || view.reachable_peers.contains(*id));
    view.error.is_empty()
        && view.state.members.contains_key(&view.me)
        && reached.count() * 2 > voters.count()
}

/// Returns the conditions of an agent whose last attempt to open a tunnel failed with
/// `tunnel_error`.
fn derive_conditions(view: &GroupView, uplink: UplinkStatus, tunnel_error: &str) -> ConditionSet {
    let mut conditions = view.conditions.clone();

    if uplink.revoked {
        conditions.raise(ConditionKind::Revoked, "");
    }
    if uplink.verified == 0 {
        if let Some(refusal) = uplink.refusal {
            conditions.raise(refusal, tunnel_error);
        }
        conditions.raise(ConditionKind::NoTunnel, tunnel_error);
    }

    let members = &view.state.members;
    let Some(own) = members.get(&view.me) else {
        conditions.raise(ConditionKind::NotJoined, "");
        return conditions;
    };

    if own.settings.admin_state != MemberAdminState::Enabled {
        conditions.raise(ConditionKind::OutOfService, "");
    }
    let any_enabled = members
        .values()
        .any(|member| member.settings.admin_state == MemberAdminState::Enabled);
    if !any_enabled {
        conditions.raise(ConditionKind::AllAgentsDrained, "");
    }
    if !view.quorum {
        conditions.raise(ConditionKind::NoQuorum, "as seen by this agent");
    }

    conditions
}

#[cfg(test)]
mod tests {
    use warren_core::{
        group::state::{GroupCommand, GroupState, Proposal, RequestId},
        id::AgentId,
    };

    use super::*;

    fn state_with(member: AgentId) -> GroupState {
        let command = GroupCommand::Join {
            member,
            name: "a".into(),
            peer_address: "a:1".into(),
            version: "1".into(),
        };
        let proposal = Proposal {
            request: RequestId(1),
            at_ms: 0,
            command,
        };
        let mut state = GroupState::default();
        state.apply(&proposal).unwrap();
        state
    }

    #[test]
    fn restarted_agent_is_not_ready_until_it_has_caught_up_once() {
        let ids = [1, 2, 3].map(AgentId::from_random);
        let view = |peers: usize, quorum, applied| {
            Arc::new(GroupView {
                roles: ids.map(|id| (id, MembershipRole::Voter)).into(),
                reachable_peers: ids[1..=peers].iter().copied().collect(),
                quorum,
                applied,
                committed: 9,
                ..GroupView::new(ids[0], Arc::new(state_with(ids[0])))
            })
        };
        let views = watch::Sender::new(view(1, false, 9));
        let conditions = ProcessConditions::default();
        let uplink = watch::Sender::new(UplinkStatus {
            verified: 1,
            ..Default::default()
        });
        let outage = watch::Sender::new(None);
        let mut task = ConditionTask::new(
            conditions.clone(),
            views.subscribe(),
            uplink.subscribe(),
            outage.subscribe(),
            watch::channel(0).1,
        );
        let steps = [
            (1, false, 9, false),
            (0, false, 9, true),
            (2, true, 8, false),
            (2, true, 9, true),
            (2, false, 9, true),
        ];
        for (step, (peers, quorum, applied, is_ready)) in steps.into_iter().enumerate() {
            views.send_replace(view(peers, quorum, applied));
            task.update();
            assert_eq!(conditions.current().is_ready(), is_ready, "step {step}");
        }
    }

    #[test]
    fn agent_is_ready_only_with_a_tunnel_and_membership() {
        let member = AgentId::from_random(1);
        let enrolled = GroupView::new(member, Arc::default());
        let mut state = state_with(member);
        let joined = GroupView::new(member, Arc::new(state.clone()));
        state.members.get_mut(&member).unwrap().settings.admin_state = MemberAdminState::Disabled;
        let disabled = GroupView::new(member, Arc::new(state));
        let offline = UplinkStatus::default();
        let online = UplinkStatus {
            verified: 1,
            ..Default::default()
        };
        let refused = |kind| UplinkStatus {
            refusal: Some(kind),
            ..offline
        };
        let table = [
            (&enrolled, online, "not_joined", false),
            (&joined, offline, "no_tunnel", false),
            (
                &joined,
                refused(ConditionKind::ProxyRejected),
                "proxy_rejected",
                false,
            ),
            (
                &joined,
                refused(ConditionKind::IdentityInUse),
                "identity_in_use",
                false,
            ),
            (
                &joined,
                UplinkStatus {
                    revoked: true,
                    ..offline
                },
                "revoked",
                false,
            ),
            (&disabled, online, "all_agents_drained", false),
            (&joined, online, "no_quorum", true),
        ];
        for (view, uplink, code, is_ready) in table {
            let conditions = derive_conditions(view, uplink, "");
            assert_eq!(
                (
                    conditions.worst().unwrap().kind.code(),
                    conditions.is_ready()
                ),
                (code, is_ready)
            );
        }
    }
}
