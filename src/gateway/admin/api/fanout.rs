//! Sends a request to all peer gateways and combines their responses.
//!
//! Lists need this for groups that have no tunnel here. Sessions need it because only the gateways
//! that carry a session know about it.
//!
//! All peers are queried concurrently, once each, regardless of the number of groups. A peer that
//! does not respond in time is left out.

use std::{collections::BTreeMap, time::Duration};

use axum::{
    body::{Bytes, to_bytes},
    http::{Uri, request::Parts},
    response::Response,
};
use futures_util::{StreamExt, stream::FuturesUnordered};
use prost::Message;
use tokio::time::timeout;
use warren_fleet::peering::PeerGateway;
use warren_problem::Problem;

use tracing::debug;
use warren_api::v1::UnreachableGateway;
use warren_core::id::{GatewayId, GroupId};

use crate::{
    api::ScopedApi,
    framing::{FRAME_HEADER_BYTES, MAX_RESPONSE_BYTES, encode_frame},
    peer_request::{reason_code, send_to_peer},
};

/// The peer gateways that returned no result, with the cause for each.
pub(crate) type PeerFailures = BTreeMap<GatewayId, PeerFailure>;

/// Why a peer gateway returned no result.
#[derive(Debug)]
pub(crate) struct PeerFailure {
    /// The reason code, if the peer rejected the request.
    pub(crate) reason: Option<String>,
    /// A human-readable description.
    pub(crate) message: String,
}

impl PeerFailure {
    pub(crate) fn new(message: impl Into<String>) -> Self {
        Self {
            reason: None,
            message: message.into(),
        }
    }

    fn not_connected() -> Self {
        Self::new("not connected")
    }

    fn busy() -> Self {
        Self::new("too many concurrent requests to peer gateways")
    }
}

/// Converts failures to the `unreachable` field of a response.
pub(crate) fn unreachable_gateways(failures: PeerFailures) -> Vec<UnreachableGateway> {
    failures
        .into_iter()
        .map(|(gateway, failure)| UnreachableGateway {
            gateway: gateway.to_string(),
            message: failure.message,
        })
        .collect()
}

impl ScopedApi {
    /// Sends `request` to the available peer gateways, and ignores those that fail.
    pub(crate) async fn query_available_peers<M: Message, A: Message + Default>(
        &self,
        fanout: &FanoutContext,
        request: &M,
        on_response: impl FnMut(GatewayId, A),
    ) {
        let peers = if fanout.includes_peers {
            self.context.peers.available()
        } else {
            Vec::new()
        };
        self.query_peers(fanout, request, peers, on_response).await;
    }

    /// Sends `request` to every process that `fanout` includes, and passes each response to
    /// `on_response`. Returns the peers that failed.
    pub(crate) async fn query_all_peers<M: Message, A: Message + Default>(
        &self,
        fanout: &FanoutContext,
        request: &M,
        on_response: impl FnMut(GatewayId, A),
    ) -> Result<PeerFailures, Problem> {
        let mut failures = PeerFailures::new();
        if fanout.includes_peers {
            for record in self.store.gateways().await? {
                if record.is_alive() && record.id != self.context.gateway {
                    failures.insert(record.id, PeerFailure::not_connected());
                }
            }
        }

        let peers = self.list_recipients(fanout);
        failures.retain(|id, _| peers.iter().all(|peer| peer.gateway != *id));
        failures.extend(self.query_peers(fanout, request, peers, on_response).await);
        Ok(failures)
    }

    /// Like [`Self::query_all_peers`], but only for `gateway` if that is known.
    pub(crate) async fn query_peer_or_all<M: Message, A: Message + Default>(
        &self,
        fanout: &FanoutContext,
        request: &M,
        gateway: Option<GatewayId>,
        on_response: impl FnMut(GatewayId, A),
    ) -> Result<PeerFailures, Problem> {
        let Some(gateway) = gateway else {
            return self.query_all_peers(fanout, request, on_response).await;
        };
        let mut peers = self.list_recipients(fanout);
        peers.retain(|peer| peer.gateway == gateway);
        if peers.is_empty() && fanout.includes_peers && gateway != self.context.gateway {
            return Ok([(gateway, PeerFailure::not_connected())].into());
        }
        Ok(self.query_peers(fanout, request, peers, on_response).await)
    }

    fn list_recipients(&self, fanout: &FanoutContext) -> Vec<PeerGateway> {
        let mut recipients = Vec::new();
        if fanout.includes_peers {
            recipients.extend(self.context.peers.reachable());
        }
        if fanout.includes_predecessors {
            recipients.extend(self.context.peers.predecessors());
        }
        recipients
    }

