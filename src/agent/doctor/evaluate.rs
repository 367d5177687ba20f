//! Turns observations into check results and hints. These functions perform no I/O and do not read
//! the clock.

use std::time::Duration;

use warren_agent_targets::DialFailure;
use warren_core::{message_formatting, net::destination::EgressRules};

use super::{
    StepTimeout,
    check_result::{CheckKind, CheckResult},
};

mod config_and_disk;
mod gateway;
mod identity;

pub(super) use config_and_disk::{
    DataDirState, config_check, data_dir_check, disk_latency_check, disk_space_check,
    invalid_config_check,
};
pub(super) use gateway::{
    TlsObservation, auth_check, clock_skew_check, dns_check, proxy_connect_check,
    proxy_settings_check, suggest_proxy, tcp_check, tls_check, websocket_check,
};
pub(super) use identity::{EnrollmentState, TokenClaims, identity_check};

/// Warns if the site does not limit what the gateway can reach.
pub(super) fn egress_check(rules: &EgressRules) -> CheckResult {
    let message = if rules.allow.is_empty() {
        "no allow list: the agent does not start without one"
    } else if rules.allow.iter().any(|entry| entry.to_string() == "*") {
        "the gateway can reach any service that this host can reach, including on loopback"
    } else {
        return CheckKind::Egress.passed("an allow list is configured");
    };
    let hint = "list the targets under `egress.allow` in the agent's config file";
    CheckKind::Egress.warning(message, hint)
}

/// Returns the failed check for a step that timed out.
pub(super) fn timed_out_result(kind: CheckKind, expired: StepTimeout) -> CheckResult {
    match expired {
        StepTimeout::OverallDeadline => kind.failed(
            "the overall timeout expired before this check finished",
            "increase --timeout",
        ),
        StepTimeout::StepLimit { after } => kind.failed(
            format!(
                "timed out after {}",
                message_formatting::display_duration(after)
            ),
            match kind {
                CheckKind::Dns => "check that the DNS servers in /etc/resolv.conf are reachable",
                CheckKind::DataDir
                | CheckKind::Identity
                | CheckKind::Folder
                | CheckKind::Commands => "check for an unresponsive disk or network file system",
                CheckKind::Secret => "check that the secret's source is responding",
                _ => "check whether a firewall is dropping packets or the host is overloaded",
            },
        ),
    }
}

/// Evaluates a connection attempt to the quick-start target.
pub(super) fn target_check(result: Result<(), &DialFailure>) -> CheckResult {
    let Err(failure) = result else {
        return CheckKind::Target.passed("reachable and allowed by the egress policy");
    };

    let hint = match failure {
        DialFailure::Dns { .. } => "check the target's hostname and this host's DNS configuration",
        DialFailure::Denied { .. } => {
            "allow the target under `egress` in the agent's config file, or use a different target"
        }
        DialFailure::AgentListener { .. } => "check the target's port",
        DialFailure::Refused { .. } => {
            "check that the application is running and listening on this port"
        }
        DialFailure::Timeout { .. } | DialFailure::KernelTimeout { .. } => {
            "check that the target is up and that no firewall blocks connections from this host"
        }
        _ => "check this host's network interfaces, routes and firewall rules",
    };

    let message = match failure {
        DialFailure::Denied { target, reason, .. } => {
            format!("{target} is denied by the agent's egress policy: {reason}")
        }
        _ => failure.to_string(),
    };

    CheckKind::Target.failed(message, hint)
}

fn format_millis(time: Duration) -> String {
    format!("{:.1} ms", time.as_secs_f64() * 1_000.0)
}

/// Formats a duration in a single unit, such as `3 days`.
fn format_duration(time: Duration) -> String {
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
