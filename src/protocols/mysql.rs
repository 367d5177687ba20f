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
//! The server speaks first, but an unauthenticated client must not cause a connection to it. The gateway therefore
//! sends a copy of an earlier greeting, with an alias in place of the connection ID. [`KillScanner`] finds the
//! alias when the client cancels a query.

mod backend;
mod error;
mod exchange;
mod frontend;
mod greeting;
mod kill;
mod kill_rewriter;
mod ok_cache;
mod packet;
mod proof;
mod response;
#[cfg(test)]
mod tests;

pub(crate) use backend::MysqlBackend;
pub use backend::{greeted, log_in};
pub use error::parse_greeting_error;
pub use exchange::Front;
pub(crate) use frontend::MysqlFrontend;
pub use greeting::{Greeting, nonce};
pub use kill::{Kill, KillScanner};
pub use packet::{read, split, write};
pub use response::Response;

/// The session preface that makes an agent connect to the server and forward its greeting.
pub const GREET: &[u8] = b"greet";
/// Maximum payload size during a login, in bytes. Connection attributes can take up to 64 KiB.
pub const PACKET_MAX: usize = 70_000;

const SHA2: &str = "caching_sha2_password";
const NATIVE: &str = "mysql_native_password";
const ED25519: &str = "client_ed25519";
const CLEAR: &str = "mysql_clear_password";

/// Capability flags, named as in the protocol without the `CLIENT_` prefix.
mod flag {
    pub(super) const LONG_PASSWORD: u32 = 1;
    pub(super) const WITH_DATABASE: u32 = 1 << 3;
    pub(super) const COMPRESS: u32 = 1 << 5;
    pub(super) const PROTOCOL_41: u32 = 1 << 9;
    pub(super) const TLS: u32 = 1 << 11;
    pub(super) const TRANSACTIONS: u32 = 1 << 13;
    /// The authentication response is prefixed with its length.
    pub(super) const SECURE: u32 = 1 << 15;
    pub(super) const PLUGINS: u32 = 1 << 19;
    pub(super) const ATTRIBUTES: u32 = 1 << 20;
    pub(super) const ZSTD: u32 = 1 << 26;
    /// Flags that have no effect after the login. The top two bits are client-side options.
    pub(super) const LOGIN_ONLY: u32 = LONG_PASSWORD | TLS | (0b11 << 30);
}
