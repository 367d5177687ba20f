//! Limits the size of peer requests by the sender's role.
//!
//! A message is buffered in full before the service can authorize it. Voters may send large
//! messages, learners only proposals, and other enrolled agents nothing larger than a join request.

use std::{
    future::ready,
    task::{Context, Poll},
};

use futures_util::future::BoxFuture;
use http_body_util::Limited;
use tokio::sync::watch;
use tonic::{
    Status,
    body::Body,
    codegen::{Service, http},
    server::NamedService,
};
use warren_api::v1::peer_server::PeerServer;
use warren_core::group::signed_config::MAX_CONFIG_BYTES;

use crate::{
    local_member_state::{CurrentMember, LocalMember},
    options::PeerCaller,
    peer::pool::MAX_MESSAGE_BYTES,
    service::{PeerService, authorize_raft_rpc::may_act_as_leader},
};

/// Maximum request size for an agent that is not a member, in bytes.
const MAX_NON_MEMBER_BYTES: usize = 64 << 10;
/// Maximum request size for a learner, in bytes. Enough for one proposal.
const MAX_LEARNER_BYTES: usize = MAX_CONFIG_BYTES + (2 << 20);

/// The `Peer` gRPC service with request size limits, to be mounted on the agent's peer listener.
#[derive(Debug, Clone)]
pub struct SizeLimitedPeerService {
    current: watch::Receiver<CurrentMember>,
}

impl SizeLimitedPeerService {
    pub(crate) const fn new(current: watch::Receiver<CurrentMember>) -> Self {
        Self { current }
    }
}

/// Returns the caller's size limit in bytes, or `None` if the caller may send snapshots.
fn size_limit(member: &LocalMember, caller: Option<&PeerCaller>) -> Option<usize> {
    let Some(PeerCaller { agent, .. }) = caller else {
        return Some(MAX_NON_MEMBER_BYTES);
    };
    if may_act_as_leader(member, *agent) {
        return None;
    }
    Some(if member.membership().nodes.contains_key(agent) {
        MAX_LEARNER_BYTES
    } else {
        MAX_NON_MEMBER_BYTES
    })
}

impl NamedService for SizeLimitedPeerService {
    const NAME: &'static str = <PeerServer<PeerService> as NamedService>::NAME;
}

impl Service<http::Request<Body>> for SizeLimitedPeerService {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = BoxFuture<'static, Result<Self::Response, !>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let current = self.current.borrow().clone();
        let member = match current {
            Ok(member) => member,
            Err(cause) => return Box::pin(ready(Ok(Status::unavailable(&*cause).into_http()))),
        };
        let request = match size_limit(&member, request.extensions().get()) {
            Some(limit) => request.map(|body| Body::new(Limited::new(body, limit))),
            None => request,
        };
        PeerServer::new(PeerService::new(member))
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES)
            .call(request)
    }
}
