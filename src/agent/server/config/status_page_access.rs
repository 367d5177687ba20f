//! The `status_page` setting.

use std::str::FromStr;

use thiserror::Error;
use warren_core::text_value;

/// Who may view the agent's status page.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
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

impl StatusPageAccess {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::Public => "public",
            Self::Off => "off",
        }
    }
}

text_value!(StatusPageAccess => |page| page.as_str());

impl FromStr for StatusPageAccess {
    type Err = StatusPageAccessError;

    fn from_str(text: &str) -> Result<Self, StatusPageAccessError> {
        let matched = [Self::Local, Self::Public, Self::Off]
            .into_iter()
            .find(|page| page.as_str() == text);
        matched.ok_or_else(|| StatusPageAccessError(text.to_owned()))
    }
}
