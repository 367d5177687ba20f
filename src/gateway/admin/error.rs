//! The error type of every API method: a gRPC code, a message and a stable reason code.

use std::borrow::Cow;

use thiserror::Error;
use tonic::{Code, Status, metadata::MetadataValue};
use warren_api::{convert::ConvertError, v1};
use warren_core::{
    destination::DestinationError,
    id::NameError,
    message_formatting::{error_chain, truncate},
    metadata::MetadataError,
};
use warren_net::sampled;
use warren_proxy::{
    client_info::REASON_HEADER,
    ingress::{IngressError, LeaseError},
};
use warren_store::StoreError;

/// Maximum length of an error message, in bytes. It is sent in a header, where percent-encoding can triple
/// its size, and clients accept 16 KiB of headers.
const MAX_MESSAGE_BYTES: usize = 4_096;

/// Reason code for a group that has no agent connected to this gateway.
pub(crate) const NO_AGENT_AVAILABLE: &str = "no_agent_available";
/// Metadata key that marks an error after which the change may still be applied.
pub(crate) const MAYBE_APPLIED_KEY: &str = "warren-maybe-applied";
/// Metadata key for the path of an invalid request field.
pub(crate) const FIELD_KEY: &str = "warren-field";
/// Maximum length of a field path in an error, in bytes. Unknown fields in a request can have any length.
const MAX_FIELD_PATH_BYTES: usize = 200;

/// An API error. gRPC sends it as a status with metadata, and REST as problem details (RFC 9457).
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{message}")]
pub(crate) struct Problem {
    pub(crate) code: Code,
    pub(crate) reason: Cow<'static, str>,
    pub(crate) message: String,
    /// Whether the change may have been applied despite the error.
    pub(crate) maybe_applied: bool,
    /// Path of the invalid request field, if the error is about one.
    pub(crate) field: Option<Box<str>>,
}

impl Problem {
    pub(crate) fn new(code: Code, reason: impl Into<Cow<'static, str>>, message: impl Into<String>) -> Self {
        Self { code, reason: reason.into(), message: message.into(), maybe_applied: false, field: None }
    }

    /// The error for a malformed request.
    pub(crate) fn invalid(message: impl ToString) -> Self {
        Self::new(Code::InvalidArgument, "invalid", message.to_string())
    }

    /// The error for an invalid request field at `path`.
    pub(crate) fn invalid_field(path: &str, message: impl std::fmt::Display) -> Self {
        let path = truncate(path, MAX_FIELD_PATH_BYTES);
        Self { field: Some(path.as_ref().into()), ..Self::invalid(format!("{path}: {message}")) }
    }

    /// Replaces the reason code.
    pub(crate) fn with_reason(self, reason: &'static str) -> Self {
        Self { reason: reason.into(), ..self }
    }

    /// Marks an error that occurred when the change, or a part of it, may already have been made. The message
    /// says so too, because most clients show nothing else.
    pub(crate) fn after_possible_change(self) -> Self {
        if self.maybe_applied {
            return self;
        }
        let message =
            format!("{}; the change may still be applied, so check before trying again", self.message);
        Self { maybe_applied: true, message, ..self }
    }

    pub(crate) fn resource_exists(name: &str) -> Self {
        let message = format!("resource `{name}` already exists");
        Self { field: Some("name".into()), ..Self::new(Code::AlreadyExists, "resource_exists", message) }
    }

    pub(crate) fn not_found(kind: &'static str, name: &str) -> Self {
        let reason = format!("unknown_{}", kind.replace(' ', "_"));
        Self::new(Code::NotFound, reason, format!("{kind} `{name}` not found"))
    }

    /// The error for a name that matches several records.
    pub(crate) fn ambiguous(kind: &'static str, name: &str, candidates: &[String]) -> Self {
        let message = format!(
            "{kind} name `{name}` is ambiguous; specify one of these by ID: {}",
            candidates.join(", ")
        );
        Self::new(Code::InvalidArgument, format!("ambiguous_{}", kind.replace(' ', "_")), message)
    }

    /// Converts a group's rejection of a proposal.
    pub(crate) fn from_rejected_proposal(refused: v1::Refused) -> Self {
        let code = match refused.reason.as_str() {
            "revision_conflict" => Code::Aborted,
            "resource_exists" => Code::AlreadyExists,
            "unknown_resource" | "agent_not_in_group" | "unknown_revision" => Code::NotFound,
            "invalid_weight" | "invalid_tier" | "invalid" => Code::InvalidArgument,
            _ => Code::FailedPrecondition,
        };
        Self::new(code, refused.reason, refused.message)
    }

