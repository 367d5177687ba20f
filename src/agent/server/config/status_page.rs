//! The `status_page` setting.

use std::str::FromStr;

use thiserror::Error;
use warren_core::serialize_as;

/// Who may view the agent's status page.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum StatusPage {
    /// Nobody. This is the default because callers of a resource that targets the page's address would count
    /// as local clients: the agent itself dials it.
    #[default]
    Off,
    /// Clients on the agent's host.
    Local,
    /// Any client that can reach the metrics address.
    Public,
}

#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("invalid value `{0}`: expected off, local or public")]
pub struct StatusPageError(String);

impl StatusPage {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::Public => "public",
            Self::Off => "off",
        }
    }
}

serialize_as!(StatusPage, |page| page.as_str());

impl FromStr for StatusPage {
    type Err = StatusPageError;

    fn from_str(text: &str) -> Result<Self, StatusPageError> {
        let known = [Self::Local, Self::Public, Self::Off].into_iter().find(|page| page.as_str() == text);
        known.ok_or_else(|| StatusPageError(text.to_owned()))
    }
}
