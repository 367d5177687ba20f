//! Who may see the agent's own page.

use std::str::FromStr;

use thiserror::Error;
use warren_core::serialize_as;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum StatusPage {
    /// Callers of a resource that leads to the address count as people on the agent's machine: the agent dials it.
    #[default]
    Off,
    /// Whoever is on the agent's machine.
    Local,
    /// Whoever reaches the address.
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
