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
use warren_fleet::{client::error_response::text_response, metrics::count_rejected_request};
use warren_net::{sampled, tls::TlsStream};
use warren_protocols::http::BrowserRefusal;
use warren_tunnel::{
    accept_websocket::{PendingUpgrade, upgrade},
    dial::websocket_transport,
    websocket::WebSocketSide,
};

use super::{MainListener, MainPortClient};

impl MainListener {
    /// Answers the upgrade request that `client` has sent on behalf of `from`.
    pub(super) fn accept_websocket(
        &self,
        request: &mut Request<Incoming>,
        client: &MainPortClient,
        from: SocketAddr,
    ) -> Response<Body> {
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
            return refuse_websocket(from, StatusCode::NOT_FOUND, "websocket_disabled", text);
        }

        match upgrade(request) {
            Ok((response, pending)) => {
                *client.accepted_websocket.lock() = Some((pending, from));
                response
            }
            Err(error) => {
                let text =
                    format!("{error}; check that the load balancer forwards WebSocket upgrades");
                refuse_websocket(from, StatusCode::BAD_REQUEST, "invalid_upgrade", &text)
            }
        }
    }

    /// Serves the connection inside an accepted WebSocket.
    pub(super) async fn serve_websocket(
        self: Arc<Self>,
        pending: PendingUpgrade,
        from: SocketAddr,
        is_in_reserve: bool,
    ) {
        let mut ticket = self.callers.admit_unauthenticated(from);
        let handshake = Box::pin(async {
            let outer = pending
                .into_stream::<TlsStream>()
                .await
                .map_err(|error| io::Error::new(io::ErrorKind::ConnectionAborted, error))?;
            let transport =
                websocket_transport::open(outer.stream, &outer.read_buf, WebSocketSide::Server)?;
            TlsStream::accept(self.tls.clone(), transport).await
        });
        let Some(stream) = self.limit_handshake(handshake, from, &mut ticket).await else {
            return;
        };

        let client = MainPortClient {
            is_in_websocket: true,
            is_in_reserve,
            ..MainPortClient::new(stream.peer_certificates(), from)
        };
        self.serve_http(stream, Arc::new(client), ticket).await;
    }
}

/// Counts and logs a refused request for the WebSocket transport, and returns its response.
fn refuse_websocket(
    from: SocketAddr,
    status: StatusCode,
    reason: &'static str,
    text: &str,
) -> Response<Body> {
    count_rejected_request(reason);
    sampled!(warn, remote_addr = %from, error = text, "WebSocket transport refused");
    text_response(status, reason, text)
}
