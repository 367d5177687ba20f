//! The site's account at a target, and why a login there fails.

use std::{fmt, io};

use bytes::Bytes;
use thiserror::Error;

use crate::target::TargetTlsError;

/// As whom the site logs in.
#[derive(Clone, Copy)]
pub struct Account<'a> {
    pub user: &'a str,
    pub password: &'a [u8],
    /// Where a caller names no database.
    pub database: Option<&'a str>,
    /// The caller's name, for the server's list of connections. Empty for none.
    pub caller: &'a str,
}

impl fmt::Debug for Account<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Account").field("user", &self.user).finish_non_exhaustive()
    }
}

/// What a server must prove, and what it may have.
#[derive(Debug, Clone, Copy)]
pub struct Rules {
    /// The login has to prove that the TLS connection ends at a server that knows the password.
    pub needs_proof: bool,
    /// It may have the password in clear text.
    pub may_have_password: bool,
}

/// Why a login failed.
#[derive(Debug, Error)]
pub enum LoginError {
    #[error("the server does not support TLS, but this resource requires it")]
    NoTls,
    #[error(transparent)]
    Tls(#[from] TargetTlsError),
    #[error("{0}")]
    Server(ServerError),
    #[error(
        "the server requested a cleartext password; to allow this, add the server to \
         `allow_cleartext_passwords` in the agent's config file"
    )]
    ClearPassword,
    #[error(
        "the server requested a cleartext password over an unencrypted connection; enable TLS on both the \
         server and the resource"
    )]
    OpenPassword,
    #[error(
        "cannot verify the server's identity without channel binding (SCRAM-SHA-256-PLUS); set a CA \
         certificate or a certificate pin in the resource's TLS settings"
    )]
    Unbound,
    #[error(
        "the server requested an unsupported authentication method ({0}); configure password \
         authentication for the database user"
    )]
    Unknown(String),
    #[error("failed to verify the server's SCRAM signature: {0}")]
    Unproven(io::Error),
    #[error("unexpected response from the server; check the resource's type and target port")]
    Protocol,
    /// What an application, or the server that vouches for callers there, says.
    #[error("{0}")]
    Refused(String),
    #[error("connection lost during login")]
    Io(#[from] io::Error),
}

/// An error that the server sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerError {
    pub fault: Fault,
    /// As the protocol has it, such as an SQLSTATE.
    pub code: String,
    pub message: String,
    /// As it came, for the caller to read.
    pub raw: Bytes,
}

/// Whose fault an error is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The password is wrong.
    Password,
    /// The server does not let this user in, by its own rules.
    Account,
    /// Such as a database that is not there, or a server that is full.
    Other,
}

impl fmt::Display for ServerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.message, self.code)
    }
}
