//! Routes each tunnel request to its handler, or to the peer gateway or old process that the client
//! asks for.

use std::{error::Error, slice};

use axum::{
    body::Body,
    http::{HeaderMap, Request, Response, StatusCode},
};
use hyper::body::Incoming;
use rustls::pki_types::CertificateDer;
use warren_core::id::GatewayId;
use warren_fleet::{
    client::{error_response::text_response, info::ClientInfo},
    metrics::count_forwarded_tunnel,
    peering::forwarded_tunnel::{ForwardTunnelError, forward_tunnel, forwarded_client},
};
use warren_identity::{GatewayIdentity, IdentityError};
use warren_net::sampled;
use warren_tunnel::replica::{GATEWAY_DOWN, TunnelRoute, requested_generation};

use super::{MainListener, MainPortClient};
use crate::{
    callers::{CallerRequestKind, Callers},
    peer_listener::PeerListener,
};

/// Who asks for a tunnel, even if another gateway process has forwarded the request.
struct TunnelClient {
    info: ClientInfo,
    certificate: Option<CertificateDer<'static>>,
    /// Set if that is a peer gateway's certificate.
    gateway: Option<GatewayIdentity>,
}

impl MainListener {
    /// Answers a request for a tunnel. `info` describes the sender of this request on `sender`'s
    /// connection.
    pub(super) async fn route_tunnel(
        &self,
        request: &mut Request<Incoming>,
        sender: &MainPortClient,
        info: ClientInfo,
    ) -> Response<Body> {
        let mut client = TunnelClient {
            info,
            certificate: sender.certificate.clone(),
            gateway: sender.gateway.clone(),
        };
        if let Some(forwarder) = &sender.gateway {
            if let Some((info, certificate)) = forwarded_client(request.headers(), &client.info) {
                if !self.peer_listener.is_authorized(forwarder).await {
                    return text_response(
                        StatusCode::FORBIDDEN,
                        "unknown_gateway",
                        "unknown gateway",
                    );
                }

                let gateway =
                    GatewayIdentity::from_chain(certificate.as_ref().map(slice::from_ref));
                client = TunnelClient {
                    info,
                    certificate,
                    gateway,
                };
            }
        } else if let Some(response) = self.apply_selector(request, &client).await {
            return response;
        }

        if let Some(response) = self.apply_generation(request, &client).await {
            return response;
        }

        let TunnelClient { info, gateway, .. } = client;
        if let Some(gateway) = &gateway {
            return self
                .peer_listener
                .handle_upgrade(request, gateway, self.router.clone())
                .await;
        }

        if Callers::has_authorization_header(request.headers()) {
            return self
                .callers
                .handle_request(request, &info, CallerRequestKind::Tunnel)
                .await;
        }

        request.extensions_mut().insert(info.clone());
        self.tunnels
            .handle_upgrade(
                request,
                info.identity.as_ref().map_err(IdentityError::clone),
            )
            .await
    }

    /// Forwards or declines a request that is not meant for this gateway. Returns `None` to handle
    /// it here, which is also how a client that fails to authenticate gets its usual error.
    async fn apply_selector(
        &self,
        request: &mut Request<Incoming>,
        client: &TunnelClient,
    ) -> Option<Response<Body>> {
        let route = TunnelRoute::for_request(request.headers(), self.peer_listener.own);
        if route == TunnelRoute::Accept || !self.is_authenticated(request.headers(), client).await {
            return None;
        }

        let TunnelRoute::Forward { to, or_accept } = route else {
            return Some(decline(
                "the connection reached the gateway that it was meant to avoid",
            ));
        };

        match self.forward(request, client, to, None).await {
            Ok(response) => Some(response),
            Err(_) if or_accept => None,
            Err(ForwardTunnelError::NotRunning) => {
                Some(confirm_down(&format!("gateway {to} is not running")))
            }
            Err(_) => Some(decline(&format!("gateway {to} is not reachable"))),
        }
    }

    /// Forwards or declines a request that is meant for another process of this gateway.
    async fn apply_generation(
        &self,
        request: &mut Request<Incoming>,
        client: &TunnelClient,
    ) -> Option<Response<Body>> {
        let PeerListener {
            own,
            registry,
            dispatcher,
            ..
        } = &*self.peer_listener;
        let own_generation = registry.generation().number;
        let generation = requested_generation(request.headers())?;
        if generation == own_generation || !self.is_authenticated(request.headers(), client).await {
            return None;
        }

        if dispatcher.peers.has_exited(generation, own_generation) {
            return Some(confirm_down(
                "the gateway process that had the sessions has exited",
            ));
        }
        let forwarded = self.forward(request, client, *own, Some(generation)).await;
        let text = "the gateway process that had the sessions is not reachable";
        Some(forwarded.unwrap_or_else(|_| decline(text)))
    }

    async fn is_authenticated(&self, headers: &HeaderMap, client: &TunnelClient) -> bool {
        if let Some(gateway) = &client.gateway {
            return self.peer_listener.is_authorized(gateway).await;
        }
        if Callers::has_authorization_header(headers) {
            return self.callers.is_authenticated(headers, &client.info).await;
        }

        match &client.info.identity {
            Ok(identity) => self.tunnels.is_authorized(identity).await,
            Err(_) => false,
        }
    }

    /// Forwards the request to the gateway `to`, or to this one's `predecessor`.
    async fn forward(
        &self,
        request: &mut Request<Incoming>,
        client: &TunnelClient,
        to: GatewayId,
        predecessor: Option<u32>,
    ) -> Result<Response<Body>, ForwardTunnelError> {
        let address = client.info.address;
        match forward_tunnel(
            &self.peer_listener.dispatcher.peers,
            to,
            predecessor,
            request,
            address,
            client.certificate.as_ref(),
        )
        .await
        {
            Ok((response, copying)) => {
                count_forwarded_tunnel("forwarded");
                sampled!(info, gateway = %to, predecessor, remote_addr = %address, "tunnel forwarded to peer gateway");
                // It outlives the listener after a hot restart.
                tokio::spawn(copying);
                Ok(response)
            }
            Err(error) => {
                count_forwarded_tunnel("failed");
                sampled!(info, gateway = %to, predecessor, error = &error as &dyn Error, "failed to forward a tunnel to peer gateway");
                Err(error)
            }
        }
    }
}

fn decline(text: &str) -> Response<Body> {
    text_response(StatusCode::MISDIRECTED_REQUEST, "wrong_gateway", text)
}

/// Tells the client to stop waiting for the gateway process that it asked for.
fn confirm_down(text: &str) -> Response<Body> {
    text_response(StatusCode::MISDIRECTED_REQUEST, GATEWAY_DOWN, text)
}
