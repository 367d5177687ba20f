//! The login phase of SQL Server's protocol, TDS 7.1 to 8.0 (MS-TDS).
//!
//! ```text
//! client                       frontend                           backend                   server
//!   │ PRELOGIN ───────────────▶ │                                 │                          │
//!   │ TLS, LOGIN7 with token ─▶ │ ── both, without the token ───▶ │ PRELOGIN, TLS, LOGIN7 ─▶ │
//!   │ ◀────────────────────────────── login response, and all that follows ───────────────── │
//! ```
//!
//! Up to TDS 7.4, the TLS handshake is wrapped in TDS packets. TDS 8.0 starts with TLS. The frontend and the
//! backend support both, independently of each other.
//!
//! `LOGIN7` only obfuscates the password, so secret policies treat it as cleartext.

mod answer;
mod backend;
mod error;
mod frontend;
mod handshake;
mod login;
mod packet;
mod prelogin;
mod records;
#[cfg(test)]
mod tests;

pub use answer::Elsewhere;
pub(crate) use backend::SqlServerBackend;
pub use backend::{Reached, Way, Wish, log_in};
pub(crate) use frontend::SqlServerFrontend;
pub use handshake::{FrontError, Stand, greet, read_login};
pub use login::Login;
pub use prelogin::Prelogin;
pub use records::InRecords;

/// The ALPN protocol ID of TDS 8.0.
const ALPN: &str = "tds/8.0";
