//! Errors as programs of S3 know them.

use dav_server::fs::FsError;
use hyper::StatusCode;
use thiserror::Error;

use super::super::locks::LockError;

/// Why a request fails. The first word is S3's own.
#[derive(Debug, Clone, Error)]
#[error("{code}: {message}")]
pub(super) struct Refused {
    pub(super) status: StatusCode,
    pub(super) code: &'static str,
    pub(super) message: String,
}

impl Refused {
    pub(super) fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Self {
        Self { status, code, message: message.into() }
    }

    pub(super) fn argument(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "InvalidArgument", message)
    }

    pub(super) fn not_here(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_IMPLEMENTED, "NotImplemented", message)
    }

    pub(super) fn no_key() -> Self {
        Self::new(StatusCode::NOT_FOUND, "NoSuchKey", "no file has this key")
    }

    pub(super) fn read_only() -> Self {
        let message = "callers may only read this folder, as the agent's own file says";
        Self::new(StatusCode::FORBIDDEN, "AccessDenied", message)
    }

    pub(super) fn condition() -> Self {
        let message = "the file is another one than the request's conditions ask for";
        Self::new(StatusCode::PRECONDITION_FAILED, "PreconditionFailed", message)
    }

    pub(super) fn busy() -> Self {
        let message = "the folder is busy with other copies";
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "SlowDown", message)
    }

    pub(super) fn no_upload() -> Self {
        let message =
            "no upload has this id: it was finished or given up, or nobody went on with it for a day";
        Self::new(StatusCode::NOT_FOUND, "NoSuchUpload", message)
    }
}

impl From<FsError> for Refused {
    fn from(error: FsError) -> Self {
        let (status, code, message) = match error {
            FsError::NotFound => return Self::no_key(),
            FsError::Exists => return Self::condition(),
            FsError::Forbidden => {
                (StatusCode::FORBIDDEN, "AccessDenied", "the site's disk does not allow this")
            }
            FsError::InsufficientStorage => (
                StatusCode::INSUFFICIENT_STORAGE,
                "InsufficientStorage",
                "the site's disk is full, or at the folder's `keep_free`",
            ),
            FsError::TooLarge => (
                StatusCode::BAD_REQUEST,
                "EntityTooLarge",
                "the file is too large for the folder's `file_max`, or for its disk",
            ),
            FsError::PathTooLong => (
                StatusCode::BAD_REQUEST,
                "KeyTooLongError",
                "a part of the key is too long for the site's disk",
            ),
            _ => (
                StatusCode::INTERNAL_SERVER_ERROR,
                "InternalError",
                "the site's disk has failed, the agent's log says how",
            ),
        };
        Self::new(status, code, message)
    }
}

impl From<LockError> for Refused {
    fn from(error: LockError) -> Self {
        match error {
            LockError::Locked => Self::new(StatusCode::CONFLICT, "OperationAborted", error.to_string()),
            _ => Self::new(StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable", error.to_string()),
        }
    }
}

impl From<std::io::Error> for Refused {
    fn from(error: std::io::Error) -> Self {
        super::super::told(error).into()
    }
}
