//! Serves admin API requests that a peer gateway forwards over a control session.

use std::{net::SocketAddr, time::Duration};

use axum::{Router, body::Body};
use hyper::{Request, body::Incoming as RequestBody, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::time::timeout;
use tower::ServiceExt;
use tracing::debug;
use warren_identity::IdentityError;
use warren_tunnel::IncomingSession;

use crate::client::info::ClientInfo;

/// Timeout for the session, which carries one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Serves one forwarded request with `api`, which must authenticate the user itself.
pub async fn serve_request(incoming: IncomingSession, api: Router) {
    let address = incoming
        .request()
        .caller
        .parse()
        .unwrap_or(SocketAddr::from(([0, 0, 0, 0], 0)));
    let caller = ClientInfo {
        address,
        auth_state: Default::default(),
        identity: Err(IdentityError::NoCertificate),
    };

    let service = service_fn(move |mut request: Request<RequestBody>| {
        request.extensions_mut().insert(caller.clone());
        let api = api.clone();
        async move {
            let response = api.oneshot(request.map(Body::new)).await;
            Ok::<_, !>(response.unwrap_or_else(|never| match never {}))
        }
    });

    let stream = TokioIo::new(incoming.accept());
    let mut server = http2::Builder::new(TokioExecutor::new());
    let serving = server
        .timer(TokioTimer::new())
        .serve_connection(stream, service);
    match timeout(REQUEST_TIMEOUT, serving).await {
        Ok(Ok(())) => {}
        // The peer closes the session as soon as it has the response.
        Ok(Err(error)) => {
            debug!(
                error = &error as &dyn std::error::Error,
                "API connection from peer gateway closed"
            )
        }
        Err(_) => debug!("API request from peer gateway timed out"),
    }
}
