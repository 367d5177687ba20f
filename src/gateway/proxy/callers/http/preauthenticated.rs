//! Serves HTTP resources to callers that have already authenticated, with a caller tunnel or
//! `CONNECT`.
//!
//! Such a caller may use TLS directly with the application. Its bytes are then forwarded without
//! inspection, and the site's secrets are not used.

use std::{sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    time::{sleep, timeout},
};
use tracing::debug;
use warren_access::{Access, AccessRequest};
use warren_core::limits::retirement::delay_for_request;
use warren_net::tls::TlsStream;
use warren_protocols::{frontend::TLS_HANDSHAKE, stream::ProxyStream};
use warren_tunnel::{IncomingSession, RetirementHandle, accept_websocket::PendingUpgrade};

use super::{
    HttpConnection, HttpFrontend,
    disconnect_monitor::{DownstreamStream, GracefulClose},
};
use crate::dispatch::{CallerSession, SessionPurpose};

const FIRST_READ_LEN: usize = 4 << 10;

impl HttpFrontend {
    /// Serves a connection after an HTTP `CONNECT` request.
    pub(in crate::callers) async fn serve_connect(
        self: Arc<Self>,
        upgrading: PendingUpgrade,
        access: Access,
    ) {
        let Ok(upgraded) = upgrading.into_stream::<TlsStream>().await else {
            return;
        };
        let mut stream = upgraded.stream;
        let Some(first_bytes) =
            read_first_bytes(&mut stream, upgraded.read_buf, self.timeouts.idle).await
        else {
            return;
        };
        if !first_bytes.starts_with(&[TLS_HANDSHAKE]) {
            return self
                .serve_preauthenticated(stream, first_bytes, access, None)
                .await;
        }
        if let Some(upstream) = self.open_passthrough(&access).await {
            upstream.splice(ProxyStream::new(stream), first_bytes).await;
        }
    }

    /// Serves a session on a caller tunnel.
    pub(in crate::callers) async fn serve_tunneled(
        self: Arc<Self>,
        incoming: IncomingSession,
        access: Access,
    ) {
        let mut session = incoming.accept();
        let handle = session.retirement_handle();
        let drained = async {
            handle.draining().await;
            // A request may be on its way.
            sleep(delay_for_request(1.0)).await;
        };

        let first_bytes = tokio::select! {
            biased;
            first_bytes = read_first_bytes(&mut session, Bytes::new(), self.timeouts.idle) => first_bytes,
            () = drained => None,
        };
        let Some(first_bytes) = first_bytes else {
            return;
        };
        if !first_bytes.starts_with(&[TLS_HANDSHAKE]) {
            return self
                .serve_preauthenticated(session, first_bytes, access, Some(handle))
                .await;
        }
        if let Some(mut upstream) = self.open_passthrough(&access).await {
            // If this fails, so does the relay that follows.
            let _ = upstream.agent_stream().send_bytes(first_bytes).await;
            upstream.relay(session).await;
        }
    }

    async fn serve_preauthenticated(
        self: &Arc<Self>,
        stream: impl GracefulClose,
        first_bytes: Bytes,
        access: Access,
        handle: Option<RetirementHandle>,
    ) {
        let AccessRequest { key, from, .. } = access.request;
        let downstream = DownstreamStream::new(stream, first_bytes);
        let mut connection = HttpConnection::new(self, key, from, false, access.credential);
        connection.downstream = handle;
        Arc::new(connection).serve(downstream, None).await;
    }

    async fn open_passthrough(&self, access: &Access) -> Option<CallerSession> {
        let upstream = self
            .services
            .dispatcher
            .open_session(access.clone(), SessionPurpose::Plain)
            .await;
        if let Err(error) = &upstream {
            debug!(remote_addr = %access.request.from, detail = error.detail, "failed to open session for caller");
        }
        upstream.ok()
    }
}

/// Returns `buffered` if it is not empty, and otherwise reads. Returns `None` on a disconnect or
/// timeout.
async fn read_first_bytes(
    stream: &mut (impl AsyncRead + Unpin),
    buffered: Bytes,
    idle_timeout: Duration,
) -> Option<Bytes> {
    if !buffered.is_empty() {
        return Some(buffered);
    }
    let mut first_bytes = BytesMut::with_capacity(FIRST_READ_LEN);
    let count = timeout(idle_timeout, stream.read_buf(&mut first_bytes)).await;
    matches!(count, Ok(Ok(1..))).then(|| first_bytes.freeze())
}
