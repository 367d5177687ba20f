//! Routes each tunnel request to its handler, or to the peer gateway that the client asks for.

use std::error::Error;

use axum::{
    body::Body,
    http::{Request, Response, StatusCode},
};
use hyper::body::Incoming;
use warren_identity::IdentityError;
use warren_net::sampled;
use warren_tunnel::replica::TunnelRoute;

use super::{MainListener, MainPortClient};
use crate::{
    callers::{CallerRequestKind, Callers},
    client_info::ClientInfo,
    error_response::text_response,
    metrics::count_forwarded_tunnel,
    peering::forwarded_tunnel::forwarded_client,
};

impl MainListener {
    /// Answers a request for a tunnel. `info` describes the sender of this request on `client`'s connection.
    pub(super) async fn route_tunnel(
        &self,
        request: &mut Request<Incoming>,
        client: &MainPortClient,
        mut info: ClientInfo,
    ) -> Response<Body> {
        if let Some(gateway) = &client.gateway {
            match forwarded_client(request.headers(), &info) {
                Some(forwarded) if self.peer_listener.is_authorized(gateway).await => info = forwarded,
                Some(_) => return text_response(StatusCode::FORBIDDEN, "unknown_gateway", "unknown gateway"),
                None => {
                    return self.peer_listener.handle_upgrade(request, gateway, self.router.clone()).await;
                }
            }
        } else if let Some(response) = self.apply_selector(request, client, &info).await {
            return response;
        }
        if Callers::has_authorization_header(request.headers()) {
            return self.callers.handle_request(request, &info, CallerRequestKind::Tunnel).await;
        }
        request.extensions_mut().insert(info.clone());
        self.tunnels.handle_upgrade(request, info.identity.as_ref().map_err(IdentityError::clone)).await
    }

    /// Forwards or declines a request that is not meant for this gateway. Returns `None` to handle it here,
    /// which is also how a client that fails to authenticate gets its usual error.
    async fn apply_selector(
        &self,
        request: &mut Request<Incoming>,
        client: &MainPortClient,
        info: &ClientInfo,
    ) -> Option<Response<Body>> {
        let route = TunnelRoute::for_request(request.headers(), self.gateway);
        if route == TunnelRoute::Accept {
            return None;
        }
        let is_authenticated = match (Callers::has_authorization_header(request.headers()), &info.identity) {
            (true, _) => self.callers.is_authenticated(request.headers(), info).await,
            (false, Ok(identity)) => self.tunnels.is_authorized(identity).await,
            (false, Err(_)) => false,
        };
        if !is_authenticated {
            return None;
        }
        let decline = |text: &str| text_response(StatusCode::MISDIRECTED_REQUEST, "wrong_gateway", text);
        let TunnelRoute::Forward { to, or_accept } = route else {
            return Some(decline("the connection reached the gateway that it was meant to avoid"));
        };
        match self.peers.forward_tunnel(to, request, info.address, client.certificate.as_ref()).await {
            Ok((response, copying)) => {
                count_forwarded_tunnel("forwarded");
                sampled!(info, gateway = %to, remote_addr = %info.address, "tunnel forwarded to peer gateway");
                tokio::spawn(self.stop.clone().run_until_cancelled_owned(copying));
                Some(response)
            }
            Err(error) => {
                count_forwarded_tunnel("failed");
                sampled!(info, gateway = %to, error = &error as &dyn Error, "failed to forward a tunnel to peer gateway");
                (!or_accept).then(|| decline(&format!("gateway {to} is not reachable")))
            }
        }
    }
}
