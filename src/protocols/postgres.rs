//! The login phase of the PostgreSQL protocol, version 3 (PostgreSQL manual, "Frontend/Backend Protocol").
//!
//! ```text
//! client                     frontend                        backend                  server
//!   │ SSLRequest, startup ──▶ │                              │                         │
//!   │ ◀── password request ── │                              │                         │
//!   │ token ────────────────▶ │ ── startup, as the preface ─▶│ TLS, startup, SCRAM ──▶ │
//!   │ ◀─────────────────────────── AuthenticationOk and all that follows ───────────── │
//! ```
//!
//! A client can also prove that it has the token with SCRAM (see [`Verifier`]), which takes one more round trip.
//!
//! A `CancelRequest` arrives on a new connection. It carries a key that the server issued, so any agent can
//! forward it unchanged.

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

/// The `Terminate` message, which ends a session.
const TERMINATE: [u8; 5] = [b'X', 0, 0, 0, 4];
/// The ALPN protocol ID, which clients that use direct TLS require.
const ALPN: &str = "postgresql";
