//! Errors from connecting to a target, and their mapping to session results and health evidence.

use std::{io, net::IpAddr, time::Duration};

use thiserror::Error;
use warren_core::{
    destination::{Denial, Target},
    judge::Evidence,
    text,
};
use warren_tunnel::OpenResult;

/// The rule set that denied a destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum List {
    /// The group's replicated config.
    Group,
    /// The egress policy in the agent's config file.
    Site,
}

impl List {
    /// Returns the value of the `policy` metric label.
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Group => "group",
            Self::Site => "site",
        }
    }

    const fn told(self) -> &'static str {
        match self {
            Self::Group => "the group's config",
            Self::Site => "the agent's egress policy",
        }
    }
}

/// The agent could not connect to a target.
#[derive(Debug, Error)]
pub(crate) enum DialFailure {
    #[error("resource `{0}` not found in this agent's config")]
    Unknown(String),
    #[error("failed to resolve `{host}`: {source}")]
    Dns { host: String, source: io::Error },
    #[error("{target} ({address}) is {}", denied(*list, denial))]
    Denied { target: Target, address: IpAddr, list: List, denial: Denial },
    #[error(
        "{target} ({address}) is denied because it is an agent's own peer or metrics port; use a different target"
    )]
    AgentListener { target: Target, address: IpAddr },
    #[error("{target} refused the connection")]
    Refused { target: Target, source: io::Error },
    #[error("connection to {target} timed out after {}", text::duration(*after))]
    Timeout { target: Target, after: Duration },
    #[error("connection to {target} timed out")]
    Silent { target: Target, source: io::Error },
    #[error("{target} is unreachable: {source}")]
    Unreachable { target: Target, source: io::Error },
    #[error("failed to connect to {target}: {source}")]
    Internal { target: Target, source: io::Error },
}

impl DialFailure {
    /// Returns the result code to send to the gateway.
    pub(crate) const fn result(&self) -> OpenResult {
        match self {
            Self::Unknown(_) => OpenResult::Unknown,
            Self::Dns { .. } => OpenResult::Dns,
            Self::Denied { .. } | Self::AgentListener { .. } => OpenResult::Denied,
            Self::Refused { .. } => OpenResult::Refused,
            Self::Timeout { .. } | Self::Silent { .. } => OpenResult::Timeout,
            Self::Unreachable { .. } => OpenResult::Unreachable,
            Self::Internal { .. } => OpenResult::Internal,
        }
    }

    /// Returns how a health check counts this failure. A policy denial is conclusive, while other errors may
    /// be transient.
    pub(crate) const fn evidence(&self) -> Evidence {
        match self {
            Self::Denied { .. } | Self::AgentListener { .. } => Evidence::Certain,
            _ => Evidence::Bad,
        }
    }

    pub(super) fn of_connect(target: &Target, source: io::Error) -> Self {
        use io::ErrorKind as Kind;
        let target = target.clone();
        match source.kind() {
            Kind::ConnectionRefused | Kind::ConnectionReset => Self::Refused { target, source },
            // The kernel's connect timeout expired. By default it is longer than the agent's.
            Kind::TimedOut => Self::Silent { target, source },
            Kind::NetworkUnreachable
            | Kind::HostUnreachable
            | Kind::AddrNotAvailable
            | Kind::NetworkDown
            | Kind::PermissionDenied => Self::Unreachable { target, source },
            _ => Self::Internal { target, source },
        }
    }
}

fn denied(list: List, denial: &Denial) -> String {
    let told = list.told();
    match denial {
        Denial::Denied(pattern) => format!("denied by {told} ({pattern})"),
        Denial::Credentials(pattern) => {
            format!(
                "denied by {told} ({pattern} is a cloud metadata address, which is blocked unless listed in `egress.allow`)"
            )
        }
        Denial::NotListed => format!("denied by {told} (no matching allow rule)"),
    }
}
