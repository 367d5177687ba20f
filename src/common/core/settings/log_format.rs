//! The `log.format` setting of the gateway and the agent.

use thiserror::Error;

/// How log lines are written.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, strum::Display, strum::EnumString)]
#[strum(serialize_all = "snake_case")]
#[strum(parse_err_ty = LogFormatError, parse_err_fn = LogFormatError::new)]
pub enum LogFormat {
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("invalid log format `{0}`: expected text or json")]
pub struct LogFormatError(String);

impl LogFormatError {
    fn new(text: &str) -> Self {
        Self(text.to_owned())
    }
}