    /// Converts a group's failure to commit a proposal.
    pub(crate) fn from_failed_proposal(failed: v1::Failed) -> Self {
        let code = match failed.reason.as_str() {
            "no_quorum" | "would_lose_quorum" => Code::FailedPrecondition,
            "timeout" => Code::DeadlineExceeded,
            _ => Code::Unavailable,
        };
        // The outcome of a timeout is unknown, whatever the agent claims.
        let maybe_applied = failed.maybe_applied || failed.reason == "timeout";
        Self { maybe_applied, ..Self::new(code, failed.reason, failed.message) }
    }
}

impl From<Problem> for Status {
    fn from(problem: Problem) -> Self {
        let mut status = Self::new(problem.code, truncate(&problem.message, MAX_MESSAGE_BYTES));
        // A reason code from an agent may not be a valid header value. The message still explains the error.
        if let Ok(reason) = MetadataValue::try_from(problem.reason.as_ref()) {
            status.metadata_mut().insert(REASON_HEADER, reason);
        }
        if let Some(field) = problem.field.and_then(|field| MetadataValue::try_from(&*field).ok()) {
            status.metadata_mut().insert(FIELD_KEY, field);
        }
        if problem.maybe_applied {
            status.metadata_mut().insert(MAYBE_APPLIED_KEY, MetadataValue::from_static("1"));
        }
        status
    }
}

impl From<StoreError> for Problem {
    fn from(error: StoreError) -> Self {
        let message = error.to_string();
        let reason_for = |kind: &str, suffix: &str| format!("{}_{suffix}", kind.replace(' ', "_"));
        match error {
            StoreError::AlreadyExists { what: kind, .. } => {
                let field = (kind != "listener").then(|| "name".into());
                Self { field, ..Self::new(Code::AlreadyExists, reason_for(kind, "exists"), message) }
            }
            StoreError::ExternalIdInUse { .. } => Self {
                code: Code::AlreadyExists,
                ..Self::invalid_field("external_id", message).with_reason("external_id_exists")
            },
            StoreError::InvalidMetadata(error) => error.into(),
            StoreError::NotFound { what: kind, name } => Self::not_found(kind, &name),
            StoreError::CustomerInUse { .. } => {
                Self::new(Code::FailedPrecondition, "customer_in_use", message)
            }
            StoreError::TooManyWebhooks { .. } => {
                Self::new(Code::FailedPrecondition, "too_many_webhooks", message)
            }
            StoreError::TokenRevoked => Self::invalid_field("token", message),
            StoreError::LastAdmin { .. } => Self::new(Code::FailedPrecondition, "last_admin", message),
            failed if failed.is_read_only() => {
                sampled!(error, error = error_chain(&failed), "store is read-only");
                let message = "the gateway's database is read-only or its disk is full; free disk space or \
                               make the database writable, then try again (sessions are not affected)";
                Self::new(Code::Unavailable, "store_read_only", message)
            }
            failed @ StoreError::Unavailable { .. } => {
                sampled!(error, error = error_chain(&failed), "store unavailable");
                let message =
                    "the gateway's database is unavailable; try again later (open sessions are not affected)";
                Self::new(Code::Unavailable, "store_unavailable", message)
            }
            failed @ (StoreError::Database { .. }
            | StoreError::Corrupt { .. }
            | StoreError::NotEmpty { .. }
            | StoreError::NotInitialized { .. }
            | StoreError::SchemaMismatch { .. }
            | StoreError::OpenUnavailable { .. }
            | StoreError::Open { .. }) => {
                sampled!(error, error = error_chain(&failed), "database operation failed");
                let message = "the gateway's database returned an error; see the gateway log for details";
                Self::new(Code::Unavailable, "store_failed", message)
            }
        }
    }
}

impl From<IngressError> for Problem {
    fn from(error: IngressError) -> Self {
        if let IngressError::Store(error) = error {
            return error.into();
        }
        let code = match &error {
            IngressError::InvalidAddress { .. } => Code::InvalidArgument,
            IngressError::InUse { .. }
            | IngressError::UsedByResource { .. }
            | IngressError::InDedicatedRange { .. }
            | IngressError::AlreadyListening { .. } => Code::AlreadyExists,
            IngressError::NoFreePort { .. } | IngressError::QuotaExceeded { .. } => Code::ResourceExhausted,
            IngressError::Bind { .. } | IngressError::NotLocal { .. } | IngressError::Quarantined { .. } => {
                Code::FailedPrecondition
            }
            IngressError::Stopping | IngressError::Store(_) => Code::Unavailable,
        };
        if matches!(error, IngressError::InvalidAddress { .. }) {
            return Self::invalid_field("listen", &error).with_reason(error.reason());
        }
        Self::new(code, error.reason(), error_chain(&error))
    }
}

