//! Process exit codes, and error types that specify one.

use std::{error::Error, fmt, process::ExitCode};

/// The exit codes that scripts rely on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    Success = 0,
    Failed = 1,
    /// A usage or configuration error. Retrying the same command will not help.
    Usage = 2,
    /// Permission denied, a failed safety check, no quorum, a stale revision, or an invalid token.
    Refused = 3,
    /// The server was unreachable or timed out.
    Unreachable = 4,
    /// `warren apply --dry-run --exit-code` has found changes.
    Drifted = 5,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}

/// The exit code of a failed child process, which Warren exits with in turn. The child has already
/// printed its error.
#[derive(Debug, thiserror::Error)]
#[error("command exited with code {0}")]
pub struct ChildExitCode(pub u8);

/// An error message with an exit code.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct CliError {
    exit: Exit,
    message: String,
    source: Option<Box<dyn Error + Send + Sync>>,
}

impl CliError {
    pub fn new(exit: Exit, message: impl fmt::Display) -> Self {
        Self {
            exit,
            message: message.to_string(),
            source: None,
        }
    }

    pub fn usage(message: impl fmt::Display) -> Self {
        Self::new(Exit::Usage, message)
    }

    /// Creates an error for a missing object, with the same exit code as the gateway's `NOT_FOUND`
    /// response.
    pub fn not_found(message: impl fmt::Display) -> Self {
        Self::new(Exit::Failed, message)
    }

    pub fn refused(message: impl fmt::Display) -> Self {
        Self::new(Exit::Refused, message)
    }

    pub fn unreachable(message: impl fmt::Display) -> Self {
        Self::new(Exit::Unreachable, message)
    }

    pub const fn exit_code(&self) -> Exit {
        self.exit
    }

    pub fn with_source(mut self, source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        self.source = Some(source.into());
        self
    }
}

/// Like [`anyhow::Context`], for a failure that is a usage or configuration error.
pub trait OrUsage<T> {
    fn or_usage(self, message: impl fmt::Display) -> Result<T, CliError>;
}

impl<T, E: Error + Send + Sync + 'static> OrUsage<T> for Result<T, E> {
    fn or_usage(self, message: impl fmt::Display) -> Result<T, CliError> {
        self.map_err(|error| CliError::usage(message).with_source(error))
    }
}
