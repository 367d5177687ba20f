//! The error type of every API method: a gRPC code, a message and a stable reason code.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

use std::borrow::Cow;

use thiserror::Error;
use tonic::{Code, Response, Status, metadata::MetadataValue};
use warren_api::convert::ConvertError;
use warren_control::{EditError, RecoveryRefused, runtime::CommitError};
use warren_core::config::spec::SpecError;
use warren_core::{
    id::NameError,
    limits::quota::QuotaExceeded,
    message_formatting::{error_chain, truncate},
    metadata::MetadataError,
    net::destination::DestinationError,
};
use warren_fleet::{client::info::REASON_HEADER, metrics::count_exceeded_quota};
use warren_net::sampled;
use warren_ports::{IngressError, LeaseError};
use warren_store::StoreError;

pub mod http;

/// Maximum length of an error message, in bytes. It is sent in a header, where percent-encoding can
/// triple its size, and clients accept 16 KiB of headers.
const MAX_MESSAGE_BYTES: usize = 4_096;

/// Reason code for a group that has no agent connected to this gateway.
pub const NO_AGENT_AVAILABLE: &str = "no_agent_available";
/// Reason code for a request whose idempotency key another attempt has claimed.
pub const IDEMPOTENCY_KEY_IN_USE: &str = "idempotency_key_in_use";
/// Reason code for a change that was based on an outdated revision.
pub const REVISION_CONFLICT: &str = "revision_conflict";
/// Reason code for a request that exceeds a rate limit.
pub const RATE_LIMITED: &str = "rate_limited";
/// Reason code for a change that the store's database rejects because it is read-only.
pub const STORE_READ_ONLY: &str = "store_read_only";
/// The reason code of a dry run that has found nothing wrong.
pub const DRY_RUN: &str = "dry_run";
/// Reason code for a range of ports that is used up.
pub const NO_PORT_AVAILABLE: &str = "no_port_available";
/// Reason code for a customer that has reached one of its quotas.
pub const QUOTA_EXCEEDED: &str = "quota_exceeded";
/// Metadata key that marks an error after which the change may still be applied.
pub const MAYBE_APPLIED_KEY: &str = "warren-maybe-applied";
/// Metadata key for the path of an invalid request field.
pub const FIELD_KEY: &str = "warren-field";
/// Maximum length of a field path in an error, in bytes. Unknown fields in a request can have any
/// length.
const MAX_FIELD_PATH_BYTES: usize = 200;

/// An API error. gRPC sends it as a status with metadata, and REST as problem details (RFC 9457).
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{message}")]
pub struct Problem {
    pub code: Code,
    pub reason: Cow<'static, str>,
    pub message: String,
    /// Whether the change may have been applied despite the error.
    pub maybe_applied: bool,
    /// Path of the invalid request field, if the error is about one.
    pub field: Option<Box<str>>,
}

impl Problem {
    pub fn new(
        code: Code,
        reason: impl Into<Cow<'static, str>>,
        message: impl Into<String>,
    ) -> Self {
        Self {
            code,
            reason: reason.into(),
            message: message.into(),
            maybe_applied: false,
            field: None,
        }
    }

    pub fn failed_precondition(reason: &'static str, message: impl Into<String>) -> Self {
        Self::new(Code::FailedPrecondition, reason, message)
    }

    pub fn permission_denied(reason: &'static str, message: impl Into<String>) -> Self {
        Self::new(Code::PermissionDenied, reason, message)
    }

    pub fn unavailable(reason: &'static str, message: impl Into<String>) -> Self {
        Self::new(Code::Unavailable, reason, message)
    }

    /// The error for a malformed request.
    pub fn invalid(message: impl ToString) -> Self {
        Self::new(Code::InvalidArgument, "invalid", message.to_string())
    }

    /// The error for an invalid request field at `path`.
    pub fn invalid_field(path: &str, message: impl std::fmt::Display) -> Self {
        let path = truncate(path, MAX_FIELD_PATH_BYTES);
        Self::invalid(format!("{path}: {message}")).with_field(&path)
    }

    /// Names the request field that the error is about, without changing the message.
    pub fn with_field(self, field: &str) -> Self {
        Self {
            field: Some(field.into()),
            ..self
        }
    }

    /// Replaces the reason code.
    pub fn with_reason(self, reason: &'static str) -> Self {
        Self {
            reason: reason.into(),
            ..self
        }
    }

    /// Returns whether this is an error of the store. All of their reason codes start with `store_`.
    pub fn is_store_failure(&self) -> bool {
        self.reason.starts_with("store_")
    }

