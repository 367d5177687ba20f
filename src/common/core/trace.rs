//! Distributed tracing of sessions, from the gateway's listener to the target.
//!
//! Only the trace ID is propagated. Each process derives the sampling decision and the parent
//! span's ID from data that it already has:
//! ```text
//! caller ─▶ gateway          session    id: low half of the trace
//!             ├─ attempt                id: trace, gateway, number of the session in its tunnels
//!             │    └─ agent  session    id: from the attempt's; the agent knows gateway and number, too
//!             │         └─ dial         id: from the session's
//!             └─ pass_on                as an attempt
//!                  └─ other gateway     as an agent, with attempts of its own
//! ```

mod id;
mod span;

pub use id::{SpanId, TraceId, TraceIdError};
pub use span::{AttributeValue, Span, SpanSide, SpanSink, Tracer};
