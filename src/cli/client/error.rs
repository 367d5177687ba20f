//! The error of a failed admin API call, with its reason code, hint and exit code.

use std::{error::Error, iter::successors, time::Duration};

use thiserror::Error;
use tonic::{Code, Status, TimeoutExpired};
use warren_terminal::exit::Exit;

/// The gRPC metadata key that carries the gateway's machine-readable reason code.
const REASON_METADATA_KEY: &str = "warren-reason";
/// Reason codes that mean the group cannot commit changes. They take precedence over the gRPC
/// status code.
const NO_QUORUM_REASONS: [&str; 2] = ["no_quorum", "no_leader"];

/// An error response from the gateway, or a transport error or timeout.
#[derive(Debug, Error)]
#[error("{message}{}", reason_suffix(.reason))]
pub struct RpcError {
    code: Code,
    /// A reason code such as `no_quorum`. Empty if the error did not come from a gateway.
    reason: String,
    message: String,
    #[source]
    source: Option<Box<dyn Error + Send + Sync>>,
}

impl RpcError {
    /// Creates the error for a gateway that did not respond within `waited`.
    pub(crate) fn timed_out(waited: Duration) -> Self {
        let message = format!("the gateway did not respond within {}s", waited.as_secs());
        Self {
            code: Code::DeadlineExceeded,
            reason: String::new(),
            message,
            source: None,
        }
    }

    /// Returns the message without the reason code and the hint.
    pub fn message(&self) -> &str {
        &self.message
    }

    /// Whether the gateway is unreachable or has failed, so that the request may succeed later.
    pub fn is_transient(&self) -> bool {
        self.code == Code::Internal || self.exit_code() == Exit::Unreachable
    }

    pub fn exit_code(&self) -> Exit {
        exit_code_for(self.code, &self.reason, self.source.is_some())
    }
}

impl From<Status> for RpcError {
    fn from(status: Status) -> Self {
        let reason = status
            .metadata()
            .get(REASON_METADATA_KEY)
            .and_then(|value| value.to_str().ok());
        let reason = reason.unwrap_or_default().to_owned();

        // The outer layers of a transport error only repeat its root cause, in debug format.
        let cause = if reason.is_empty() {
            successors(status.source(), |&error| error.source()).last()
        } else {
            None
        };

        let message = match (cause, status.message()) {
            (Some(cause), _) if cause.is::<TimeoutExpired>() => {
                "the gateway did not respond".to_owned()
            }
            (Some(_), _) => "lost the connection to the gateway before it responded".to_owned(),
            (None, "") => format!(
                "the gateway returned an error: {}",
                status.code().description()
            ),
            (None, message) => message.to_owned(),
        };

        let source = cause.map(|cause| Box::<dyn Error + Send + Sync>::from(cause.to_string()));
        Self {
            code: status.code(),
            reason,
            message,
            source,
        }
    }
}

/// Maps a gRPC status code and reason code to an exit code.
fn exit_code_for(code: Code, reason: &str, is_transport_error: bool) -> Exit {
    if is_transport_error {
        return Exit::Unreachable;
    }
    if NO_QUORUM_REASONS.contains(&reason) {
        return Exit::Refused;
    }

    match code {
        Code::Ok => Exit::Success,
        Code::InvalidArgument | Code::OutOfRange => Exit::Usage,
        Code::Unauthenticated
        | Code::PermissionDenied
        | Code::FailedPrecondition
        | Code::Aborted
        | Code::ResourceExhausted => Exit::Refused,
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled => Exit::Unreachable,
        Code::Unknown
        | Code::NotFound
        | Code::AlreadyExists
        | Code::Unimplemented
        | Code::Internal
        | Code::DataLoss => Exit::Failed,
    }
}

