//! The login phase of the PostgreSQL protocol, version 3 (PostgreSQL manual, "Frontend/Backend
//! Protocol").
//!
//! ```text
//! client                     frontend                        backend                  server
//!   │ SSLRequest, startup ──▶ │                              │                         │
//!   │ ◀── password request ── │                              │                         │
//!   │ token ────────────────▶ │ ── startup, as the preface ─▶│ TLS, startup, SCRAM ──▶ │
//!   │ ◀─────────────────────────── AuthenticationOk and all that follows ───────────── │
//! ```
//!
//! A client can also prove that it has the token with SCRAM (see [`ScramVerifier`]), which takes
//! one more round trip.
//!
//! A `CancelRequest` arrives on a new connection. It carries a key that the server issued, so any
//! agent can forward it unchanged.

mod activity;
mod backend;
mod client_exchange;
mod error;
mod frontend;
mod keepalives;
mod message;
mod replication;
mod scram_client;
mod scram_server;
mod startup;
mod startup_response;
#[cfg(test)]
mod tests;
mod writable;

pub use activity::PostgresTracker;
pub(crate) use backend::PostgresBackend;
pub use backend::log_in;
pub use client_exchange::{ClientLoginError, read_first_packet, request_password};
pub(crate) use frontend::PostgresFrontend;
pub use replication::ReplicationTracker;
pub use scram_server::{SCRAM_USER_PREFIX, ScramProof, ScramVerifier, request_scram_proof};
pub use startup::{FirstPacket, Startup, StartupError};
pub use startup_response::{find_cancel_key, has_startup_ended};

/// The `Terminate` message, which ends a session.
const TERMINATE: [u8; 5] = [b'X', 0, 0, 0, 4];
/// The ALPN protocol ID, which clients that use direct TLS require.
const ALPN: &str = "postgresql";
