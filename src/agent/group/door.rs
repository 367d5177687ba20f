//! Limits how much an agent may send before the caller is checked.
//!
//! A message is read completely before the service sees it. Leaders send large messages, other members small
//! ones. An agent that only enrolled sends no more than a join request.

use std::{
    convert::Infallible,
    fmt,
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

use crate::{leader_eligibility::may_lead, member::Member, options::Caller, service::PeerService};

/// Most bytes in one call by an agent without a seat.
const STRANGERS_MAX: usize = 64 << 10;
/// Most bytes in one call by a member without a vote: a proposal.
const MEMBERS_MAX: usize = 9 << 20;

/// The service to mount on the listener for members.
#[derive(Clone)]
pub struct Door {
    member: Arc<Member>,
    service: PeerServer<PeerService>,
}

impl Door {
    pub(crate) const fn new(member: Arc<Member>, service: PeerServer<PeerService>) -> Self {
        Self { member, service }
    }

    /// The limit in bytes; none for members that may send snapshots.
    fn limit(&self, caller: Option<&Caller>) -> Option<usize> {
        let Some(Caller { agent, .. }) = caller else { return Some(STRANGERS_MAX) };
        let roster = self.member.roster();
        match (roster.voters.contains(agent), roster.seats.contains_key(agent)) {
            (true, _) => None,
            (false, true) => Some(MEMBERS_MAX),
            // A member that was away, or has just joined, may not know its leader.
            (false, false) if may_lead(&self.member, *agent) => None,
            (false, false) => Some(STRANGERS_MAX),
        }
    }
}

impl fmt::Debug for Door {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Door").field("member", &self.member).finish_non_exhaustive()
    }
}

impl NamedService for Door {
    const NAME: &'static str = <PeerServer<PeerService> as NamedService>::NAME;
}

impl Service<http::Request<Body>> for Door {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Service::<http::Request<Body>>::poll_ready(&mut self.service, context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let limit = self.limit(request.extensions().get());
        let request = match limit {
            Some(limit) => request.map(|body| Body::new(Limited::new(body, limit))),
            None => request,
        };
        self.service.call(request)
    }
}
