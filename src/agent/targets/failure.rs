//! Errors from connecting to a target or checking it, and their mapping to session results and
//! health evidence.

use std::{io, net::IpAddr, time::Duration};

use thiserror::Error;
use warren_core::{
    config::StatusRange, message_formatting, net::destination::Target,
    status::target_health::CheckResult,
};
use warren_tunnel::OpenResult;

use crate::DenialReason;

/// The rule set that denied a destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum RuleSet {
    /// The group's replicated config.
    Group,
    /// The egress policy in the agent's config file.
    Site,
}

/// The agent could not connect to a target.
#[derive(Debug, Error)]
pub enum DialFailure {
    #[error("resource `{0}` not found in this agent's config")]
    UnknownResource(String),
    #[error("resource `{0}` does not select this agent")]
    NotSelected(String),
    #[error("the site has paused access through its agents")]
    Paused,
    #[error("an operator has locked this resource")]
    Locked,
    #[error("the site requires an audit log entry, which this agent cannot write")]
    Unaudited,
    #[error("failed to resolve `{host}`: {source}")]
    Dns { host: String, source: io::Error },
    /// Gateways see the message, so it depends on nothing in the site's network. `reason` is only for
    /// the site.
    #[error("{}", describe_denial(target, *rule_set))]
    Denied {
        target: Target,
        rule_set: RuleSet,
        reason: DenialReason,
    },
    #[error(
        "{target} is denied because it is an agent's own peer or metrics port; use a different target"
    )]
    AgentListener { target: Target },
    #[error("{target} refused the connection")]
    Refused { target: Target, source: io::Error },
    #[error("connection to {target} timed out after {}", message_formatting::display_duration(*after))]
    Timeout { target: Target, after: Duration },
    #[error("connection to {target} timed out")]
    KernelTimeout { target: Target, source: io::Error },
    #[error("{target} is unreachable: {source}")]
    Unreachable { target: Target, source: io::Error },
    #[error("failed to connect to {target}: {source}")]
    Internal { target: Target, source: io::Error },
}

/// Why a target that accepts connections has failed its application health check. Gateways show
/// these messages, so none of them quotes the response.
#[derive(Debug, Error)]
pub enum CheckFailure {
    #[error("responded with status {status}, expected {expected}")]
    Status { status: u16, expected: StatusRange },
    #[error("did not send a valid HTTP/1.1 response")]
    InvalidHttp,
    #[error("did not send the expected response")]
    UnexpectedResponse,
    #[error("did not send the expected response within {}", message_formatting::display_duration(*.0))]
    Timeout(Duration),
    #[error("closed the connection: {0}")]
    Io(#[from] io::Error),
    #[error("is a standby or in read-only mode")]
    NotWritable,
}

impl DialFailure {
    /// Returns the result code to send to the gateway.
    pub const fn open_result(&self) -> OpenResult {
        match self {
            Self::UnknownResource(_) | Self::NotSelected(_) => OpenResult::Unknown,
            Self::Dns { .. } => OpenResult::DnsFailed,
            Self::Unaudited => OpenResult::Busy,
            Self::Paused | Self::Locked | Self::Denied { .. } | Self::AgentListener { .. } => {
                OpenResult::Denied
            }
            Self::Refused { .. } => OpenResult::Refused,
            Self::Timeout { .. } | Self::KernelTimeout { .. } => OpenResult::Timeout,
            Self::Unreachable { .. } => OpenResult::Unreachable,
            Self::Internal { .. } => OpenResult::Internal,
        }
    }

    /// Returns how a health check counts this failure. A policy denial is conclusive, while other
    /// errors may be transient.
    pub(crate) const fn health_check_result(&self) -> CheckResult {
        match self {
            Self::Paused | Self::Denied { .. } | Self::AgentListener { .. } => {
                CheckResult::PermanentFail
            }
            _ => CheckResult::Fail,
        }
    }

    pub(crate) fn from_connect_error(target: &Target, source: io::Error) -> Self {
        use io::ErrorKind as Kind;
        let target = target.clone();
        match source.kind() {
            Kind::ConnectionRefused | Kind::ConnectionReset => Self::Refused { target, source },
            // The kernel's connect timeout expired. By default it is longer than the agent's.
            Kind::TimedOut => Self::KernelTimeout { target, source },
            Kind::NetworkUnreachable
            | Kind::HostUnreachable
            | Kind::AddrNotAvailable
            | Kind::NetworkDown
            | Kind::PermissionDenied => Self::Unreachable { target, source },
            _ => Self::Internal { target, source },
        }
    }
}

fn describe_denial(target: &Target, rule_set: RuleSet) -> String {
    if rule_set == RuleSet::Group {
        return format!("{target} is denied by the group's config");
    }

    // No site should be talked into exposing its host's cloud credentials.
    if target.is_metadata_address() {
        return format!("{target} is denied by the agent's egress policy");
    }

    let doubt = match target.host().parse::<IpAddr>() {
        Ok(_) => "",
        Err(_) => ", or its name does not resolve",
    };
    let command = allow_command(target);
    format!(
        "{target} is denied by the agent's egress policy{doubt}; the site's admin can allow it with `{command}`"
    )
}

/// Returns the command with which a site approves `target` on one agent's host.
pub fn allow_command(target: &Target) -> String {
    // A shell would expand the brackets of an IPv6 address. No target has other special characters.
    if target.host().contains(':') {
        format!("sudo warren agent allow '{target}'")
    } else {
        format!("sudo warren agent allow {target}")
    }
}
