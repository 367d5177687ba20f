//! Why a caller may not use a resource.

use thiserror::Error;
use warren_records::{RejectionReason, SessionFailure};

/// Why a caller may not use a resource. Both the caller and the resource's customer see these
/// messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum Denial {
    #[error("the source address is not in this resource's allowed networks")]
    SourceNotAllowed,
    #[error("the source address is not in the caller's allowed networks")]
    SourceNotAllowedForCaller,
    #[error("this resource requires a token")]
    TokenRequired,
    #[error("the caller's token has expired")]
    TokenExpired,
    #[error("the caller's token is no longer valid")]
    TokenRevoked,
    #[error("the caller's dedicated port has closed")]
    PortClosed,
    #[error("the caller is no longer allowed to use this resource")]
    NotGranted,
    #[error("the resource has changed its type")]
    TypeChanged,
    #[error("the resource has been deleted")]
    ResourceDeleted,
    /// Holds the kind of the lock's target.
    #[error("an operator has locked this {0}")]
    Locked(&'static str),
    #[error("{}", warren_fleet::peering::store_isolation::ISOLATION_DETAIL)]
    Isolated,
}

impl Denial {
    /// Returns the outcome of a session that is refused for this reason.
    pub const fn failure(self) -> SessionFailure {
        match self {
            Self::SourceNotAllowed
            | Self::SourceNotAllowedForCaller
            | Self::TokenRequired
            | Self::PortClosed
            | Self::TypeChanged => SessionFailure::CallerDenied,
            Self::TokenExpired => SessionFailure::Rejected(RejectionReason::TokenExpired),
            Self::TokenRevoked => SessionFailure::Rejected(RejectionReason::InvalidToken),
            Self::NotGranted => SessionFailure::Rejected(RejectionReason::NotAllowed),
            Self::Locked(_) => SessionFailure::Rejected(RejectionReason::Locked),
            Self::ResourceDeleted => SessionFailure::UnknownResource,
            Self::Isolated => SessionFailure::Stopping,
        }
    }
}
