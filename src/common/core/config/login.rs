//! The site's account at a target. Groups know of it since level 5.
//!
//! A resource with a login takes callers by their tokens. The agent logs in at the target with this account. The
//! password itself is never part of the config: the config names a secret, which only the site's agents can read.

use std::str::FromStr;

use thiserror::Error;

use super::Engine;
use crate::id::Name;

/// Longest user or database name, bytes; the limit of PostgreSQL and MySQL is lower.
const TEXT_MAX: usize = 128;
/// Maximum length in bytes of a user name that is a list of attributes.
const MAX_ATTRIBUTE_LIST_LEN: usize = 512;

/// An account at a target.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Login {
    pub user: Text,
    pub password: SecretRef,
    /// For callers that name no database. Absent for one with the user's name.
    pub database: Option<Text>,
    pub tls: TargetTls,
    /// Whether connections start with a TLS handshake. `None` decides by the target's port.
    pub implicit_tls: Option<bool>,
}

/// A user or database name. It is not empty and has no control characters.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Text(String);

/// Names a secret of the site.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct SecretRef {
    pub secret: Name,
}

/// How agents speak TLS with a target.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub enum TargetTls {
    /// If the server offers it. The login then proves who the server is, if it can (SCRAM).
    #[default]
    Prefer,
    Off,
    /// As [`Self::Prefer`], and no login without it.
    Require,
    /// Only the server with this certificate, by its SHA-256.
    Pin([u8; 32]),
    /// Only a server whose certificate has the target's name and is signed by a root of this secret.
    Ca(Name),
}

/// Why a user or database name is invalid.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum TextError {
    #[error("must be 1 to {TEXT_MAX} bytes long, with no commas or control characters")]
    Name,
    #[error("must be 1 to {MAX_ATTRIBUTE_LIST_LEN} bytes long, with no control characters")]
    AttributeList,
}

impl Text {
    /// Parses a user name by the rules of `protocol`.
    pub(super) fn parse_user(protocol: Engine, text: &str) -> Result<Self, TextError> {
        if protocol.info().user_attributes.is_empty() {
            return text.parse();
        }
        let is_valid = (1..=MAX_ATTRIBUTE_LIST_LEN).contains(&text.len()) && !text.contains(char::is_control);
        if is_valid { Ok(Self(text.to_owned())) } else { Err(TextError::AttributeList) }
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Text {
    type Err = TextError;

    fn from_str(text: &str) -> Result<Self, TextError> {
        let is_good =
            (1..=TEXT_MAX).contains(&text.len()) && !text.contains(|c: char| c == ',' || c.is_control());
        if is_good { Ok(Self(text.to_owned())) } else { Err(TextError::Name) }
    }
}

impl From<Text> for String {
    fn from(text: Text) -> Self {
        text.0
    }
}

/// 64 hexadecimal digits, with colons or without, as certificate tools print them.
pub(crate) fn read_digest(text: &str) -> Option<[u8; 32]> {
    let digits: Vec<u8> = text
        .chars()
        .filter(|c| *c != ':')
        .map(|c| c.to_digit(16).and_then(|digit| u8::try_from(digit).ok()))
        .collect::<Option<_>>()?;
    let bytes: Vec<u8> =
        digits.chunks(2).map(|pair| pair.iter().fold(0, |byte, digit| byte << 4 | digit)).collect();
    if digits.len() == 64 { bytes.try_into().ok() } else { None }
}