impl From<LeaseError> for Problem {
    fn from(error: LeaseError) -> Self {
        let (code, reason) = match error {
            LeaseError::Store(error) => return error.into(),
            LeaseError::Exhausted { .. } | LeaseError::QuotaExceeded { .. } => {
                (Code::ResourceExhausted, "no_port_available")
            }
            LeaseError::Contended | LeaseError::CallerChanged => (Code::Aborted, "revision_conflict"),
            LeaseError::Bind(_) => (Code::Unavailable, "listen_failed"),
        };
        Self::new(code, reason, error_chain(&error))
    }
}

macro_rules! invalid {
    ($($error:ty),+ $(,)?) => {
        $(impl From<$error> for Problem {
            fn from(error: $error) -> Self {
                Self::invalid(error)
            }
        })+
    };
}

invalid!(NameError, DestinationError);

impl From<MetadataError> for Problem {
    fn from(error: MetadataError) -> Self {
        Self::invalid_field(&error.field, error.message)
    }
}

impl From<ConvertError> for Problem {
    fn from(error: ConvertError) -> Self {
        match error {
            ConvertError::UnknownEnumValue { field, value } => {
                Self::invalid_field(field, format!("unknown enum value {value}"))
            }
            other => Self::invalid(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_carries_reason_code() {
        let rejected =
            v1::Refused { reason: "revision_conflict".into(), message: "revision is 2, not 1".into() };
        let status = Status::from(Problem::from_rejected_proposal(rejected));
        assert_eq!(status.code(), Code::Aborted);
        assert_eq!(status.metadata().get(REASON_HEADER).unwrap(), "revision_conflict");
        assert_eq!(status.message(), "revision is 2, not 1");
    }

    #[test]
    fn unknown_enum_value_names_its_field() {
        let problem = Problem::from(ConvertError::UnknownEnumValue { field: "policy", value: 99 });
        assert_eq!(problem.field.as_deref(), Some("policy"));
        assert_eq!(problem.message, "policy: unknown enum value 99");
    }

    #[test]
    fn long_message_is_truncated_to_fit_header() {
        let status = Status::from(Problem::invalid("é".repeat(9_000)));
        assert!(status.message().len() <= MAX_MESSAGE_BYTES && status.message().ends_with("é …"));
        assert_eq!(truncate("short", 5), "short");
        assert_eq!(truncate("shorter", 6), "sh …");
    }

    #[test]
    fn proposal_failures_map_to_distinct_codes() {
        let failed = |reason: &str| {
            Problem::from_failed_proposal(v1::Failed { reason: reason.into(), ..v1::Failed::default() }).code
        };
        assert_eq!(failed("no_quorum"), Code::FailedPrecondition);
        let is_maybe_applied = |reason: &str, maybe_applied| {
            Problem::from_failed_proposal(v1::Failed {
                reason: reason.into(),
                message: String::new(),
                maybe_applied,
            })
            .maybe_applied
        };
        assert!(is_maybe_applied("no_quorum", true) && !is_maybe_applied("no_quorum", false));
        assert!(is_maybe_applied("timeout", false), "a timeout always has an unknown outcome");
        assert_eq!(failed("no_leader"), Code::Unavailable);
        assert_eq!(failed("timeout"), Code::DeadlineExceeded);
    }

    #[test]
    fn error_after_a_possible_change_says_so_once() {
        let status =
            Status::from(Problem::invalid("no port").after_possible_change().after_possible_change());
        assert!(status.metadata().contains_key(MAYBE_APPLIED_KEY));
        assert_eq!(status.message().matches("may still be applied").count(), 1, "{}", status.message());
    }

    #[test]
    fn store_errors_do_not_leak_details() {
        let operation = "list groups";
        let failed = StoreError::Database { operation, source: sqlx::Error::PoolTimedOut };
        let unavailable = StoreError::Unavailable { operation, source: "pool of 10.0.0.1".into() };
        for (error, reason) in [(failed, "store_failed"), (unavailable, "store_unavailable")] {
            let problem = Problem::from(error);
            assert_eq!((problem.code, problem.reason.as_ref()), (Code::Unavailable, reason));
            assert!(!problem.message.contains("pool"));
        }
    }
}
