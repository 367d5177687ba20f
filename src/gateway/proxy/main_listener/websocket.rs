//! Accepts a TLS connection inside a WebSocket, from a client behind a load balancer that
//! terminates TLS.
//!
//! The outer connection grants nothing. The inner one starts unauthenticated, with the same
//! deadlines and limits as a new TCP connection from the client's address.

use std::{io, net::SocketAddr, sync::Arc};

use axum::{
    body::Body,
    http::{Request, Response, StatusCode, header::ORIGIN},
};
use hyper::body::Incoming;
use warren_net::{sampled, tls::TlsStream};
use warren_protocols::http::BrowserRefusal;
use warren_tunnel::{
    accept_websocket::{PendingUpgrade, upgrade},
    websocket::WebSocketSide,
    websocket_transport,
};

use super::{MainListener, MainPortClient};
use crate::{
    client::error_response::text_response,
    metrics::{RejectionReason, count_rejected_request, count_rejection},
};

impl MainListener {
    /// Answers the upgrade request that `client` has sent on behalf of `from`.
    pub(super) fn accept_websocket(
        &self,
        request: &mut Request<Incoming>,
        client: &MainPortClient,
        from: SocketAddr,
    ) -> Response<Body> {
        let reject = |status: StatusCode, reason: RejectionReason, text: &str| {
            count_rejection(reason);
            sampled!(warn, remote_addr = %from, error = text, "WebSocket transport refused");
            text_response(status, reason.as_str(), text)
        };
        // A web page could otherwise send any request to a private gateway from its visitor's
        // address.
        if request.headers().contains_key(ORIGIN) {
            let refusal = BrowserRefusal::CrossOrigin;
            count_rejected_request(refusal.reason());
            return text_response(
                refusal.status(),
                refusal.reason(),
                "web pages cannot use this endpoint",
            );
        }
        if !self.limits.allows_websocket_transport {
            let text =
                "the WebSocket transport is disabled; enable `websocket_transport` on the gateway";
            return reject(
                StatusCode::NOT_FOUND,
                RejectionReason::WebSocketDisabled,
                text,
            );
        }
        match upgrade(request) {
            Ok((response, pending)) => {
                *client.accepted_websocket.lock() = Some((pending, from));
                response
            }
            Err(error) => {
                let text =
                    format!("{error}; check that the load balancer forwards WebSocket upgrades");
                reject(
                    StatusCode::BAD_REQUEST,
                    RejectionReason::InvalidUpgrade,
                    &text,
                )
            }
        }
    }

    /// Serves the connection inside an accepted WebSocket.
    pub(super) async fn serve_websocket(
        self: Arc<Self>,
        pending: PendingUpgrade,
        from: SocketAddr,
    ) {
        let mut ticket = self.callers.admit_unauthenticated(from);
        let handshake = Box::pin(async {
            let outer = pending.into_stream::<TlsStream>().await;
            let outer =
                outer.map_err(|error| io::Error::new(io::ErrorKind::ConnectionAborted, error))?;
            let transport =
                websocket_transport::open(outer.stream, &outer.read_buf, WebSocketSide::Server)?;
            TlsStream::accept(self.tls.clone(), transport).await
        });
        let Some(stream) = self.limit_handshake(handshake, from, &mut ticket).await else {
            return;
        };
        let client = MainPortClient {
            is_in_websocket: true,
            ..MainPortClient::new(stream.peer_certificates(), from)
        };
        self.serve_http(stream, Arc::new(client), ticket).await;
    }
}
