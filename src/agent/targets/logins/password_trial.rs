//! Decides which agent tries a new password, where a few wrong ones lock the account.
//!
//! The lockout threshold belongs to the account, however many agents and targets use it. Agents
//! therefore take turns in the order of their IDs, and publish the result in their replicated
//! health records. A turn passes on by time alone, so an agent that is stuck delays the others, but
//! cannot stop them.
//!
//! An agent decides alone if the group has no quorum, because the records may be stale. It also
//! does so for a secret from its own config file: only a digest could show that another agent has
//! the same value.

use std::time::{Duration, Instant};

use warren_core::{
    config::{HealthCheckMode, LoginTarget, Resource},
    group::{
        state::{HealthState, PasswordResult},
        view::GroupView,
    },
    id::{AgentId, Name},
};

/// The time that an agent has to run a health check and to replicate its result.
const TURN: Duration = Duration::from_secs(5);
/// No agent waits for more turns than this.
const MAX_TURNS: u32 = 4;

/// Whether this agent should send a password that a target has neither accepted nor rejected yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum TrialAdvice {
    Try,
    /// It is another agent's turn.
    Wait {
        until: Instant,
    },
    /// The password has been rejected. `place` says where, such as `on agent dmz-1`.
    Withhold {
        place: String,
    },
}

/// The resources that log in with the same user name and secret.
#[derive(Debug)]
pub(super) struct SharedAccount<'a> {
    view: &'a GroupView,
    resources: Vec<(&'a Name, &'a Resource)>,
}

impl<'a> SharedAccount<'a> {
    pub(super) fn find(view: &'a GroupView, server: &LoginTarget) -> Self {
        let is_same = |other: &LoginTarget| {
            other.protocol == server.protocol
                && other.login.user == server.login.user
                && other.login.password == server.login.password
        };
        let resources = view.state.config.resources.iter();
        Self {
            view,
            resources: resources
                .filter(|(_, other)| other.login_target().is_some_and(is_same))
                .collect(),
        }
    }

    pub(super) fn targets(&self) -> Vec<String> {
        self.resources
            .iter()
            .flat_map(|(_, resource)| resource.targets())
            .map(ToString::to_string)
            .collect()
    }

    /// Advises on the secret that was stored in the group at `stored_at_ms`, and that this agent
    /// first read at `first_seen`. Any agent's success outweighs the rejections.
    pub(super) fn advise(
        &self,
        stored_at_ms: u64,
        first_seen: Instant,
        now: Instant,
    ) -> TrialAdvice {
        let GroupView { me, quorum, .. } = self.view;
        if !quorum || self.is_accepted_on_any_agent(stored_at_ms) {
            return TrialAdvice::Try;
        }
        let mut earlier_turns = 0;
        let mut rejected_on = None;
        for (id, name) in self.live_peers() {
            if self.results_of(id, stored_at_ms).next().is_some() {
                rejected_on = Some(name);
            }
            if id < *me && self.checked_by(id).next().is_some() {
                earlier_turns += 1;
            }
        }
        let until = first_seen + TURN * earlier_turns.min(MAX_TURNS);
        match rejected_on {
            Some(agent) => TrialAdvice::Withhold {
                place: format!("on agent {agent}"),
            },
            None if now < until => TrialAdvice::Wait { until },
            None => TrialAdvice::Try,
        }
    }

    /// Returns whether another agent reports that a target has accepted this version of the secret.
    pub(super) fn is_accepted_on_any_agent(&self, stored_at_ms: u64) -> bool {
        self.live_peers().any(|(id, _)| {
            self.results_of(id, stored_at_ms)
                .any(|result| result.is_accepted)
        })
    }

    /// Returns the IDs and names of the other agents, except those that are down and cannot
    /// withdraw a result.
    fn live_peers(&self) -> impl Iterator<Item = (AgentId, &str)> {
        let GroupView { me, state, .. } = self.view;
        let peers = state
            .members
            .iter()
            .filter(move |(id, peer)| *id != me && peer.health.status != HealthState::Down);
        peers.map(|(id, peer)| (*id, peer.name.as_str()))
    }

    fn results_of(
        &self,
        agent: AgentId,
        stored_at_ms: u64,
    ) -> impl Iterator<Item = PasswordResult> {
        let results = self
            .checked_by(agent)
            .filter_map(move |name| self.view.state.password_result(agent, name));
        results.filter(move |result| result.stored_at_ms == stored_at_ms)
    }

