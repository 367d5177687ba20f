//! The protocol of MySQL and MariaDB as far as its login.
//!
//! ```text
//! caller                      front                          end                    server
//!   │ ◀────── cached greeting │                              │                         │
//!   │ TLS, response, token ─▶ │ ── opens a session ────────▶ │ ── connects ──────────▶ │
//!   │                         │ ◀─────────────────────────── │ ◀──────────── greeting │
//!   │                         │ ── response, no token ─────▶ │ TLS, response, proof ─▶ │
//!   │ ◀──────────────────────────── OK and all that follows ────────────────────────── │
//! ```
//! The server speaks first, but an unauthenticated client must not cause a connection to it. The gateway therefore sends a
//! copy of an earlier greeting, with an alias in place of the connection ID. [`KillScanner`] finds the alias when the
//! client cancels a query.

mod end;
mod front;
mod greeting;
mod kill;
mod packet;
mod proof;
mod response;
#[cfg(test)]
mod tests;

pub use end::{greeted, leave, log_in};
pub use front::{Front, error, no_greeting, refuse_at_once};
pub use greeting::{Greeting, nonce};
pub use kill::{Kill, KillScanner};
pub use packet::{read, split, write};
pub use response::Response;

/// Asks an agent for the greeting of a server.
pub const GREET: &[u8] = b"greet";
/// Asks an agent for the latest greeting that it has seen, without a connection to the server. The answer is one packet,
/// which is empty if the agent has none.
pub const CACHED_GREETING: &[u8] = b"cached-greeting";
/// The longest packet of a login, bytes: programs may tell much of themselves.
pub const PACKET_MAX: usize = 70_000;

const SHA2: &str = "caching_sha2_password";
const NATIVE: &str = "mysql_native_password";
const ED25519: &str = "client_ed25519";
const CLEAR: &str = "mysql_clear_password";

/// What client and server agree on, as bits.
mod flag {
    pub(super) const LONG_PASSWORD: u32 = 1;
    pub(super) const WITH_DATABASE: u32 = 1 << 3;
    pub(super) const COMPRESS: u32 = 1 << 5;
    pub(super) const PROTOCOL_41: u32 = 1 << 9;
    pub(super) const TLS: u32 = 1 << 11;
    pub(super) const TRANSACTIONS: u32 = 1 << 13;
    /// The proof has its length before it.
    pub(super) const SECURE: u32 = 1 << 15;
    pub(super) const PLUGINS: u32 = 1 << 19;
    pub(super) const ATTRIBUTES: u32 = 1 << 20;
    pub(super) const ZSTD: u32 = 1 << 26;
    /// Flags that have no effect after the login. The top two bits are client-side options.
    pub(super) const LOGIN_ONLY: u32 = LONG_PASSWORD | TLS | (0b11 << 30);
}
