//! PostgreSQL's protocol, version 3, as far as its login.
//!
//! ```text
//! caller                      front                          end                    server
//!   │ SSLRequest, startup ──▶ │                              │                         │
//!   │ ◀── which password? ─── │                              │                         │
//!   │ token ────────────────▶ │ ── startup, as the preface ─▶│ TLS, startup, SCRAM ──▶ │
//!   │ ◀─────────────────────────── AuthenticationOk and all that follows ───────────── │
//! ```
//! Callers that never say a password prove by SCRAM that they have the token (see [`Verifier`]). That takes a round trip more.
//!
//! A cancel is a connection of its own. It carries a key that the server gave to the caller, so it is passed on as it is, through
//! any member.

mod answer;
mod auth;
mod backend;
mod error;
mod frontend;
mod message;
mod scram;
mod startup;
#[cfg(test)]
mod tests;

pub use answer::{Answer, cancel_key};
pub use auth::{FrontError, ask_token, read_first};
pub(crate) use backend::PostgresBackend;
pub use backend::log_in;
pub(crate) use frontend::PostgresFrontend;
pub use scram::{Proof, SCRAM_USER, Verifier, ask_proof};
pub use startup::{First, Startup, StartupError};

/// Ends a session.
const TERMINATE: [u8; 5] = [b'X', 0, 0, 0, 4];
/// The name of this protocol in TLS, for clients that begin with TLS at once.
const ALPN: &str = "postgresql";
