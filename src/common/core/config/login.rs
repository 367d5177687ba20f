//! The site's account on the target of a login protocol.
//!
//! Callers authenticate with their tokens, and the agent logs in to the target with this account.
//! The config only names the secret that holds the password, which only the site's agents can read.

use std::str::FromStr;

use thiserror::Error;

use super::LoginProtocol;
use crate::id::Name;

/// Maximum length in bytes of a user or database name. PostgreSQL and MySQL have lower limits.
const MAX_NAME_LEN: usize = 128;
/// Maximum length in bytes of a user name that is a list of attributes.
const MAX_ATTRIBUTE_LIST_LEN: usize = 512;

/// The account with which agents log in to a target, and how they connect.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct LoginConfig {
    pub user: AccountName,
    /// The secret that holds the password.
    pub password: Name,
    /// The database to use if the caller names none.
    pub database: Option<AccountName>,
    pub tls: TargetTls,
    /// Whether connections start with a TLS handshake. If `None`, the target's port determines
    /// this.
    pub implicit_tls: Option<bool>,
}

/// A user or database name. It is not empty and has no control characters.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct AccountName(String);

/// Whether agents use TLS to the target of a login protocol, and how they verify its certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub enum TargetTls {
    /// Uses TLS if the server offers it, without verifying the certificate.
    #[default]
    Prefer,
    Off,
    /// Requires TLS, without verifying the certificate.
    Require,
    /// Accepts only the certificate with this SHA-256 fingerprint.
    Pin([u8; 32]),
    /// Verifies the certificate and host name against the CA certificates in this secret.
    Ca(Name),
}

/// Why a user or database name is invalid.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum AccountNameError {
    #[error("must be 1 to {MAX_NAME_LEN} bytes long, with no commas or control characters")]
    Name,
    #[error("must be 1 to {MAX_ATTRIBUTE_LIST_LEN} bytes long, with no control characters")]
    AttributeList,
    #[error(
        "a name with a backslash is a Windows account, and only SQL Server authentication is supported; create a \
         SQL login for the agent"
    )]
    WindowsAccount,
}

impl AccountName {
    /// Parses a user name by the rules of `protocol`.
    pub(super) fn parse_user(
        protocol: LoginProtocol,
        text: &str,
    ) -> Result<Self, AccountNameError> {
        // The server would take it for a SQL login, and no SQL login can have such a name.
        if protocol == LoginProtocol::Sqlserver && text.contains('\\') {
            return Err(AccountNameError::WindowsAccount);
        }

        if protocol.info().user_attributes.is_empty() {
            return text.parse();
        }
        let is_valid =
            (1..=MAX_ATTRIBUTE_LIST_LEN).contains(&text.len()) && !text.contains(char::is_control);
        if is_valid {
            Ok(Self(text.to_owned()))
        } else {
            Err(AccountNameError::AttributeList)
        }
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for AccountName {
    type Err = AccountNameError;

    fn from_str(text: &str) -> Result<Self, AccountNameError> {
        let is_valid = (1..=MAX_NAME_LEN).contains(&text.len())
            && !text.contains(|c: char| c == ',' || c.is_control());
        if is_valid {
            Ok(Self(text.to_owned()))
        } else {
            Err(AccountNameError::Name)
        }
    }
}

impl From<AccountName> for String {
    fn from(text: AccountName) -> Self {
        text.0
    }
}

/// Parses a SHA-256 fingerprint: 64 hexadecimal digits, with or without colons.
pub(crate) fn parse_sha256_hex(text: &str) -> Option<[u8; 32]> {
    hex::decode(text.replace(':', "")).ok()?.try_into().ok()
}
