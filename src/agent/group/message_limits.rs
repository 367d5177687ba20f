//! Limits the size of peer requests by the sender's role.
//!
//! A message is buffered in full before the service can authorize it. Voters may send large messages,
//! learners only proposals, and other enrolled agents nothing larger than a join request.

use std::{
    convert::Infallible,
    sync::Arc,
    task::{Context, Poll},
};

use futures_util::future::BoxFuture;
use http_body_util::Limited;
use tonic::{
    body::Body,
    codegen::{Service, http},
    server::NamedService,
};
use warren_api::v1::peer_server::PeerServer;

use crate::{
    authorize_raft_rpc::may_act_as_leader, local_member_state::LocalMember, options::PeerCaller,
    peer_service::PeerService,
};

/// Maximum request size for an agent that is not a member, in bytes.
const MAX_NON_MEMBER_BYTES: usize = 64 << 10;
/// Maximum request size for a learner, in bytes. Enough for one proposal.
const MAX_LEARNER_BYTES: usize = 9 << 20;

/// The `Peer` gRPC service with request size limits, to be mounted on the agent's peer listener.
#[derive(Debug, Clone)]
pub struct SizeLimitedPeerService {
    member: Arc<LocalMember>,
    service: PeerServer<PeerService>,
}

impl SizeLimitedPeerService {
    pub(crate) const fn new(member: Arc<LocalMember>, service: PeerServer<PeerService>) -> Self {
        Self { member, service }
    }

    /// Returns the caller's size limit in bytes, or `None` if the caller may send snapshots.
    fn size_limit(&self, caller: Option<&PeerCaller>) -> Option<usize> {
        let Some(PeerCaller { agent, .. }) = caller else { return Some(MAX_NON_MEMBER_BYTES) };
        let membership = self.member.membership();
        match (membership.voters.contains(agent), membership.nodes.contains_key(agent)) {
            (true, _) => None,
            (false, true) => Some(MAX_LEARNER_BYTES),
            // A member that was offline or has just joined may not know its leader yet.
            (false, false) if may_act_as_leader(&self.member, *agent) => None,
            (false, false) => Some(MAX_NON_MEMBER_BYTES),
        }
    }
}

impl NamedService for SizeLimitedPeerService {
    const NAME: &'static str = <PeerServer<PeerService> as NamedService>::NAME;
}

impl Service<http::Request<Body>> for SizeLimitedPeerService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Service::<http::Request<Body>>::poll_ready(&mut self.service, context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let request = match self.size_limit(request.extensions().get()) {
            Some(limit) => request.map(|body| Body::new(Limited::new(body, limit))),
            None => request,
        };
        self.service.call(request)
    }
}