    /// Marks an error that occurred when the change, or a part of it, may already have been made.
    /// The message says so too, because most clients show nothing else.
    pub fn after_possible_change(self) -> Self {
        if self.maybe_applied {
            return self;
        }
        let message = format!(
            "{}; the change may still be applied, so check before trying again",
            self.message
        );
        Self {
            maybe_applied: true,
            message,
            ..self
        }
    }

    pub fn resource_exists(name: &str) -> Self {
        let message = format!("resource `{name}` already exists");
        Self::new(Code::AlreadyExists, "resource_exists", message).with_field("name")
    }

    pub fn not_found(kind: &'static str, name: &str) -> Self {
        let reason = format!("unknown_{}", kind.replace(' ', "_"));
        Self::new(Code::NotFound, reason, format!("{kind} `{name}` not found"))
    }

    /// The error for a name that matches several records.
    pub fn ambiguous(kind: &'static str, name: &str, candidates: &[String]) -> Self {
        let message = format!(
            "{kind} name `{name}` is ambiguous; specify one of these by ID: {}",
            candidates.join(", ")
        );
        Self::new(
            Code::InvalidArgument,
            format!("ambiguous_{}", kind.replace(' ', "_")),
            message,
        )
    }
}

impl From<Problem> for Status {
    fn from(problem: Problem) -> Self {
        let mut status = Self::new(problem.code, truncate(&problem.message, MAX_MESSAGE_BYTES));

        // A reason code from an agent may not be a valid header value. The message still explains
        // the error.
        if let Ok(reason) = MetadataValue::try_from(problem.reason.as_ref()) {
            status.metadata_mut().insert(REASON_HEADER, reason);
        }
        if let Some(field) = problem
            .field
            .and_then(|field| MetadataValue::try_from(&*field).ok())
        {
            status.metadata_mut().insert(FIELD_KEY, field);
        }
        if problem.maybe_applied {
            status
                .metadata_mut()
                .insert(MAYBE_APPLIED_KEY, MetadataValue::from_static("1"));
        }

        status
    }
}

impl From<StoreError> for Problem {
    fn from(error: StoreError) -> Self {
        let message = error.to_string();
        match error {
            StoreError::AlreadyExists { what: kind, .. } => {
                let reason = format!("{}_exists", kind.replace(' ', "_"));
                Self::new(Code::AlreadyExists, reason, message).with_field("name")
            }
            StoreError::ExternalIdInUse { .. } => Self {
                code: Code::AlreadyExists,
                ..Self::invalid_field("external_id", message).with_reason("external_id_exists")
            },
            StoreError::InvalidMetadata(error) => error.into(),
            StoreError::QuotaExceeded(error) => error.into(),
            StoreError::NotFound { what: kind, name } => Self::not_found(kind, &name),
            StoreError::CustomerInUse { .. } => {
                Self::failed_precondition("customer_in_use", message)
            }
            StoreError::TooManyWebhooks { .. } => {
                Self::failed_precondition("too_many_webhooks", message)
            }
            StoreError::IdempotencyKeyInUse => {
                Self::new(Code::Aborted, IDEMPOTENCY_KEY_IN_USE, message)
            }
            StoreError::DryRun => Self::failed_precondition(DRY_RUN, message),
            StoreError::TokenRevoked => Self::invalid_field("token", message),
            StoreError::LastAdmin { .. } => Self::failed_precondition("last_admin", message),
            failed if failed.is_read_only() => {
                sampled!(error, error = error_chain(&failed), "store is read-only");
                let message = "the gateway's database is read-only or its disk is full; free disk space or \
                               make the database writable, then try again (sessions are not affected)";
                Self::unavailable(STORE_READ_ONLY, message)
            }
            failed @ StoreError::Unavailable { .. } => {
                sampled!(error, error = error_chain(&failed), "store unavailable");
                let message = "the gateway's database is unavailable; try again later (open sessions are not affected)";
                Self::unavailable("store_unavailable", message)
            }
            failed @ (StoreError::Database { .. }
            | StoreError::Corrupt { .. }
            | StoreError::NotEmpty { .. }
            | StoreError::NotInitialized { .. }
            | StoreError::SchemaMismatch { .. }
            | StoreError::OpenUnavailable { .. }
            | StoreError::Open { .. }) => {
                sampled!(
                    error,
                    error = error_chain(&failed),
                    "database operation failed"
                );
                let message =
                    "the gateway's database returned an error; see the gateway log for details";
                Self::unavailable("store_failed", message)
            }
        }
    }
}

