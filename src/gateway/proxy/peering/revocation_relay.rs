//! Lets a gateway that has lost the store read new revocations and locks through a peer that has
//! not.

use std::time::Duration;

use futures_util::{StreamExt, stream::FuturesUnordered};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::timeout,
};
use warren_store::Store;
use warren_tunnel::{IncomingSession, OpenRequest, TunnelHandle};

use super::PeerGateways;

/// Name of the control session. The request is a row number, as 8 bytes in network order. The
/// response is [`RESPONSE_PREFIX`] and the rows from there, or empty if this gateway cannot read
/// the store either.
pub(crate) const REVOCATION_LIST: &str = "list-revocations";
const RESPONSE_PREFIX: &str = "ok\n";
const MAX_RESPONSE_BYTES: u64 = 16 << 20;
const TIMEOUT: Duration = Duration::from_secs(3);

impl PeerGateways {
    /// Returns the rows from the first peer that can read them.
    pub(crate) async fn fetch_revocations(&self, first_row: u64) -> Option<String> {
        let requests = self
            .reachable()
            .into_iter()
            .map(|peer| timeout(TIMEOUT, request(peer.tunnel, first_row)));
        let mut requests: FuturesUnordered<_> = requests.collect();
        while let Some(response) = requests.next().await {
            if let Ok(Some(rows)) = response {
                return Some(rows);
            }
        }
        None
    }
}

pub(crate) async fn serve(incoming: IncomingSession, store: Store) {
    let mut session = incoming.accept();
    let respond = async {
        let rows = store
            .revocations()
            .export_rows(session.read_u64().await.ok()?)
            .await
            .ok()?;
        session
            .send_bytes(format!("{RESPONSE_PREFIX}{rows}").into())
            .await
            .ok()
    };
    // After any failure, the peer asks again.
    let _ = timeout(TIMEOUT, respond).await;
    session.close_gracefully().await;
}

async fn request(tunnel: TunnelHandle, first_row: u64) -> Option<String> {
    let open = OpenRequest {
        name: REVOCATION_LIST.to_owned(),
        ..OpenRequest::control()
    };
    let mut session = tunnel.open(open).await.ok()?;
    session.write_u64(first_row).await.ok()?;
    session.finish();
    let mut response = String::new();
    AsyncReadExt::take(&mut session, MAX_RESPONSE_BYTES)
        .read_to_string(&mut response)
        .await
        .ok()?;
    response.strip_prefix(RESPONSE_PREFIX).map(str::to_owned)
}
