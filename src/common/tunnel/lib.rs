//! The tunnel between agent and gateway: one TLS connection that multiplexes many sessions.
//!
//! The sans-I/O half of the crate has no sockets, tasks or clock: [`frame`] (the codec),
//! [`websocket`] (WebSocket framing), [`session`] (one session's buffers and flow control),
//! [`compression`] (of a session's data) and [`machine`] (the protocol state machine).
//!
//! The tokio half does the I/O. [`dial`] and [`accept_websocket`] establish a byte stream.
//! [`connection`] runs the state machine on it, and provides a [`TunnelHandle`] and
//! [`SessionStream`]s. [`splice`], [`relay`], [`echo`] and [`peer_relay`] are built on sessions.
//! [`dial::websocket_transport`] carries a TLS connection through a load balancer that terminates
//! TLS.
//!
//! `README.md` specifies the wire format and its versioning rules.
//!
//! Architecture invariant: the sans-I/O modules do not use tokio, and only [`frame`],
//! [`websocket`] and [`compression`] parse bytes.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod accept_websocket;
pub mod compression;
pub mod connection;
pub mod dial;
pub mod echo;
pub mod frame;
pub mod link_test;
pub mod machine;
pub mod memory_budget;
pub mod metrics;
pub mod peer_relay;
pub mod relay;
pub mod replica;
pub mod session;
pub mod shaper;
pub mod splice;
pub mod websocket;

pub use connection::{
    Bundles, DelayedOpenError, Driver, FirstRead, IncomingSession, NegotiatedTunnel, OpenError,
    PeerDrain, PendingOpen, ProcessDrain, RetirementHandle, RetirementRequest, RetirementSignals,
    SessionError, SessionMeter, SessionResetter, SessionStream, TunnelClosed, TunnelHandle,
    TunnelStats, TunnelStatus, run,
};
pub use frame::{
    CloseReason, Hello, OpenRequest, OpenResult, RELAYED_OPEN_TIMEOUT, ResetReason, SessionKind,
};
pub use machine::{Config, Liveness, MAX_BULK_CONNECTIONS, TunnelRole};
pub use memory_budget::Budget;
