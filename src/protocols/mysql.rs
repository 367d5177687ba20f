//! The connection phase of the MySQL client/server protocol, which MariaDB also uses.
//!
//! ```text
//! client                     frontend                        backend                  server
//!   │ ◀────── cached greeting │                              │                         │
//!   │ TLS, response, token ─▶ │ ── opens a session ────────▶ │ ── connects ──────────▶ │
//!   │                         │ ◀─────────────────────────── │ ◀──────────── greeting │
//!   │                         │ ── response, no token ─────▶ │ TLS, response, proof ─▶ │
//!   │ ◀──────────────────────────── OK and all that follows ────────────────────────── │
//! ```
//!
//! The server speaks first, but an unauthenticated client must not cause a connection to it. The
//! gateway therefore sends a copy of an earlier greeting, with an alias in place of the connection
//! ID. [`KillScanner`] finds the alias when the client cancels a query.

mod activity;
mod auth;
mod backend;
mod change_user_filter;
mod client_exchange;
mod error;
mod frontend;
mod greeting;
mod handshake_response;
mod kill_rewriter;
mod kill_scanner;
mod packet;
#[cfg(test)]
mod tests;
mod writable;

pub use activity::MysqlTracker;
pub(crate) use backend::MysqlBackend;
pub use backend::{log_in, read_greeting};
pub use client_exchange::ClientExchange;
pub use error::parse_greeting_error;
pub(crate) use frontend::MysqlFrontend;
pub use greeting::{Greeting, nonce};
pub use handshake_response::HandshakeResponse;
pub use kill_scanner::{KillCommand, KillScanner};
pub use packet::{encode, read, take_first_payload};

/// The session preface that makes an agent connect to the server and forward its greeting.
pub const CONNECT_PREFACE: &[u8] = b"greet";
/// Maximum payload size during a login, in bytes. Connection attributes can take up to 64 KiB.
pub const MAX_PAYLOAD_LEN: usize = 70_000;

const CACHING_SHA2_PLUGIN: &str = "caching_sha2_password";
const NATIVE_PASSWORD_PLUGIN: &str = "mysql_native_password";
const ED25519_PLUGIN: &str = "client_ed25519";
const CLEAR_PASSWORD_PLUGIN: &str = "mysql_clear_password";

/// Capability flags, named as in the protocol without the `CLIENT_` prefix.
mod capability {
    pub(super) const LONG_PASSWORD: u32 = 1;
    pub(super) const CONNECT_WITH_DB: u32 = 1 << 3;
    pub(super) const COMPRESS: u32 = 1 << 5;
    pub(super) const PROTOCOL_41: u32 = 1 << 9;
    pub(super) const SSL: u32 = 1 << 11;
    pub(super) const TRANSACTIONS: u32 = 1 << 13;
    /// The authentication response is prefixed with its length.
    pub(super) const SECURE_CONNECTION: u32 = 1 << 15;
    pub(super) const PLUGIN_AUTH: u32 = 1 << 19;
    pub(super) const CONNECT_ATTRS: u32 = 1 << 20;
    pub(super) const DEPRECATE_EOF: u32 = 1 << 24;
    pub(super) const OPTIONAL_RESULTSET_METADATA: u32 = 1 << 25;
    pub(super) const ZSTD_COMPRESSION_ALGORITHM: u32 = 1 << 26;
    pub(super) const ANY_COMPRESSION: u32 = COMPRESS | ZSTD_COMPRESSION_ALGORITHM;
    /// Flags that have no effect after the login. The top two bits are client-side options.
    pub(super) const LOGIN_ONLY: u32 = LONG_PASSWORD | SSL | (0b11 << 30);
}
