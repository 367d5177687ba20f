//! The transport of a gRPC client for one peer, whichever path its requests take.

use std::{
    fmt,
    future::poll_fn,
    sync::Arc,
    task::{Context, Poll},
};

use futures_util::future::BoxFuture;
use tonic::{
    Status,
    body::Body,
    codegen::{
        Service,
        http::{Request, Response},
    },
    transport::Channel,
};

/// The response to a request on a [`PeerChannel`], once its headers have arrived.
pub type PeerResponseFuture = BoxFuture<'static, Result<Response<Body>, Status>>;

/// Sends gRPC requests to one peer. Cheap to clone.
#[derive(Clone)]
pub struct PeerChannel(Arc<dyn Fn(Request<Body>) -> PeerResponseFuture + Send + Sync>);

impl PeerChannel {
    /// Creates a channel that passes each request to `send`.
    pub fn new(send: impl Fn(Request<Body>) -> PeerResponseFuture + Send + Sync + 'static) -> Self {
        Self(Arc::new(send))
    }

    /// Sends one request. An error means that no response arrived, not that the peer rejected the
    /// request.
    pub fn send(&self, request: Request<Body>) -> PeerResponseFuture {
        (self.0)(request)
    }
}

impl From<Channel> for PeerChannel {
    fn from(channel: Channel) -> Self {
        Self::new(move |request| Box::pin(send_on_channel(channel.clone(), request)))
    }
}

impl Service<Request<Body>> for PeerChannel {
    type Response = Response<Body>;
    type Error = Status;
    type Future = PeerResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> PeerResponseFuture {
        self.send(request)
    }
}

impl fmt::Debug for PeerChannel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerChannel").finish_non_exhaustive()
    }
}

async fn send_on_channel(
    mut channel: Channel,
    request: Request<Body>,
) -> Result<Response<Body>, Status> {
    poll_fn(|cx| channel.poll_ready(cx))
        .await
        .map_err(transport_status)?;
    channel.call(request).await.map_err(transport_status)
}

/// Keeps the error as the source, where exit detection looks for a refused connection.
fn transport_status(error: tonic::transport::Error) -> Status {
    Status::from_error(Box::new(error))
}
