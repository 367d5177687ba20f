//! Repeats an API request at a peer gateway.

use std::time::Duration;

use axum::{
    body::{Body, Bytes},
    http::{
        HeaderName, HeaderValue, Uri,
        request::Parts,
        uri::{self, Authority, Scheme},
    },
    response::Response,
};
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::time::timeout;
use warren_fleet::{
    client::info::{ClientInfo, REASON_HEADER},
    peering::control_service::ControlService,
};
use warren_tunnel::{OpenRequest, TunnelHandle};

use crate::framing::MAX_RESPONSE_BYTES;

/// Marks a request that a peer gateway has forwarded.
pub(crate) const FORWARDED_HEADER: HeaderName = HeaderName::from_static("warren-forwarded");

/// Timeout for opening a connection to a peer gateway.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for a peer gateway's response. It exceeds the timeout of any proposal.
const RESPONSE_TIMEOUT: Duration =
    warren_core::timeouts::after(warren_core::timeouts::API_CLIENT, 2_000);

/// Why a forwarded request got no response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ForwardError {
    /// The request was not sent.
    #[error("{0}")]
    NotSent(String),
    /// The request was sent, and the peer may still carry it out.
    #[error("{0}")]
    NoResponse(String),
}

impl ForwardError {
    fn not_sent(cause: impl ToString) -> Self {
        Self::NotSent(cause.to_string())
    }

    fn no_response(cause: impl ToString) -> Self {
        Self::NoResponse(cause.to_string())
    }
}

pub(crate) async fn send_to_peer(
    tunnel: &TunnelHandle,
    head: &Parts,
    body: Bytes,
) -> Result<Response, ForwardError> {
    let client = head.extensions.get::<ClientInfo>();
    let from = client
        .map(|client| client.address.to_string())
        .unwrap_or_default();

    let connect = async {
        let request = OpenRequest {
            caller: from,
            ..ControlService::Admin.open_request()
        };
        let session = tunnel.open(request).await.map_err(ForwardError::not_sent)?;
        http2::handshake(TokioExecutor::new(), TokioIo::new(session))
            .await
            .map_err(ForwardError::not_sent)
    };
    let (mut sender, connection) = timeout(CONNECT_TIMEOUT, connect).await.map_err(|_| {
        ForwardError::NotSent(format!(
            "connection timed out after {}s",
            CONNECT_TIMEOUT.as_secs()
        ))
    })??;
    let connection = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(connection));

    let response = async {
        let request = build_forwarded_request(head, body);
        let response = sender
            .send_request(request)
            .await
            .map_err(ForwardError::no_response)?;
        let (head, body) = response.into_parts();
        let body = Limited::new(body, MAX_RESPONSE_BYTES)
            .collect()
            .await
            .map_err(ForwardError::no_response)?;
        Ok::<_, ForwardError>(Response::from_parts(head, Body::new(body)))
    };

    let response = timeout(RESPONSE_TIMEOUT, response).await;
    drop(connection);
    response.map_err(|_| {
        ForwardError::NoResponse(format!(
            "no response within {}s",
            RESPONSE_TIMEOUT.as_secs()
        ))
    })?
}

/// Copies a request and marks it as forwarded.
fn build_forwarded_request(head: &Parts, body: Bytes) -> hyper::Request<Full<Bytes>> {
    let mut request = hyper::Request::new(Full::new(body));
    *request.method_mut() = head.method.clone();
    *request.headers_mut() = head.headers.clone();
    request
        .headers_mut()
        .insert(FORWARDED_HEADER, HeaderValue::from_static("1"));
    let mut uri = uri::Parts::default();
    uri.scheme = Some(Scheme::HTTP);
    uri.authority = Some(Authority::from_static("gateway.warren.internal"));
    uri.path_and_query = head.uri.path_and_query().cloned();
    // The fallback has no path, so the peer rejects it.
    *request.uri_mut() = Uri::from_parts(uri).unwrap_or_default();
    request
}

pub(crate) fn reason_code(response: &Response) -> Option<&str> {
    response.headers().get(REASON_HEADER)?.to_str().ok()
}
