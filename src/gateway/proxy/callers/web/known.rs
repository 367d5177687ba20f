//! Callers of applications that have shown their token before: by `warren connect`, or to the gateway as a proxy.
//!
//! Such a caller may speak TLS with the application itself, as it would without Warren. Its bytes then pass unread, and the
//! site's secrets are not used.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    time::timeout,
};
use tracing::debug;
use warren_net::tls::TlsStream;
use warren_tunnel::{Incoming, upgrade::Upgrading};

use super::{
    Known, Visit,
    door::{Door, Leaves},
};
use crate::{
    callers::{Shared, logins::TLS_RECORD},
    dispatch::{Call, Calling, Kind},
    sessions::Wanted,
};

/// A connection may be opened some time before it is used.
const FIRST_WITHIN: Duration = Duration::from_secs(75);
const FIRST_MAX: usize = 4 << 10;

impl Shared {
    /// Serves a caller that uses the gateway as a proxy.
    pub(in crate::callers) async fn connect_web(
        self: &Arc<Self>,
        upgrading: Upgrading,
        known: Known,
        from: SocketAddr,
        wanted: Wanted,
    ) {
        let Ok(upgraded) = upgrading.stream::<TlsStream>().await else { return };
        let mut stream = upgraded.stream;
        let Some(first) = first(&mut stream, upgraded.read_buf).await else { return };
        if !first.starts_with(&[TLS_RECORD]) {
            return self.visit(stream, first, known, (from, wanted)).await;
        }
        let pass = known.1.clone();
        if let Some(call) = self.pass_unread(known, from, wanted).await {
            call.join(stream, first, pass.ended()).await;
        }
    }

    /// Serves a caller with a tunnel of its own.
    pub(in crate::callers) async fn serve_known_web(
        self: &Arc<Self>,
        incoming: Incoming,
        known: Known,
        from: SocketAddr,
        wanted: Wanted,
    ) {
        let mut session = incoming.accept();
        let Some(first) = first(&mut session, Bytes::new()).await else { return };
        if !first.starts_with(&[TLS_RECORD]) {
            return self.visit(session, first, known, (from, wanted)).await;
        }
        let pass = known.1.clone();
        if let Some(mut call) = self.pass_unread(known, from, wanted).await {
            // If this fails, so does what follows.
            let _ = call.agent().send_bytes(first).await;
            call.relay(session, pass.ended()).await;
        }
    }

    async fn visit(
        self: &Arc<Self>,
        stream: impl Leaves,
        first: Bytes,
        known: Known,
        (from, wanted): (SocketAddr, Wanted),
    ) {
        let door = Door::new(stream, first);
        Arc::new(Visit::new(self, wanted, from, false, Some(known))).serve(door, None).await;
    }

    async fn pass_unread(&self, (who, _): Known, from: SocketAddr, wanted: Wanted) -> Option<Call> {
        let called = self.dispatcher.call(wanted, Calling { from, name: who.name }, Kind::Plain).await;
        called.inspect_err(|failed| debug!(remote_addr = %from, detail = failed.detail, "failed to open session for caller")).ok()
    }
}

/// What the caller says first. `None` if it leaves, or says nothing for long.
async fn first(stream: &mut (impl AsyncRead + Unpin), read: Bytes) -> Option<Bytes> {
    if !read.is_empty() {
        return Some(read);
    }
    let mut first = BytesMut::with_capacity(FIRST_MAX);
    let count = timeout(FIRST_WITHIN, stream.read_buf(&mut first)).await;
    matches!(count, Ok(Ok(1..))).then(|| first.freeze())
}
