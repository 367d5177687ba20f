//! Evaluates the agent's certificate or, before enrollment, its registration token.

use std::time::{Duration, SystemTime};

use warren_core::id::{AgentId, GroupId};
use warren_identity::Validity;

use super::span;
use crate::{
    cloud::causes,
    enrol::EnrolError,
    examine::{
        check::{Check, Hop},
        seconds,
    },
};

/// The enrollment state found in the data directory.
#[derive(Debug)]
pub(in crate::examine) enum Known {
    Enrolled {
        agent: AgentId,
        group: GroupId,
        group_name: String,
        validity: Validity,
        /// A registration token is also available.
        token: bool,
    },
    New {
        /// The directory's previous agent has left its group.
        left: bool,
        token: Result<TokenSeen, EnrolError>,
    },
    /// An operator must approve the agent. Holds the gateway's message.
    Awaiting(String),
    Broken {
        why: String,
        /// The cause is a permission error.
        is_denied: bool,
    },
}

/// The unverified claims of a registration token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::examine) struct TokenSeen {
    pub(in crate::examine) group: Option<GroupId>,
    /// The expiry, in seconds since the Unix epoch.
    pub(in crate::examine) end: Option<u64>,
}

pub(in crate::examine) fn identity(known: &Known, now: SystemTime) -> Check {
    match known {
        Known::Enrolled { agent, group, group_name, validity, token } => {
            let who = format!("{agent} in group {group_name} ({group})");
            certificate(&who, *validity, *token, now)
        }
        Known::New { left, token } => {
            let state = match left {
                true => "left its group and will enroll again on the next start",
                false => "not enrolled yet",
            };
            token_check(state, token, now)
        }
        Known::Awaiting(message) => Check::failed(
            Hop::Identity,
            format!("not enrolled yet: {message}"),
            "ask an administrator to approve this agent; enrollment will continue automatically after approval",
        ),
        Known::Broken { why, is_denied: true } => {
            Check::failed(Hop::Identity, why.clone(), "run doctor as the agent's user or as root")
        }
        Known::Broken { why, is_denied: false } => Check::failed(
            Hop::Identity,
            why.clone(),
            "restore the data directory from a backup, or move the directory aside and re-enroll the agent with a new token",
        ),
    }
}

/// Evaluates the certificate's validity period. Expiry is only a warning if the agent has a token, because it
/// then re-enrolls automatically under the same ID.
pub(super) fn certificate(who: &str, validity: Validity, has_token: bool, now: SystemTime) -> Check {
    let Validity { not_before, not_after } = validity;
    if let Ok(wait) = not_before.duration_since(now)
        && !wait.is_zero()
    {
        let seen = format!("{who}, certificate is not valid yet (becomes valid in {})", span(wait));
        return Check::failed(Hop::Identity, seen, "this host's clock is behind; synchronize it with NTP");
    }
    if let Ok(ago) = now.duration_since(not_after) {
        let seen = format!("{who}, certificate expired {} ago", span(ago));
        let advice = "restart the agent with a new registration token (`warren tokens create`); the agent keeps its ID and group membership";
        return match has_token {
            true => Check::warn(Hop::Identity, seen).advise(
                "the agent will re-enroll automatically if its registration token is still valid; \
                 otherwise, restart it with a new token",
            ),
            false => Check::failed(Hop::Identity, seen, advice),
        };
    }
    let remaining = validity.remaining(now);
    let seen = format!("{who}, certificate expires in {}", span(remaining));
    let life = not_after.duration_since(not_before).unwrap_or_default();
    if remaining < life / 4 {
        let advice = "the certificate should have been renewed by now; check that the agent is running and can reach a gateway";
        return Check::warn(Hop::Identity, seen).advise(advice);
    }
    Check::ok(Hop::Identity, seen)
}

fn token_check(state: &str, token: &Result<TokenSeen, EnrolError>, now: SystemTime) -> Check {
    let new = "create a registration token with `warren tokens create --group GROUP` and pass it with --token @FILE";
    let token = match token {
        Ok(token) => token,
        Err(EnrolError::NoToken) => {
            return Check::failed(Hop::Identity, format!("{state}; no registration token provided"), new);
        }
        Err(error) => return Check::failed(Hop::Identity, format!("{state}; {}", causes(error)), new),
    };
    let Some(group) = token.group else {
        return Check::failed(Hop::Identity, format!("{state}; the registration token is malformed"), new);
    };
    match token.end.map(|end| end.checked_sub(seconds(now))) {
        Some(None | Some(0)) => {
            let seen = format!(
                "{state}; the registration token for {group} has expired according to this host's clock"
            );
            Check::failed(Hop::Identity, seen, new)
        }
        Some(Some(left)) => {
            let left = span(Duration::from_secs(left));
            Check::ok(Hop::Identity, format!("{state}; the registration token for {group} expires in {left}"))
        }
        None => Check::ok(Hop::Identity, format!("{state}; found a registration token for {group}")),
    }
}