/// Returns the text that follows an error message: the reason code, and a hint if there is one.
fn reason_suffix(reason: &str) -> String {
    let next_step = match reason {
        "" => return String::new(),
        "unknown_customer" => "; see `warren customers list`",
        "unknown_group" => "; see `warren groups list`",
        "unknown_agent" | "agent_not_in_group" => "; see `warren agents list`",
        "unknown_resource" => "; see `warren resources list`",
        "unknown_token" => "; see `warren tokens list`",
        "unknown_revision" => "; see `warren config history`",
        "unknown_session" => "; see `warren sessions list --all`",
        "unknown_user" => "; see `warren users list`",
        "no_quorum" => "; see `warren groups recover --help`",
        "no_agents" => "; create a registration token with `warren tokens create`",
        "group_has_agents" => "; use --force to delete it anyway",
        "caller_exists" => "; to issue a new token, run `warren callers rotate`",
        "caller_token_not_allowed" => "; use caller tokens with `warren connect`",
        "invalid_token" => "; check --token or WARREN_TOKEN, or run `warren login`",
        "token_expired" => "; ask an admin to issue a new token with `warren users renew`",
        "permission_denied" => "; run `warren whoami` to see your role and scope",
        "last_healthy_agent" | "last_agent_for_resource" => {
            "; `warren agents` commands accept --force to override this"
        }
        _ => "",
    };
    format!(" ({reason}){next_step}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_reason(code: Code, reason: &'static str) -> RpcError {
        let mut status = Status::new(code, "the group has no quorum");
        status
            .metadata_mut()
            .insert(REASON_METADATA_KEY, reason.parse().unwrap());
        RpcError::from(status)
    }

    #[test]
    fn status_codes_map_to_exit_codes() {
        for (code, exit) in [
            (Code::Unauthenticated, Exit::Refused),
            (Code::PermissionDenied, Exit::Refused),
            (Code::FailedPrecondition, Exit::Refused),
            (Code::Aborted, Exit::Refused),
            (Code::InvalidArgument, Exit::Usage),
            (Code::Unavailable, Exit::Unreachable),
            (Code::DeadlineExceeded, Exit::Unreachable),
            (Code::NotFound, Exit::Failed),
            (Code::AlreadyExists, Exit::Failed),
            (Code::Internal, Exit::Failed),
        ] {
            assert_eq!(
                RpcError::from(Status::new(code, "x")).exit_code(),
                exit,
                "{code:?}"
            );
        }
    }

    #[test]
    fn no_quorum_exits_as_refused_for_any_status() {
        for code in [
            Code::Unavailable,
            Code::Aborted,
            Code::FailedPrecondition,
            Code::DeadlineExceeded,
        ] {
            let error = with_reason(code, "no_quorum");
            assert_eq!(error.exit_code(), Exit::Refused);
            assert_eq!(
                error.to_string(),
                "the group has no quorum (no_quorum); see `warren groups recover --help`"
            );
        }
    }

    #[test]
    fn message_includes_reason_and_hint() {
        let mut status = Status::new(Code::NotFound, "group `x` not found");
        status
            .metadata_mut()
            .insert(REASON_METADATA_KEY, "unknown_group".parse().unwrap());
        let message = RpcError::from(status).to_string();
        assert_eq!(
            message,
            "group `x` not found (unknown_group); see `warren groups list`"
        );
    }

    #[test]
    fn hints_name_cli_commands_and_flags() {
        for (reason, hint) in [
            ("no_agents", "`warren tokens create`"),
            ("group_has_agents", "--force"),
            ("caller_exists", "`warren callers rotate`"),
        ] {
            assert!(
                with_reason(Code::FailedPrecondition, reason)
                    .to_string()
                    .contains(hint),
                "{reason}"
            );
        }
    }

    #[test]
    fn last_agent_errors_suggest_force() {
        for reason in ["last_healthy_agent", "last_agent_for_resource"] {
            assert!(
                with_reason(Code::FailedPrecondition, reason)
                    .to_string()
                    .contains("--force")
            );
        }
    }

    #[test]
    fn transport_error_exits_as_unreachable() {
        let broken = std::io::Error::from(std::io::ErrorKind::ConnectionReset);
        let error = RpcError::from(Status::from_error(Box::new(broken)));
        assert_eq!(error.exit_code(), Exit::Unreachable);
        assert_eq!(error.source().unwrap().to_string(), "connection reset");
        let expired = RpcError::from(Status::from_error(Box::new(TimeoutExpired(()))));
        assert_eq!(expired.to_string(), "the gateway did not respond");
        assert_eq!(expired.exit_code(), Exit::Unreachable);
        assert_eq!(
            RpcError::timed_out(Duration::from_secs(10)).exit_code(),
            Exit::Unreachable
        );
    }
}
