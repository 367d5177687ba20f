//! Turns observations into check results and hints. These functions perform no I/O and do not read the clock.

use std::time::Duration;

use warren_core::{
    destination::{Rules, Target},
    text,
};

use super::{
    Late,
    check::{Check, Hop},
};
use crate::targets::DialFailure;

mod gateway;
mod identity;
mod machine;

pub(super) use gateway::{TlsSeen, answer, clock, name, proxy, tcp, tls, way};
pub(super) use identity::{Known, TokenSeen, identity};
pub(super) use machine::{Seen, folder, settings, space, sync, wrong_settings};

/// Warns if the site does not limit what the gateway can reach.
pub(super) fn egress(rules: &Rules) -> Check {
    if rules.allow.is_empty() {
        let message = "no allow list: the gateway can reach any service that this host can reach, including on loopback";
        return Check::warn(Hop::Egress, message)
            .advise("list the targets under `egress.allow` in the agent's config file");
    }
    Check::ok(Hop::Egress, "an allow list is configured")
}

/// Returns the failed check for a step that timed out.
pub(super) fn late(hop: Hop, late: Late) -> Check {
    match late {
        Late::NoTime => {
            Check::failed(hop, "the overall timeout expired before this check finished", "increase --timeout")
        }
        Late::Silent { after } => Check::failed(
            hop,
            format!("timed out after {}", text::duration(after)),
            match hop {
                Hop::Dns => "check that the DNS servers in /etc/resolv.conf are reachable",
                Hop::DataDir | Hop::Identity | Hop::Folder | Hop::Commands => {
                    "check for an unresponsive disk or network file system"
                }
                Hop::Secret => "check that the secret's source is responding",
                _ => "check whether a firewall is dropping packets or the host is overloaded",
            },
        ),
    }
}

/// Evaluates a connection attempt to the quick-start target.
pub(super) fn target(target: &Target, dialled: Result<(), &DialFailure>) -> Check {
    let failure = match dialled {
        Ok(()) => return Check::ok(Hop::Target, "reachable and allowed by the egress policy").of(target),
        Err(failure) => failure,
    };
    let advice = match failure {
        DialFailure::Dns { .. } => "check the target's hostname and this host's DNS configuration",
        DialFailure::Denied { .. } => {
            "allow the target under `egress` in the agent's config file, or use a different target"
        }
        DialFailure::AgentListener { .. } => "check the target's port",
        DialFailure::Refused { .. } => "check that the application is running and listening on this port",
        DialFailure::Timeout { .. } | DialFailure::Silent { .. } => {
            "check that the target is up and that no firewall blocks connections from this host"
        }
        _ => "check this host's network interfaces, routes and firewall rules",
    };
    Check::failed(Hop::Target, failure.to_string(), advice).of(target)
}

fn ms(time: Duration) -> String {
    format!("{:.1} ms", time.as_secs_f64() * 1_000.0)
}

/// Formats a duration in a single unit, such as `3 days`.
fn span(time: Duration) -> String {
    match time.as_secs() {
        s @ 172_800.. => format!("{} days", s / 86_400),
        s @ 7_200.. => format!("{} hours", s / 3_600),
        s @ 120.. => format!("{} minutes", s / 60),
        1 => "1 second".to_owned(),
        s => format!("{s} seconds"),
    }
}

#[cfg(test)]
mod tests;
