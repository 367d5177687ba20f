//! The errors with which the service rejects agents' requests.

use tonic::Code;
use warren_core::{id::AgentId, message_formatting::error_chain};
use warren_fleet::tunnels::identity_tracker::cloned_identity_message;
use warren_identity::{CaError, IdentityError, TokenError};
use warren_problem::Problem;
use warren_store::{EnrollRejection, GroupRecord};

/// The reason code while an agent awaits an admin's approval.
pub(crate) const AWAITING_APPROVAL: &str = "awaiting_approval";

pub(crate) fn cloned_error(agent: AgentId) -> Problem {
    Problem::permission_denied("identity_cloned", cloned_identity_message(agent))
}

pub(crate) fn unknown_agent_error(agent: AgentId) -> Problem {
    let message = format!("agent {agent} is not registered with this gateway");
    Problem::permission_denied("unknown_agent", message)
}

pub(crate) fn identity_error(error: IdentityError) -> Problem {
    Problem::new(Code::Unauthenticated, error.reason(), error.to_string())
}

pub(crate) fn token_error(error: TokenError) -> Problem {
    let code = match error {
        TokenError::Malformed | TokenError::ConflictingScope | TokenError::WrongAudience => {
            Code::InvalidArgument
        }
        _ => Code::PermissionDenied,
    };
    Problem::new(code, error.reason(), error.to_string())
}

pub(crate) fn certificate_error(error: CaError) -> Problem {
    match error {
        CaError::RequestTooLarge | CaError::InvalidRequest { .. } | CaError::UnsupportedKeyType => {
            Problem::new(Code::InvalidArgument, "csr_invalid", error.to_string())
        }
        other => {
            tracing::error!(
                error = error_chain(&other),
                "failed to issue agent certificate"
            );
            let message =
                "the gateway failed to issue a certificate; see the gateway log for details";
            Problem::unavailable("signing_failed", message)
        }
    }
}

pub(crate) fn rejection_error(rejection: EnrollRejection) -> Problem {
    let reason = match rejection {
        EnrollRejection::UnknownToken => "token_unknown",
        EnrollRejection::GroupDeleted => "group_deleted",
        EnrollRejection::Revoked => "token_revoked",
        EnrollRejection::Rotated => "token_rotated",
        EnrollRejection::Expired => "token_expired",
        EnrollRejection::Exhausted => "token_exhausted",
        EnrollRejection::AgentRevoked => "revoked",
        EnrollRejection::AgentCloned(_) => "identity_cloned",
        EnrollRejection::TooManyPending(_) => "too_many_pending",
    };
    Problem::permission_denied(reason, rejection.to_string())
}

/// The error for an agent that awaits approval. Its code is `Unavailable`, which makes the agent
/// retry.
pub(crate) fn awaiting_approval_error(agent: AgentId, group: &GroupRecord) -> Problem {
    let message = format!(
        "an admin must approve agent {agent} before it can join group `{}`",
        group.label()
    );
    Problem::unavailable(AWAITING_APPROVAL, message)
}

pub(crate) fn swept_error(agent: AgentId) -> Problem {
    let message = format!("ephemeral agent {agent} was removed because it stayed offline");
    Problem::permission_denied("swept", message)
}

pub(crate) fn revoked_error(agent: AgentId) -> Problem {
    Problem::permission_denied("revoked", format!("agent {agent} has been revoked"))
}
