//! Evaluates the agent's certificate or, before enrollment, its registration token.

use std::time::{Duration, SystemTime};

use warren_agent::identity::{enroll::EnrollError, enrollment_client::error_chain};
use warren_agent_records::time::unix_ms;
use warren_core::id::{AgentId, GroupId};
use warren_identity::Validity;

use super::format_duration;
use crate::check_result::{CheckKind, CheckResult};

/// The enrollment state found in the data directory.
#[derive(Debug)]
pub(crate) enum EnrollmentState {
    Enrolled {
        agent: AgentId,
        group: GroupId,
        group_name: String,
        validity: Validity,
        /// Whether the enrolled agent also has a registration token.
        token: bool,
    },
    NotEnrolled {
        /// Whether the agent that previously used this data directory has left its group.
        left: bool,
        token: Result<TokenClaims, EnrollError>,
    },
    /// An operator must approve the agent. Holds the gateway's message.
    AwaitingApproval(String),
    Unreadable {
        cause: String,
        /// Whether the identity could not be read because of a permission error.
        is_permission_denied: bool,
    },
    /// The agent is not enrolled, and its token is that of a Kubernetes ServiceAccount.
    HasServiceAccount {
        account: String,
        lifetime: Result<(), warren_identity::service_account_token::TokenLifetimeError>,
    },
}

/// The unverified claims of a registration token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TokenClaims {
    pub(crate) group: Option<GroupId>,
    /// The expiry, in seconds since the Unix epoch.
    pub(crate) expiry: Option<u64>,
}

pub(crate) fn identity_check(enrollment: &EnrollmentState, now: SystemTime) -> CheckResult {
    match enrollment {
        EnrollmentState::Enrolled {
            agent,
            group,
            group_name,
            validity,
            token,
        } => {
            let agent = format!("{agent} in group {group_name} ({group})");
            certificate_check(&agent, *validity, *token, now)
        }
        EnrollmentState::NotEnrolled { left, token } => {
            let state = if *left {
                "left its group and will enroll again on the next start"
            } else {
                "not enrolled yet"
            };
            token_check(state, token, now)
        }
        EnrollmentState::HasServiceAccount { account, lifetime } => match lifetime {
            Ok(()) => CheckKind::Identity.passed(format!(
                "not enrolled yet; found a token of ServiceAccount {account}"
            )),
            Err(error) => CheckKind::Identity.failed(
                format!("not enrolled yet; {error}"),
                "mount a projected ServiceAccount token",
            ),
        },
        EnrollmentState::AwaitingApproval(message) => {
            let hint = "ask an administrator to approve this agent; enrollment will continue automatically after approval";
            CheckKind::Identity.failed(format!("not enrolled yet: {message}"), hint)
        }
        EnrollmentState::Unreadable {
            cause,
            is_permission_denied: true,
        } => CheckKind::Identity.failed(cause, "run doctor as the agent's user or as root"),
        EnrollmentState::Unreadable {
            cause,
            is_permission_denied: false,
        } => {
            let hint = "restore the data directory from a backup, or move the directory aside and re-enroll the agent with a new token";
            CheckKind::Identity.failed(cause, hint)
        }
    }
}

/// Evaluates the certificate's validity period. Expiry is only a warning if the agent has a token,
/// because it then re-enrolls automatically under the same ID.
pub(super) fn certificate_check(
    agent: &str,
    validity: Validity,
    has_token: bool,
    now: SystemTime,
) -> CheckResult {
    let Validity {
        not_before,
        not_after,
    } = validity;

    if let Ok(wait) = not_before.duration_since(now)
        && !wait.is_zero()
    {
        let message = format!(
            "{agent}, certificate is not valid yet (becomes valid in {})",
            format_duration(wait)
        );
        return CheckKind::Identity.failed(
            message,
            "this host's clock is behind; synchronize it with NTP",
        );
    }

    if let Ok(ago) = now.duration_since(not_after) {
        let message = format!("{agent}, certificate expired {} ago", format_duration(ago));
        let hint = "start the agent, which renews the certificate; after the grace period (90 days by default), \
                    run `warren agents approve` or give the agent a new registration token";
        return if has_token {
            CheckKind::Identity.warning(message, hint)
        } else {
            CheckKind::Identity.failed(message, hint)
        };
    }

    let remaining = validity.remaining(now);
    let message = format!(
        "{agent}, certificate expires in {}",
        format_duration(remaining)
    );

    let lifetime = not_after.duration_since(not_before).unwrap_or_default();
    if remaining < lifetime / 4 {
        let hint = "the certificate should have been renewed by now; check that the agent is running and can reach a gateway";
        return CheckKind::Identity.warning(message, hint);
    }

    CheckKind::Identity.passed(message)
}

fn token_check(
    state: &str,
    token: &Result<TokenClaims, EnrollError>,
    now: SystemTime,
) -> CheckResult {
    let hint = "create a registration token with `warren tokens create --group GROUP` and pass it with --token @FILE";
    let token = match token {
        Ok(token) => token,
        Err(EnrollError::NoToken) => {
            return CheckKind::Identity
                .failed(format!("{state}; no registration token provided"), hint);
        }
        Err(error) => {
            return CheckKind::Identity.failed(format!("{state}; {}", error_chain(error)), hint);
        }
    };

    let Some(group) = token.group else {
        return CheckKind::Identity.failed(
            format!("{state}; the registration token is malformed"),
            hint,
        );
    };

    let Some(expiry) = token.expiry else {
        return CheckKind::Identity
            .passed(format!("{state}; found a registration token for {group}"));
    };
    let now_s = unix_ms(now) / 1_000;
    if expiry <= now_s {
        let message = format!(
            "{state}; the registration token for {group} has expired according to this host's clock"
        );
        return CheckKind::Identity.failed(message, hint);
    }

    let left = format_duration(Duration::from_secs(expiry - now_s));
    CheckKind::Identity.passed(format!(
        "{state}; the registration token for {group} expires in {left}"
    ))
}
