//! The transport between the agents of a group: gRPC over mTLS, restricted to that group's certificates.

mod dial_backoff;
mod dialer;
mod listener;

pub(crate) use dialer::TlsPeerDialer;
pub(crate) use listener::PeerListener;

/// The ALPN protocols of peer connections. gRPC requires HTTP/2.
const ALPN: &[&str] = &["h2"];

#[cfg(test)]
mod tests;
