//! The transport between the agents of a group: gRPC over mTLS, restricted to that group's
//! certificates.
//!
//! A connection goes directly to the peer's port if possible, and otherwise through a gateway's
//! relay.

mod dial_backoff;
mod dialer;
mod inbound;
mod link;
mod listener;
mod path_selector;
mod paths;
mod relay_endpoint;
mod site_key_binding;
mod stream;

pub(crate) use dialer::TlsPeerDialer;
pub(crate) use inbound::InboundConnections;
pub(crate) use listener::PeerListener;
pub(crate) use paths::PeerPaths;
pub(crate) use relay_endpoint::{RelayEndpoint, RelayedStream};

/// The ALPN protocols of peer connections. gRPC requires HTTP/2.
const ALPN: &[&str] = &["h2"];

#[cfg(test)]
mod tests;