    /// Returns the resources on which `agent` runs health checks.
    fn checked_by(&self, agent: AgentId) -> impl Iterator<Item = &Name> {
        let checked = self
            .resources
            .iter()
            .filter(|(_, resource)| resource.probe != HealthCheckMode::Off);
        checked
            .map(|(name, _)| *name)
            .filter(move |name| self.view.state.selects(agent, name))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use warren_core::{
        config::GroupDocument,
        group::{
            signed_config::testing,
            state::{GroupCommand, GroupState, HealthChange, Proposal, RequestId},
        },
    };

    use super::*;

    const VERSION: u64 = 7;
    const CONFIG: &str = "resources:
      catalog: {target: 'dc:3269', ldap: {user: 'cn=a', password: {secret: s}}}
      dir: {target: 'dc:636', ldap: {user: 'cn=a', password: {secret: s}}}
      other: {target: 'dc:636', ldap: {user: 'cn=b', password: {secret: s}}}";

    fn agent(number: u64) -> AgentId {
        AgentId::from_random(number)
    }

    fn apply(state: &mut GroupState, command: GroupCommand) {
        state
            .apply(&Proposal {
                request: RequestId(rand::random()),
                at_ms: 0,
                command,
            })
            .unwrap();
    }

    fn group() -> GroupState {
        let mut state = GroupState::default();
        for number in 1..=3 {
            let name = format!("a{number}");
            let join = GroupCommand::Join {
                member: agent(number),
                name,
                peer_address: "a:1".into(),
                version: "1".into(),
            };
            apply(&mut state, join);
        }
        let resources = GroupDocument::parse("test", CONFIG)
            .unwrap()
            .config
            .resources
            .into_iter();
        testing::install(
            &mut state,
            resources
                .map(|(name, resource)| testing::resource(name, resource))
                .collect(),
        );
        state
    }

    fn report(
        state: &mut GroupState,
        number: u64,
        resource: &str,
        stored_at_ms: u64,
        is_accepted: bool,
    ) {
        let change = HealthChange {
            member: agent(number),
            resource: resource.parse().ok(),
            status: HealthState::Up,
            detail: String::new(),
            password: Some(PasswordResult {
                stored_at_ms,
                is_accepted,
            }),
        };
        apply(
            state,
            GroupCommand::Health {
                changes: vec![change],
            },
        );
    }

    /// Returns the advice to each agent on the resource `dir`, after `elapsed`.
    fn advice(state: &GroupState, quorum: bool, elapsed: Duration) -> [&'static str; 3] {
        let server = state.config.resources[&"dir".parse::<Name>().unwrap()]
            .login_target()
            .unwrap();
        let start = Instant::now();
        [1, 2, 3].map(|number| {
            let view = GroupView {
                quorum,
                ..GroupView::new(agent(number), Arc::new(state.clone()))
            };
            match SharedAccount::find(&view, server).advise(VERSION, start, start + elapsed) {
                TrialAdvice::Try => "try",
                TrialAdvice::Wait { .. } => "wait",
                TrialAdvice::Withhold { .. } => "withhold",
            }
        })
    }

    #[test]
    fn agents_take_turns_unless_the_group_has_no_quorum() {
        assert_eq!(
            advice(&group(), true, Duration::ZERO),
            ["try", "wait", "wait"]
        );
        assert_eq!(advice(&group(), true, TURN), ["try", "try", "wait"]);
        assert_eq!(advice(&group(), false, Duration::ZERO), ["try"; 3]);
    }

    #[test]
    fn result_holds_for_one_account_and_version() {
        let mut state = group();
        report(&mut state, 1, "other", VERSION, false);
        report(&mut state, 1, "dir", VERSION - 1, false);
        assert_eq!(
            advice(&state, true, Duration::ZERO),
            ["try", "wait", "wait"]
        );
        report(&mut state, 1, "catalog", VERSION, false);
        assert_eq!(
            advice(&state, true, TURN * 1_000),
            ["try", "withhold", "withhold"]
        );
        assert_eq!(advice(&state, false, Duration::ZERO), ["try"; 3]);
        report(&mut state, 2, "dir", VERSION, true);
        assert_eq!(advice(&state, true, Duration::ZERO)[2], "try");
    }

    #[test]
    fn agent_that_is_down_has_no_turn_and_no_say() {
        let mut state = group();
        report(&mut state, 1, "dir", VERSION, false);
        state.members.get_mut(&agent(1)).unwrap().health.status = HealthState::Down;
        assert_eq!(advice(&state, true, Duration::ZERO)[1..], ["try", "wait"]);
    }
}
