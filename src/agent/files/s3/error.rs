//! S3 error responses, with the error codes that clients expect.

use std::fmt::Display;

use dav_server::fs::FsError;
use hyper::StatusCode;
use thiserror::Error;

use super::super::{OverwriteError, locks::LockError};

/// An S3 error. `code` is a standard S3 error code, such as `NoSuchKey`.
#[derive(Debug, Clone, Error)]
#[error("{code}: {message}")]
pub(super) struct S3Error {
    pub(super) status: StatusCode,
    pub(super) code: &'static str,
    pub(super) message: String,
}

impl S3Error {
    // The codes that callers match on.
    pub(super) const INVALID_PART: &str = "InvalidPart";
    pub(super) const NO_SUCH_KEY: &str = "NoSuchKey";
    pub(super) const NO_SUCH_UPLOAD: &str = "NoSuchUpload";
    pub(super) const PRECONDITION_FAILED: &str = "PreconditionFailed";

    pub(super) fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Self {
        Self {
            status,
            code,
            message: message.into(),
        }
    }

    pub(super) fn bad_request(code: &'static str, message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, code, message)
    }

    pub(super) fn invalid_argument(message: impl Into<String>) -> Self {
        Self::bad_request("InvalidArgument", message)
    }

    pub(super) fn not_implemented(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_IMPLEMENTED, "NotImplemented", message)
    }

    /// Rejects the header, query parameter or XML element `name`.
    pub(super) fn unsupported(name: impl Display) -> Self {
        Self::not_implemented(format!("`{name}` is not supported"))
    }

    pub(super) fn no_such_key() -> Self {
        Self::new(
            StatusCode::NOT_FOUND,
            Self::NO_SUCH_KEY,
            "the specified key does not exist",
        )
    }

    pub(super) fn directory_with_content() -> Self {
        Self::invalid_argument(
            "a key that ends with a slash represents a directory and cannot have content",
        )
    }

    pub(super) fn precondition_failed() -> Self {
        // s3fs recognizes a replaced file by this spelling, which is Amazon's.
        let message = "at least one of the specified pre-conditions failed";
        Self::new(
            StatusCode::PRECONDITION_FAILED,
            Self::PRECONDITION_FAILED,
            message,
        )
    }

    pub(super) fn slow_down() -> Self {
        let message = "too many concurrent copy operations; reduce your request rate";
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "SlowDown", message)
    }

    pub(super) fn no_such_upload() -> Self {
        let message = "multipart upload not found; it may have been completed or aborted, or it may have expired after 24 hours of inactivity";
        Self::new(StatusCode::NOT_FOUND, Self::NO_SUCH_UPLOAD, message)
    }
}

impl From<FsError> for S3Error {
    fn from(error: FsError) -> Self {
        let (status, code, message) = match error {
            FsError::NotFound => return Self::no_such_key(),
            FsError::Exists => return Self::precondition_failed(),
            FsError::Forbidden => (
                StatusCode::FORBIDDEN,
                "AccessDenied",
                "permission denied by the agent's file system",
            ),
            FsError::InsufficientStorage => (
                StatusCode::INSUFFICIENT_STORAGE,
                "InsufficientStorage",
                "the disk is full, or its free space has dropped to the folder's `min_free_space` limit",
            ),
            FsError::TooLarge => (
                StatusCode::BAD_REQUEST,
                "EntityTooLarge",
                "the object is larger than the folder's `max_file_size` setting or the file system allows",
            ),
            FsError::PathTooLong => (
                StatusCode::BAD_REQUEST,
                "KeyTooLongError",
                "a segment of the key is too long for the agent's file system",
            ),
            _ => (
                StatusCode::INTERNAL_SERVER_ERROR,
                "InternalError",
                "file system error on the agent; see its debug log for details",
            ),
        };
        Self::new(status, code, message)
    }
}

impl From<LockError> for S3Error {
    fn from(error: LockError) -> Self {
        match error {
            LockError::Locked => {
                Self::new(StatusCode::CONFLICT, "OperationAborted", error.to_string())
            }
            _ => Self::new(
                StatusCode::SERVICE_UNAVAILABLE,
                "ServiceUnavailable",
                error.to_string(),
            ),
        }
    }
}

impl From<std::io::Error> for S3Error {
    fn from(error: std::io::Error) -> Self {
        match OverwriteError::from_io_error(&error) {
            Some(error) => Self::new(StatusCode::FORBIDDEN, "AccessDenied", error.to_string()),
            None => super::super::to_fs_error(error).into(),
        }
    }
}
