//! Serves HTTP resources to callers that have already authenticated, with a caller tunnel or `CONNECT`.
//!
//! Such a caller may use TLS directly with the application. Its bytes are then forwarded without inspection,
//! and the site's secrets are not used.

use std::{sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    time::timeout,
};
use tracing::debug;
use warren_net::tls::TlsStream;
use warren_protocols::{frontend::TLS_HANDSHAKE, stream::ProxyStream};
use warren_tunnel::{Incoming, upgrade::Upgrading};

use super::{
    HttpFrontend, Known, Visit,
    door::{Door, Leaves},
};
use crate::{
    callers::passes::ResourceAccess,
    dispatch::{Call, Kind},
};

/// Timeout for the first bytes. Browsers open connections well before they use them.
const FIRST_WITHIN: Duration = Duration::from_secs(75);
const FIRST_MAX: usize = 4 << 10;

impl HttpFrontend {
    /// Serves a connection after an HTTP `CONNECT` request.
    pub(in crate::callers) async fn serve_connect(
        self: Arc<Self>,
        upgrading: Upgrading,
        access: ResourceAccess,
    ) {
        let Ok(upgraded) = upgrading.stream::<TlsStream>().await else { return };
        let mut stream = upgraded.stream;
        let Some(first) = first(&mut stream, upgraded.read_buf).await else { return };
        if !first.starts_with(&[TLS_HANDSHAKE]) {
            return self.visit(stream, first, access).await;
        }
        if let Some(call) = self.pass_unread(&access).await {
            call.join(ProxyStream::new(stream), first, access.pass.ended()).await;
        }
    }

    /// Serves a session on a caller tunnel.
    pub(in crate::callers) async fn serve_tunneled(
        self: Arc<Self>,
        incoming: Incoming,
        access: ResourceAccess,
    ) {
        let mut session = incoming.accept();
        let Some(first) = first(&mut session, Bytes::new()).await else { return };
        if !first.starts_with(&[TLS_HANDSHAKE]) {
            return self.visit(session, first, access).await;
        }
        if let Some(mut call) = self.pass_unread(&access).await {
            // If this fails, so does the relay that follows.
            let _ = call.agent().send_bytes(first).await;
            call.relay(session, access.pass.ended()).await;
        }
    }

    async fn visit(self: &Arc<Self>, stream: impl Leaves, first: Bytes, access: ResourceAccess) {
        let ResourceAccess { who, pass, from, wanted } = access;
        let door = Door::new(stream, first);
        Arc::new(Visit::new(self, wanted, from, false, Some(Known { who, pass }))).serve(door, None).await;
    }

    async fn pass_unread(&self, access: &ResourceAccess) -> Option<Call> {
        let call = self.services.dispatcher.call(access.wanted.clone(), access.calling(), Kind::Plain).await;
        if let Err(error) = &call {
            debug!(remote_addr = %access.from, detail = error.detail, "failed to open session for caller");
        }
        call.ok()
    }
}

/// Returns `buffered` if it is not empty, and otherwise reads. Returns `None` on a disconnect or timeout.
async fn first(stream: &mut (impl AsyncRead + Unpin), read: Bytes) -> Option<Bytes> {
    if !read.is_empty() {
        return Some(read);
    }
    let mut first = BytesMut::with_capacity(FIRST_MAX);
    let count = timeout(FIRST_WITHIN, stream.read_buf(&mut first)).await;
    matches!(count, Ok(Ok(1..))).then(|| first.freeze())
}
