//! Calls the `GatewayPeer` service of a peer gateway, or of a predecessor.

use std::time::Duration;

use futures_util::future::join_all;
use hyper_util::rt::TokioIo;
use tokio::time::timeout;
use tonic::{
    Response, Status,
    transport::{Channel, Endpoint},
};
use tracing::debug;
use warren_api::v1::{self, gateway_peer_client::GatewayPeerClient};
use warren_store::CommittedRows;
use warren_tunnel::TunnelHandle;

use super::{PeerGateway, control_service::ControlService};
use crate::registry::retirement::StrandedResources;

/// Timeout for a call that a peer answers from its memory or with one read of the store.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns a channel that opens a control session on `tunnel` for its first call, and keeps it for
/// later ones. That session delays neither a drain nor the closing of an idle tunnel.
pub(super) fn lazy_channel(tunnel: TunnelHandle) -> Channel {
    let connector = tower::service_fn(move |_| {
        let tunnel = tunnel.clone();
        let request = ControlService::GatewayPeer.open_request();
        async move { tunnel.open(request).await.map(TokioIo::new) }
    });
    Endpoint::from_static("http://gateway.warren.internal").connect_with_connector_lazy(connector)
}

impl PeerGateway {
    /// Returns a client for the peer. Its calls have no timeout.
    pub fn client(&self) -> GatewayPeerClient<Channel> {
        GatewayPeerClient::new(self.channel.clone())
    }

    /// Returns whether the peer has applied `rows`, or else has read every change so far.
    pub(super) async fn refresh_view(&self, rows: Option<&CommittedRows>) -> bool {
        let committed_rows = rows.map(CommittedRows::encode).unwrap_or_default().into();
        let mut client = self.client();
        let call = client.refresh_view(v1::RefreshViewRequest { committed_rows });
        self.await_response(call).await.is_some()
    }

    pub(super) async fn report_store_current(&self) {
        let mut client = self.client();
        let call = client.report_store_current(v1::ReportStoreCurrentRequest {});
        self.await_response(call).await;
    }

    pub(super) async fn report_drains(&self, stranded: StrandedResources) {
        let mut request = v1::ReportDrainsRequest::default();
        for (agent, resources) in stranded {
            request.agents.push(v1::DrainingAgent {
                agent_id: agent.to_string(),
                stranded_resources: resources.iter().map(ToString::to_string).collect(),
            });
        }

        let mut client = self.client();
        self.await_response(client.report_drains(request)).await;
    }

    async fn get_readiness(&self) -> Option<v1::GetReadinessResponse> {
        let mut client = self.client();
        let call = client.get_readiness(v1::GetReadinessRequest {});
        self.await_response(call).await
    }

    /// Returns `None` if the call fails or times out.
    async fn await_response<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Option<T> {
        let result = timeout(CALL_TIMEOUT, call).await;
        match result.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response in time"))) {
            Ok(response) => Some(response.into_inner()),
            Err(error) => {
                debug!(gateway = %self.gateway, %error, "call to a peer gateway failed");
                None
            }
        }
    }
}

/// Returns whether the readiness of any of `peers` satisfies `is_ready`. One that does not respond
/// is not ready.
pub(super) async fn is_any_ready(
    peers: &[PeerGateway],
    is_ready: fn(v1::GetReadinessResponse) -> bool,
) -> bool {
    let responses = join_all(peers.iter().map(PeerGateway::get_readiness)).await;
    responses.into_iter().flatten().any(is_ready)
}
