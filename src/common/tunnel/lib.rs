//! The tunnel between agent and gateway: one TLS connection that carries any number of sessions.
//!
//! The crate has two halves. The pure half has no socket, task or clock: [`frame`] (the messages),
//! [`websocket`] (their wrapping), [`session`] (one session's bytes, offsets and credit) and [`machine`] (the
//! protocol: frames and `now` go in, frames and events come out). The tokio half does the input and output.
//! [`dial`] and [`upgrade`] make a byte stream. [`connection`] runs a machine on that stream and gives out a
//! [`Handle`] and [`SessionStream`]s. [`splice`], [`relay`] and [`echo`] use the sessions.
//!
//! `README.md` lists the bytes of each frame, and the rules by which later versions add to them.
//!
//! Architecture invariant: no module of the pure half names tokio, and only [`frame`] and [`websocket`] parse
//! bytes.

pub mod budget;
pub mod connection;
pub mod dial;
pub mod echo;
pub mod frame;
pub mod machine;
pub mod metrics;
pub mod relay;
pub mod session;
pub mod splice;
pub mod upgrade;
pub mod websocket;

pub use budget::Budget;
pub use connection::{
    Bundles, Closed, Driver, Greeted, Handle, Incoming, Meter, OpenAnswer, OpenError, PeerDrain,
    SessionError, SessionInfo, SessionStream, Stats, Status, run,
};
pub use frame::{CloseReason, Hello, OpenRequest, OpenResult, ResetReason, SessionKind};
pub use machine::{Config, Liveness, Role};