    async fn query_peers<M: Message, A: Message + Default>(
        &self,
        FanoutContext { head, .. }: &FanoutContext,
        request: &M,
        peers: Vec<PeerGateway>,
        mut on_response: impl FnMut(GatewayId, A),
    ) -> PeerFailures {
        let tenant = self.user.scope.tenant();
        let acquiring = self.context.peers.acquire_fanout_permit(tenant);
        let Ok(_permit) = timeout(self.context.timeouts.fanout, acquiring).await else {
            return peers
                .into_iter()
                .map(|peer| (peer.gateway, PeerFailure::busy()))
                .collect();
        };

        let body = encode_frame(request);
        let mut responses: FuturesUnordered<_> = peers
            .into_iter()
            .map(|peer| self.query_peer::<A>(peer, head, &body))
            .collect();

        let mut failures = PeerFailures::new();
        while let Some(fetched) = responses.next().await {
            let Some((gateway, response)) = fetched else {
                continue;
            };
            match response {
                Ok(response) => on_response(gateway, response),
                Err(failure) => {
                    debug!(%gateway, error = failure.message, "request to peer gateway failed");
                    failures.insert(gateway, failure);
                }
            }
        }

        failures
    }

    /// Returns the response of one peer, or `None` if it is a predecessor that has exited.
    async fn query_peer<A: Message + Default>(
        &self,
        peer: PeerGateway,
        head: &Parts,
        body: &Bytes,
    ) -> Option<(GatewayId, Result<A, PeerFailure>)> {
        let timeouts = &self.context.timeouts;
        let response = fetch_from_peer(&peer, head, body.clone(), timeouts.fanout).await;

        // A predecessor exits when it has no more sessions, so nothing is missing without its
        // response.
        let has_exited = response.is_err()
            && peer.gateway == self.context.gateway
            && timeout(timeouts.predecessor_exit, peer.tunnel.closed())
                .await
                .is_ok();
        if has_exited {
            return None;
        }

        Some((peer.gateway, response))
    }

    /// Whether only a peer gateway can describe the group.
    pub(crate) fn is_served_by_peer(&self, group: GroupId) -> bool {
        !self.context.registry.can_serve_locally(group)
    }
}

/// Repeats a request at one peer gateway, and waits up to `limit` for its response.
pub(crate) async fn fetch_from_peer<A: Message + Default>(
    peer: &PeerGateway,
    head: &Parts,
    body: Bytes,
    limit: Duration,
) -> Result<A, PeerFailure> {
    let response = async {
        let response = send_to_peer(&peer.tunnel, head, body).await;
        decode_response(response.map_err(|error| PeerFailure::new(error.to_string()))?).await
    };

    match timeout(limit, response).await {
        Ok(result) => result,
        Err(_) => Err(PeerFailure::new(format!(
            "no response within {}s",
            limit.as_secs()
        ))),
    }
}

async fn decode_response<A: Message + Default>(response: Response) -> Result<A, PeerFailure> {
    let reason = reason_code(&response).map(str::to_owned);
    let body = to_bytes(response.into_body(), MAX_RESPONSE_BYTES)
        .await
        .map_err(|error| PeerFailure::new(error.to_string()))?;

    let Some(message) = body.get(FRAME_HEADER_BYTES..) else {
        let cause = format!(
            "request rejected ({})",
            reason.as_deref().unwrap_or("no reason given")
        );
        return Err(PeerFailure {
            reason,
            message: cause,
        });
    };

    A::decode(message).map_err(|error| PeerFailure::new(error.to_string()))
}

/// A request extension with the headers needed to repeat the request on other gateway processes. It
/// is absent if there are none to ask.
#[derive(Clone)]
pub(crate) struct FanoutContext {
    pub(crate) head: Parts,
    /// `false` if there are no peers, or if a peer sent the request.
    pub(crate) includes_peers: bool,
    /// Whether the request concerns sessions, which the old processes of this gateway may still
    /// have.
    pub(crate) includes_predecessors: bool,
}

impl std::fmt::Debug for FanoutContext {
    /// Omits the headers, which include the token.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FanoutContext").finish_non_exhaustive()
    }
}

impl FanoutContext {
    /// Returns a context that calls `Traffic/GetOverview` as the same user.
    pub(crate) fn for_overview(&self) -> Self {
        let mut context = self.clone();
        context.head.uri = Uri::from_static("/warren.v1.Traffic/GetOverview");
        context
    }
}
