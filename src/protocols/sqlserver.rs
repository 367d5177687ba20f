//! SQL Server's protocol (TDS 7.1 to 8.0) as far as its login.
//!
//! ```text
//! caller                        front                             end                     server
//!   │ prelogin ───────────────▶ │                                 │                         │
//!   │ TLS, login with token ──▶ │ ── prelogin, login, no token ─▶ │ prelogin, TLS, login ─▶ │
//!   │ ◀────────────────────────────── answer to the login, and all that follows ─────────── │
//! ```
//! Up to version 7.4 the TLS handshake travels inside of packets, and its records go bare from then on. Version 8.0 begins with TLS.
//! Either end speaks both, whatever the other one does.
//!
//! A login has the password in clear text, only with its bits in another order. So it goes into TLS, and to servers that the site
//! has named for that.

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

/// The name of this protocol in TLS, for clients that begin with TLS at once.
const ALPN: &str = "tds/8.0";
