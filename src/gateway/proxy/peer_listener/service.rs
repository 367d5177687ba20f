//! The server of `proto/gateway_peer.proto`.

use std::{error::Error, sync::Arc};

use hyper::server::conn::http2;
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    service::TowerToHyperService,
};
use tonic::{Request, Response, Status};
use tracing::debug;
use warren_api::v1::{
    self,
    gateway_peer_server::{GatewayPeer, GatewayPeerServer},
};
use warren_fleet::peer_responder::PeerResponder;
use warren_tunnel::SessionStream;

use crate::dispatch::{Dispatcher, cancel_keys::find_own_cancel_target};

/// Limit on concurrent calls, and on those that the peer has abandoned before they were read. A
/// gateway that was paused finds many of those, and beyond the limit, all calls fail.
const MAX_CALLS: u32 = 1_024;
/// The largest request holds one cancel key.
const MAX_REQUEST_BYTES: usize = 4_096;

/// Serves the calls of one peer gateway.
pub(super) struct GatewayPeerService {
    pub(super) responder: PeerResponder,
    pub(super) dispatcher: Arc<Dispatcher>,
}

impl GatewayPeerService {
    /// Serves a control session until it ends, normally with its tunnel.
    pub(super) async fn serve(self, session: SessionStream) {
        let server = GatewayPeerServer::new(self).max_decoding_message_size(MAX_REQUEST_BYTES);
        let connection = http2::Builder::new(TokioExecutor::new())
            .max_concurrent_streams(MAX_CALLS)
            .max_pending_accept_reset_streams(MAX_CALLS as usize)
            .serve_connection(TokioIo::new(session), TowerToHyperService::new(server));
        if let Err(error) = connection.await {
            debug!(
                error = &error as &dyn Error,
                "control session of a peer gateway closed"
            );
        }
    }
}

impl GatewayPeer for GatewayPeerService {
    async fn refresh_view(
        &self,
        request: Request<v1::RefreshViewRequest>,
    ) -> Result<Response<v1::RefreshViewResponse>, Status> {
        // The read outlasts the peer's timeout, because only one that times out here lets the next
        // calls fail at once.
        let responder = self.responder.clone();
        let refresh =
            tokio::spawn(async move { responder.refresh_view(request.into_inner()).await });
        if refresh.await.unwrap_or(false) {
            Ok(Response::new(v1::RefreshViewResponse {}))
        } else {
            Err(Status::unavailable("the gateway's store is unavailable"))
        }
    }

    async fn get_readiness(
        &self,
        _: Request<v1::GetReadinessRequest>,
    ) -> Result<Response<v1::GetReadinessResponse>, Status> {
        Ok(Response::new(self.responder.readiness()))
    }

    async fn report_store_current(
        &self,
        _: Request<v1::ReportStoreCurrentRequest>,
    ) -> Result<Response<v1::ReportStoreCurrentResponse>, Status> {
        self.responder.record_peer_with_store();
        Ok(Response::new(v1::ReportStoreCurrentResponse {}))
    }

    async fn report_drains(
        &self,
        request: Request<v1::ReportDrainsRequest>,
    ) -> Result<Response<v1::ReportDrainsResponse>, Status> {
        self.responder.record_drains(request.into_inner());
        Ok(Response::new(v1::ReportDrainsResponse {}))
    }

    async fn find_cancel_target(
        &self,
        request: Request<v1::FindCancelTargetRequest>,
    ) -> Result<Response<v1::FindCancelTargetResponse>, Status> {
        let key = request.into_inner().key;
        match find_own_cancel_target(&self.dispatcher, &key).await {
            Some(target) => Ok(Response::new(target.into())),
            None => Err(Status::not_found("no open session has this cancel key")),
        }
    }
}
