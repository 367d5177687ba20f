//! LDAP version 3 (RFC 4511) with simple binds (RFC 4513, section 5.1).
//!
//! ```text
//! client ── bind(token) ──▶ frontend ══ bind(no credentials) ══▶ backend ── bind(site's account) ──▶ directory
//! ```
//!
//! Until a client has bound with a valid token, the gateway answers its requests itself.
//! Afterwards, messages are copied without being decoded, except for the two types that
//! [`stream_filter`] intercepts: further binds and search references.

mod backend;
mod codec;
mod frontend;
mod stream_filter;
#[cfg(test)]
mod tests;

pub(crate) use backend::LdapBackend;
pub use backend::simple_bind;
pub use codec::CodecError;
pub(crate) use frontend::LdapFrontend;
pub use frontend::{ClientTransport, UnboundOutcome, serve_unbound};
pub use stream_filter::{DirectoryFilter, RebindFilter};
