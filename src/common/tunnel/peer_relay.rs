//! The protocol by which an agent reaches another agent of its group through the gateway.
//!
//! ```text
//! source ◀── offer ─────── gateway                       Only a gateway can open sessions, so it keeps one
//!        ─── peer's ID ──▶         ─── stream ──▶ peer   unused offer open on each tunnel.
//!        ◀════════════ the agents' own mTLS ════▶
//! ```
//! The gateway rejects a request by resetting the offer. "Peer relay" in this crate's `README.md`
//! specifies the format.

use std::io;

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::{Hello, OpenRequest, SessionError, SessionKind, SessionStream};

/// The bit in [`Hello::features`] with which a gateway offers the relay and an agent accepts it.
pub const FEATURE: u64 = 1;
/// The start of the reset detail that tells the source that an admin must approve it.
pub const APPROVAL_REQUIRED: &str = "approval required";

/// Returns whether the sender of `hello` takes part in the relay.
pub const fn is_supported(hello: &Hello) -> bool {
    hello.features & FEATURE != 0
}

/// Gateway: a request for a session that the agent may later use to reach a peer.
pub fn offer() -> OpenRequest {
    stream(String::new())
}

/// Gateway: a request for a session that carries a connection from `source`.
pub fn stream(source: String) -> OpenRequest {
    OpenRequest {
        kind: SessionKind::Relay,
        ..OpenRequest::resource(source)
    }
}

/// Agent: returns whether a relay session is an [`offer`] rather than a [`stream`].
pub fn is_offer(request: &OpenRequest) -> bool {
    request.name.is_empty()
}

/// Agent: asks for `offer` to be connected to the agent with this numeric ID. Data may follow
/// immediately.
///
/// # Errors
///
/// Fails if the session has ended.
pub async fn request_peer(offer: &mut SessionStream, peer: u64) -> io::Result<()> {
    offer.write_u64(peer).await
}

/// Gateway: waits until the agent uses `offer`, and returns the numeric ID of the peer that it
/// names.
///
/// # Errors
///
/// Fails if the session ends first.
pub async fn read_requested_peer(offer: &mut SessionStream) -> io::Result<u64> {
    offer.read_u64().await
}

/// Agent: returns whether a stream failed because this agent needs an admin's approval.
pub fn is_approval_required(error: &io::Error) -> bool {
    SessionError::from_io_error(error)
        .is_some_and(|reset| reset.detail.starts_with(APPROVAL_REQUIRED))
}