impl From<QuotaExceeded> for Problem {
    fn from(error: QuotaExceeded) -> Self {
        count_exceeded_quota(error.quota);
        sampled!(
            warn,
            quota = error.quota.as_str(),
            limit = error.limit,
            "request refused by a quota"
        );
        Self::new(Code::ResourceExhausted, QUOTA_EXCEEDED, error.to_string())
    }
}

impl From<IngressError> for Problem {
    fn from(error: IngressError) -> Self {
        let code = match error {
            IngressError::Store(error) => return error.into(),
            IngressError::QuotaExceeded(error) => return error.into(),
            IngressError::StoreRestored => Code::Unavailable,
            IngressError::InvalidAddress { .. } => Code::InvalidArgument,
            IngressError::InUse { .. }
            | IngressError::UsedByResource { .. }
            | IngressError::InReserve { .. }
            | IngressError::InDedicatedRange { .. } => Code::AlreadyExists,
            IngressError::NoFreePort { .. } | IngressError::ShareExceeded { .. } => {
                Code::ResourceExhausted
            }
            IngressError::Bind { .. }
            | IngressError::NotLocal { .. }
            | IngressError::Quarantined { .. }
            | IngressError::CarriedTokens { .. }
            | IngressError::TypeChanged { .. } => Code::FailedPrecondition,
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
            LeaseError::Exhausted { .. } => (Code::ResourceExhausted, NO_PORT_AVAILABLE),
            LeaseError::QuotaExceeded(error) => return error.into(),
            LeaseError::ShareExceeded { .. } => (Code::ResourceExhausted, QUOTA_EXCEEDED),
            LeaseError::Contended | LeaseError::CallerChanged => (Code::Aborted, REVISION_CONFLICT),
            LeaseError::StoreRestored => (Code::Unavailable, "store_restored"),
            LeaseError::Bind(_) => (Code::Unavailable, "listen_failed"),
        };
        Self::new(code, reason, error_chain(&error))
    }
}

impl From<CommitError> for Problem {
    fn from(error: CommitError) -> Self {
        let error = match error {
            CommitError::Edit(error) => error,
            CommitError::Port(error) => return error.into(),
            CommitError::Read(error) | CommitError::Write(error) => return error.into(),
        };

        let code = match error {
            EditError::NoQuorum { .. }
            | EditError::InConflict(_)
            | EditError::Level { .. }
            | EditError::TooManyResources
            | EditError::TooManySecrets
            | EditError::TooLarge => Code::FailedPrecondition,
            EditError::NoAgent
            | EditError::NoLeader
            | EditError::Restoring
            | EditError::AwaitingReport
            | EditError::Contended
            | EditError::Unconfirmed { .. } => Code::Unavailable,
        };

        let maybe_applied = matches!(error, EditError::Unconfirmed { .. });
        Self {
            maybe_applied,
            ..Self::new(code, error.reason(), error.to_string())
        }
    }
}

impl From<RecoveryRefused> for Problem {
    fn from(refused: RecoveryRefused) -> Self {
        let reason = match refused {
            RecoveryRefused::HasQuorum => "has_quorum",
            RecoveryRefused::NoSurvivor | RecoveryRefused::NotEligible(_) => "no_survivor",
        };
        Self::failed_precondition(reason, refused.to_string())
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

impl From<SpecError> for Problem {
    fn from(error: SpecError) -> Self {
        Self {
            field: error.0.first().map(|first| first.field.as_str().into()),
            ..Self::invalid(error)
        }
    }
}

impl From<ConvertError> for Problem {
    fn from(error: ConvertError) -> Self {
        match error {
            ConvertError::UnknownEnumValue { field, value } => {
                Self::invalid_field(field, format!("unknown enum value {value}"))
            }
            ConvertError::Resource(error) => error.into(),
            other => Self::invalid(other),
        }
    }
}

/// The result of a unary gRPC method.
pub type RpcResult<T> = Result<Response<T>, Status>;

pub fn missing_address_error() -> Problem {
    let message = "internal error: the request has no remote address";
    Problem::new(Code::Internal, "missing_remote_address", message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_carries_reason_code() {
        let status = Status::from(Problem::new(
            Code::Aborted,
            "revision_conflict",
            "revision is 2, not 1",
        ));
        assert_eq!(status.code(), Code::Aborted);
        assert_eq!(
            status.metadata().get(REASON_HEADER).unwrap(),
            "revision_conflict"
        );
        assert_eq!(status.message(), "revision is 2, not 1");
    }

    #[test]
    fn unknown_enum_value_names_its_field() {
        let problem = Problem::from(ConvertError::UnknownEnumValue {
            field: "policy",
            value: 99,
        });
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
}
