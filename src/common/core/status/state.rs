//! The state of a resource, a group or the deployment, and its severity.
//!
//! Each subject lists every reason that applies to it, and [`decide_state`] picks one. The table
//! below is the only place that ranks reasons, or gives them a state and a severity.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::pluralize;
use crate::condition::Severity;

/// What callers can expect from a resource, a group or the deployment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
#[serde(rename_all = "snake_case")]
pub enum ServiceState {
    /// No agent has joined the group yet.
    AwaitingSetup,
    /// The site has paused its agents.
    Paused,
    /// An operator has locked access.
    Locked,
    /// An operator has drained or disabled the agents.
    Disabled,
    /// There is no recent evidence.
    Unknown,
    Healthy,
    /// Everything works, but one more failure would cause an outage.
    AtRisk,
    /// Some sessions fail, or changes are blocked.
    Degraded,
    /// Nearly all sessions fail.
    Down,
}

impl ServiceState {
    /// Returns whether the subject refuses sessions on purpose.
    pub const fn is_intended(self) -> bool {
        matches!(
            self,
            Self::AwaitingSetup | Self::Paused | Self::Locked | Self::Disabled
        )
    }
}

macro_rules! state_reasons {
    ($($name:ident $({ $($count:ident),+ })?: $state:ident $severity:ident $code:literal,
        $message:literal $(, $argument:expr)?;)+) => {
        /// Why a subject is in its state. An earlier reason outranks a later one.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum StateReason {
            $($name $({ $($count: u32),+ })?,)+
        }

        impl StateReason {
            /// A stable reason code for API clients and metrics.
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$name { .. } => $code,)+
                }
            }

            pub const fn state(self) -> ServiceState {
                match self {
                    $(Self::$name { .. } => ServiceState::$state,)+
                }
            }

            pub const fn severity(self) -> Severity {
                match self {
                    $(Self::$name { .. } => Severity::$severity,)+
                }
            }
        }

        /// An explanation for users, which is empty if there is nothing to explain.
        impl fmt::Display for StateReason {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                match *self {
                    $(Self::$name $({ $($count),+ })? => write!(f, $message $(, $argument)?),)+
                }
            }
        }
    };
}

// Each row: variant, state, severity, code and message.
state_reasons! {
    // Intent comes first: a session that is refused on purpose is no outage.
    Locked: Locked Info "locked", "locked by an operator: all sessions are refused";
    Paused: Paused Info "paused", "paused by the site";
    Disabled: Disabled Info "disabled", "every agent is drained or disabled";
    NoAgentsJoined: AwaitingSetup Info "no_agents_joined", "no agents have joined yet";

    // Callers fail. A known cause says more than the failures do.
    NoGatewayReady: Down Critical "no_gateway_ready", "no gateway is ready";
    NoAgentsServing { members }: Down Critical "no_agents_serving",
        "0 of {} available", pluralize(members, "agent", "agents");
    // The same, at a site that is still being set up.
    NoAgentsServingYet { members }: Down Warning "no_agents_serving",
        "0 of {} available", pluralize(members, "agent", "agents");
    ConfigConflict: Down Critical "config_conflict", "closed after a restore: check its settings and save them again";
    NoSelectedAgent: Down Critical "no_selected_agent", "none of the selected agents is serving";
    PortUnavailable: Down Critical "port_unavailable", "port is not listening";
    HealthChecksFailing: Down Critical "health_checks_failing", "health checks fail on every agent";
    SessionsFailing: Down Critical "sessions_failing", "nearly all sessions fail";
    AllResourcesDown: Down Critical "all_resources_down", "no resource is available";
    ResourcesFailing { resources }: Degraded Critical "resources_failing",
        "{} failing", count_resources(resources);
    ServiceFailing: Degraded Critical "service_failing", "a part of the service fails, or is about to";

    // Callers would fail, but there are none yet.
    NeverWorked: Down Warning "never_worked", "has never worked";

    // What follows would be a guess without the agents' reports.
    AgentsElsewhere: Unknown Info "agents_elsewhere",
        "its agents may be connected to another gateway, whose report is unavailable";

    NoQuorum: Degraded Warning "no_quorum", "no quorum: sessions continue, but config changes are rejected";
    ConfigRolledBack: Degraded Warning "config_rolled_back", "config went back in time";
    ConfigPending: Degraded Warning "config_pending", "sessions continue, but config changes do not take effect";
    SomeSessionsFailing: Degraded Warning "some_sessions_failing", "most sessions fail";
    ResourcesDegraded { resources }: Degraded Warning "resources_degraded",
        "{} degraded or not set up", count_resources(resources);
    GatewaysImpaired { impaired, gateways }: Degraded Warning "gateways_impaired",
        "problems at {impaired} of {}", pluralize(gateways, "gateway", "gateways");
    OneAgentServing { members }: AtRisk Warning "one_agent_serving", "only 1 of {members} agents available";
    QuorumAtRisk { reachable, voters }: AtRisk Warning "quorum_at_risk",
        "quorum will be lost if one more agent fails ({reachable} of {voters} voters reachable)";
    FewerAgentsThanExpected { online, expected }: AtRisk Warning "fewer_agents_than_expected",
        "only {online} of {expected} expected agents online";
    OnlyHealthChecksFailing: AtRisk Warning "only_health_checks_failing",
        "sessions succeed, but health checks fail on every agent";
    SomeTargetsDown: AtRisk Warning "some_targets_down", "a target is down, and sessions use the others";
    ResourcesAtRisk { resources }: AtRisk Warning "resources_at_risk", "{} at risk", count_resources(resources);

    // No redundancy was lost, so there is nothing to repair.
    SingleAgent: AtRisk Info "single_agent", "only one agent, so there is no failover";
    SessionsElsewhere: Unknown Info "sessions_elsewhere",
        "its callers may use another gateway, whose report is unavailable";
    HealthChecksOff: Unknown Info "health_checks_off", "health checks are off, and no session has succeeded recently";
    NotChecked: Unknown Info "not_checked", "no agent has a conclusive, recent health check";
    SomeAgentsServing { serving, members }: Healthy Info "some_agents_serving", "{serving} of {members} agents available";
    Ok: Healthy Info "ok", "";
}

/// Decides a subject's state from all the `reasons` that apply to it, in any order.
pub fn decide_state(reasons: impl IntoIterator<Item = Option<StateReason>>) -> StateReason {
    reasons
        .into_iter()
        .flatten()
        .min()
        .unwrap_or(StateReason::Ok)
}

fn count_resources(count: u32) -> String {
    pluralize(count, "resource is", "resources are")
}
