//! The site's account at a target. Groups know of it since level 5.
//!
//! A resource with a login takes callers by their tokens. The agent logs in at the target with this account. The
//! password itself is never part of the config: the config names a secret, which only the site's agents can read.

use std::str::FromStr;

use thiserror::Error;

use crate::id::Name;

/// Longest user or database name, bytes; the limit of PostgreSQL and MySQL is lower.
const TEXT_MAX: usize = 128;

/// The protocol in which callers log in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Speaks {
    Postgres,
    /// MariaDB, too.
    Mysql,
    Sqlserver,
    Http,
}

impl Speaks {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Postgres => "postgres",
            Self::Mysql => "mysql",
            Self::Sqlserver => "sqlserver",
            Self::Http => "http",
        }
    }
}

/// An account at a target.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Login {
    pub user: Text,
    pub password: SecretRef,
    /// For callers that name no database. Absent for one with the user's name.
    pub database: Option<Text>,
    pub tls: TargetTls,
}

/// A user or a database: 1 to 128 bytes without control characters and commas.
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

#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("must be 1 to {TEXT_MAX} bytes long, with no commas or control characters")]
pub struct TextError;

impl Text {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Text {
    type Err = TextError;

    fn from_str(text: &str) -> Result<Self, TextError> {
        let is_good =
            (1..=TEXT_MAX).contains(&text.len()) && !text.contains(|c: char| c == ',' || c.is_control());
        if is_good { Ok(Self(text.to_owned())) } else { Err(TextError) }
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
