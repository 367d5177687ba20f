//! The `status_page` setting.

use thiserror::Error;
use warren_core::text_value;

/// Who may view the agent's status page.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, strum::Display, strum::EnumString)]
#[strum(serialize_all = "lowercase", parse_err_ty = StatusPageAccessError, parse_err_fn = invalid_value)]
pub enum StatusPageAccess {
    /// The page is disabled. This is the default, because if a resource targeted the page's
    /// address, its remote callers would appear to be local clients.
    #[default]
    Off,
    /// Only clients on the agent's host may view the page.
    Local,
    /// Any client that can reach the metrics address may view the page.
    Public,
}

#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("invalid value `{0}`: expected off, local or public")]
pub struct StatusPageAccessError(String);

text_value!(StatusPageAccess);

fn invalid_value(text: &str) -> StatusPageAccessError {
    StatusPageAccessError(text.to_owned())
}
