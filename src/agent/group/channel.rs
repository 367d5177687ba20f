//! The transport of a gRPC client for one peer, whichever path its requests take.

use tonic::{
    Status,
    body::Body,
    codegen::http::{Request, Response},
    transport::Channel,
};
use tower::{ServiceExt, service_fn, util::BoxCloneSyncService};

/// Sends gRPC requests to one peer. An error means that no response arrived, not that the peer
/// rejected the request.
pub type PeerChannel = BoxCloneSyncService<Request<Body>, Response<Body>, Status>;

/// Returns a channel that is always ready, so that every failure of `channel` is the error of a
/// request.
pub(crate) fn direct_channel(channel: Channel) -> PeerChannel {
    let send = service_fn(move |request| channel.clone().oneshot(request));
    PeerChannel::new(send.map_err(transport_status))
}

/// Keeps the error as the source, where exit detection looks for a refused connection.
fn transport_status(error: tonic::transport::Error) -> Status {
    Status::from_error(Box::new(error))
}
