//! The login phase of SQL Server's protocol, TDS 7.1 to 8.0 (MS-TDS).
//!
//! ```text
//! client                       frontend                           backend                   server
//!   │ PRELOGIN ───────────────▶ │                                 │                          │
//!   │ TLS, LOGIN7 with token ─▶ │ ── both, without the token ───▶ │ PRELOGIN, TLS, LOGIN7 ─▶ │
//!   │ ◀────────────────────────────── login response, and all that follows ───────────────── │
//! ```
//!
//! Up to TDS 7.4, the TLS handshake is wrapped in TDS packets. TDS 8.0 starts with TLS. The
//! frontend and the backend support both, independently of each other.
//!
//! `LOGIN7` only obfuscates the password, so secret policies treat it as cleartext.

mod backend;
mod client_exchange;
mod error;
mod frontend;
mod login;
mod login_response;
mod packet;
mod prelogin;
mod record_per_packet;
#[cfg(test)]
mod tests;

pub(crate) use backend::SqlServerBackend;
pub use backend::{AttemptOutcome, LoginRequest, TlsMode, log_in};
pub use client_exchange::{ClientLoginError, ClientTransport, accept_prelogin, read_login};
pub(crate) use frontend::SqlServerFrontend;
pub use login::Login7;
pub use login_response::Redirect;
pub use prelogin::Prelogin;
pub use record_per_packet::RecordPerPacket;

/// The ALPN protocol ID of TDS 8.0.
const ALPN: &str = "tds/8.0";
