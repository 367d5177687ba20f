//! Starts the HTTP client for a request on a new session.

use std::pin::Pin;

use axum::{
    body::Body,
    http::{Request, Response},
};
use hyper::{
    body::Incoming,
    client::conn::{http1, http2},
};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio_util::task::AbortOnDropHandle;
use warren_protocols::http::{MAX_HEADERS, ResponseHeadLimit};

use super::MAX_HEAD_LEN;
use crate::dispatch::PendingStream;

/// The HTTP/2 receive window, in bytes. Large enough for a site with a long round trip.
const HTTP2_WINDOW: u32 = 4 << 20;

type ResponseFuture = Pin<Box<dyn Future<Output = hyper::Result<Response<Incoming>>> + Send>>;

/// A request that the HTTP client has started to write.
pub(super) struct StartedRequest {
    pub(super) response_future: ResponseFuture,
    /// Sends the next request. `None` for HTTP/2, whose sessions are not reused.
    pub(super) sender: Option<http1::SendRequest<Body>>,
    pub(super) head_limit: ResponseHeadLimit,
    /// The task that drives the connection. Dropping the handle aborts it.
    pub(super) client: AbortOnDropHandle<()>,
}

/// Starts writing the request to a stream whose session is not open yet.
pub(super) async fn start_request(
    request: Request<Body>,
    stream: PendingStream,
    is_http2: bool,
) -> hyper::Result<StartedRequest> {
    let head_limit = ResponseHeadLimit::new(if is_http2 { HTTP2_WINDOW } else { 0 });
    let stream = head_limit.wrap_stream(stream);

    if is_http2 {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .initial_stream_window_size(HTTP2_WINDOW)
            .initial_connection_window_size(HTTP2_WINDOW);
        let (mut sender, connection) = builder.handshake(TokioIo::new(stream)).await?;
        let client = AbortOnDropHandle::new(tokio::spawn(async move { drop(connection.await) }));

        let response_future = sender.send_request(request);
        let response_future = Box::pin(async move {
            let result = response_future.await;
            // The connection ends with its last sender.
            drop(sender);
            result
        });
        return Ok(StartedRequest {
            response_future,
            sender: None,
            head_limit,
            client,
        });
    }

    let mut builder = http1::Builder::new();
    builder.preserve_header_case(true).title_case_headers(true);
    builder.max_headers(MAX_HEADERS).max_buf_size(MAX_HEAD_LEN);
    let (mut sender, connection) = builder.handshake(TokioIo::new(stream)).await?;

    let client = tokio::spawn(async move { drop(connection.with_upgrades().await) });
    let client = AbortOnDropHandle::new(client);
    let response_future = Box::pin(sender.send_request(request));
    Ok(StartedRequest {
        response_future,
        sender: Some(sender),
        head_limit,
        client,
    })
}
