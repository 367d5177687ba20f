//! Relays connections between agents of one group that cannot reach each other directly.
//!
//! The agents run their own mTLS inside each stream, so the gateway only copies ciphertext. Streams
//! are not caller sessions: they bypass the dispatcher, and with it drains, session limits and
//! session records.
//!
//! Reaching a member's peer port is what proves that a new agent is at the site. The relay must not
//! replace that proof, so both ends of a stream must be admitted: by the group's membership, by the
//! option of their registration token, or by an admin's approval. Nothing that an agent reports
//! about itself counts.

use std::{fmt, sync::Arc};

use metrics::{counter, gauge};
use rand::seq::IndexedRandom;
use thiserror::Error;
use tokio::time::sleep;
use tracing::debug;
use warren_core::{
    id::{AgentId, GroupId, Tenant},
    limits::quota::Quota,
};
use warren_net::{
    keyed_limiter::{KeyedLimiter, Permit},
    sampled,
};
use warren_store::{AgentRecord, Store};
use warren_tunnel::{
    IncomingSession, OpenError, OpenRequest, OpenResult, ResetReason, SessionStream,
    peer_relay::{self, APPROVAL_REQUIRED},
    relay::relay,
};

use crate::{
    metrics::{RELAY_REQUESTS_TOTAL, RELAY_STREAMS},
    peering::PeerGateways,
    registry::{AgentTunnel, Registry},
    timeouts::RelayTimeouts,
};

/// Maximum number of streams on this gateway. One group gets at most half of them.
const MAX_STREAMS: usize = 32_768;
/// Maximum number of streams that one agent may open. It needs one for each peer.
const MAX_STREAMS_PER_AGENT: usize = 128;
/// The `result` label of a request that was served. See [`RelayRejection::metric_label`] for the
/// others.
const RESULT_OK: &str = "ok";

/// The relay for peer traffic. Cheap to clone.
#[derive(Debug, Clone)]
pub struct PeerRelay {
    registry: Registry,
    store: Store,
    pub(crate) gateways: PeerGateways,
    tenant_limiter: KeyedLimiter<Tenant>,
    agent_limiter: KeyedLimiter<AgentId>,
    timeouts: RelayTimeouts,
}

/// A request to connect two agents. Its text form names the stream between two gateways.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct RelayRequest {
    group: GroupId,
    source: AgentId,
    peer: AgentId,
    /// Whether a gateway has found that the source may use the relay. With agents on different
    /// gateways, each gateway may know only its own agent to be a member.
    source_admitted: bool,
    peer_admitted: bool,
}

/// Why the gateway did not connect two agents. The source logs the message.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
enum RelayRejection {
    #[error(
        "{APPROVAL_REQUIRED}: an admin must approve this agent before it can use the gateway's relay"
    )]
    ApprovalRequired,
    #[error("the peer has not been admitted to the gateway's relay")]
    PeerNotAdmitted,
    #[error("the peer has no tunnel to a gateway, or has turned the relay off")]
    PeerNotConnected,
    #[error("the gateway has reached its limit of relay streams")]
    Limit,
    #[error("the gateway's store is unavailable")]
    Store,
    /// A peer gateway's rejection, as its message.
    #[error("{0}")]
    Forwarded(String),
}

/// Counts a stream toward the limits and the gauge until it is dropped.
#[derive(Debug)]
struct StreamPermit {
    _tenant: Permit<Tenant>,
    _agent: Permit<AgentId>,
}

impl PeerRelay {
    pub fn new(registry: Registry, store: Store, gateways: PeerGateways) -> Self {
        // Export the series before the first stream, so that dashboards show zero instead of
        // nothing.
        gauge!(RELAY_STREAMS).increment(0.0);
        counter!(RELAY_REQUESTS_TOTAL, "result" => RESULT_OK).increment(0);

        let tenant_limiter = KeyedLimiter::fair_share(MAX_STREAMS, 1);
        Self {
            registry,
            store,
            gateways,
            tenant_limiter,
            agent_limiter: KeyedLimiter::default(),
            timeouts: RelayTimeouts::DEFAULT,
        }
    }

    /// Keeps one offer open on `tunnel`, and serves the agent's requests. Never returns. The caller
    /// drops this future when the tunnel closes.
    pub async fn serve_tunnel(&self, tunnel: &AgentTunnel) {
        if !peer_relay::is_supported(&tunnel.hello) {
            return std::future::pending().await;
        }

        let group = tunnel.group;
        let source = tunnel.agent;
        loop {
            let Some((stream, peer)) = wait_for_request(tunnel).await else {
                sleep(self.timeouts.offer_retry_interval).await;
                continue;
            };

            let request = RelayRequest {
                group,
                source,
                peer,
                source_admitted: false,
                peer_admitted: false,
            };

            // Check admission in this task, so that a tunnel has one store lookup in progress at a
            // time.
            match self.admit(request).await {
                Ok(request) => {
                    let relay = self.clone();
                    tokio::spawn(async move { relay.connect_and_copy(request, stream).await });
                }
                Err(rejection) => reject_offer(&stream, &request, &rejection),
            }

            let is_member = self.registry.get_or_create_group(group).is_member(source);
            let pause = if is_member {
                self.timeouts.member_request_interval
            } else {
                self.timeouts.non_member_request_interval
            };
            sleep(pause).await;
        }
    }

    /// Serves a stream that a peer gateway has forwarded. It is not forwarded again.
    pub async fn serve_forwarded(self, incoming: IncomingSession) {
        let Some(request) = RelayRequest::parse(&incoming.request().name) else {
            return incoming.reject(OpenResult::Unknown, "invalid relay request");
        };

        match self.connect_forwarded(request).await {
            Ok((permit, stream)) => {
                self.copy_until_idle(incoming.accept(), stream, permit)
                    .await
            }
            Err(RelayRejection::PeerNotConnected) => {
                incoming.reject(OpenResult::Unreachable, "not connected")
            }
            Err(rejection) => incoming.reject(OpenResult::Denied, &rejection.to_string()),
        }
    }

    /// Admits a forwarded request, and connects it to an agent that has a tunnel to this gateway.
    async fn connect_forwarded(
        &self,
        request: RelayRequest,
    ) -> Result<(StreamPermit, SessionStream), RelayRejection> {
        let tunnel = self
            .tunnel_to_peer(&request)
            .ok_or(RelayRejection::PeerNotConnected)?;
        let request = self.admit(request).await?;
        self.connect_local(request, &tunnel).await
    }

    /// Adds what this gateway knows about the admission of both ends.
    async fn admit(&self, request: RelayRequest) -> Result<RelayRequest, RelayRejection> {
        let RelayRequest {
            group,
            source,
            peer,
            ..
        } = request;
        Ok(RelayRequest {
            source_admitted: request.source_admitted || self.is_admitted(group, source).await?,
            peer_admitted: request.peer_admitted || self.is_admitted(group, peer).await?,
            ..request
        })
    }

    /// Members are admitted without the store, so that a group keeps its quorum during a store
    /// outage.
    async fn is_admitted(&self, group: GroupId, agent: AgentId) -> Result<bool, RelayRejection> {
        if self.registry.get_or_create_group(group).is_member(agent) {
            return Ok(true);
        }

        let found = self.store.view().find(|records| {
            let record = records.agent(group, agent);
            record.filter(AgentRecord::may_join_by_relay)
        });
        let record = found.await.map_err(|error| {
            sampled!(warn, %agent, %error, "failed to look up the agent of a relay request");
            RelayRejection::Store
        })?;
        Ok(record.is_some())
    }

    async fn connect_and_copy(&self, request: RelayRequest, source: SessionStream) {
        let connected = match self.tunnel_to_peer(&request) {
            Some(tunnel) => self.connect_local(request, &tunnel).await,
            None => self.connect_through_gateways(request).await,
        };
        match connected {
            Ok((permit, stream)) => {
                counter!(RELAY_REQUESTS_TOTAL, "result" => RESULT_OK).increment(1);
                debug!(agent = %request.source, peer = %request.peer, "relay stream opened");
                self.copy_until_idle(source, stream, permit).await;
            }
            Err(rejection) => reject_offer(&source, &request, &rejection),
        }
    }

    /// Picks one of the peer's tunnels at random, so that a retry can avoid one that has failed
    /// silently. The peer is looked up within the source's group.
    fn tunnel_to_peer(&self, request: &RelayRequest) -> Option<Arc<AgentTunnel>> {
        let mut tunnels = self
            .registry
            .get_or_create_group(request.group)
            .live_tunnels_of(request.peer);
        tunnels.retain(|tunnel| peer_relay::is_supported(&tunnel.hello));
        tunnels.choose(&mut rand::rng()).cloned()
    }

    async fn connect_local(
        &self,
        request: RelayRequest,
        tunnel: &AgentTunnel,
    ) -> Result<(StreamPermit, SessionStream), RelayRejection> {
        request.check(|agent| self.registry.is_revoked(agent))?;
        let permit = self.acquire_permit(&request)?;

        let open = OpenRequest {
            deadline: self.timeouts.open,
            ..peer_relay::stream(request.source.to_string())
        };

        // The TLS handshake starts without waiting for the peer's response. A failed open resets
        // the stream.
        let (stream, _response) = tunnel
            .handle
            .open_early(open)
            .await
            .map_err(|_| RelayRejection::PeerNotConnected)?;
        Ok((permit, stream))
    }

    async fn connect_through_gateways(
        &self,
        request: RelayRequest,
    ) -> Result<(StreamPermit, SessionStream), RelayRejection> {
        let permit = self.acquire_permit(&request)?;

        let mut rejection = RelayRejection::PeerNotConnected;
        let gateways = self.gateways.reachable();
        for gateway in self
            .registry
            .rank_peers(gateways, request.group, Some(request.peer))
        {
            let open = OpenRequest {
                deadline: self.timeouts.open,
                ..peer_relay::stream(request.to_string())
            };
            match gateway.tunnel.open(open).await {
                Ok(stream) => return Ok((permit, stream)),
                Err(OpenError::Rejected {
                    result: OpenResult::Denied,
                    detail,
                }) => {
                    rejection = RelayRejection::Forwarded(detail);
                }

                // Another gateway may have a tunnel to the agent.
                Err(_) => {}
            }
        }
        Err(rejection)
    }

    /// Copies data in both directions until either side closes the stream, or the stream is idle.
    async fn copy_until_idle(
        &self,
        source: SessionStream,
        peer: SessionStream,
        _permit: StreamPermit,
    ) {
        let meter = peer.meter();
        // Only the peer's data counts, so that one agent cannot keep a stream open by itself.
        let idle = async {
            let mut received = meter.received();
            loop {
                sleep(self.timeouts.idle_check_interval).await;
                if meter.received() == received {
                    break;
                }
                received = meter.received();
            }
        };

        tokio::select! {
            _ = relay(source, peer) => {}
            () = idle => debug!("closed an idle relay stream"),
        }
    }

    fn acquire_permit(&self, request: &RelayRequest) -> Result<StreamPermit, RelayRejection> {
        let agent_permit = self
            .agent_limiter
            .try_acquire_up_to(request.source, MAX_STREAMS_PER_AGENT)
            .map_err(|_| RelayRejection::Limit)?;

        let tenant = self.registry.directory().tenant(request.group);
        let limit = self
            .registry
            .quotas()
            .share_of(MAX_STREAMS, tenant, Quota::Tunnels);
        let tenant_permit = self
            .tenant_limiter
            .try_acquire_up_to(tenant, limit)
            .map_err(|_| RelayRejection::Limit)?;

        gauge!(RELAY_STREAMS).increment(1.0);
        Ok(StreamPermit {
            _tenant: tenant_permit,
            _agent: agent_permit,
        })
    }
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        gauge!(RELAY_STREAMS).decrement(1.0);
    }
}

impl RelayRequest {
    /// Decides whether the two agents may be connected.
    fn check(&self, is_revoked: impl Fn(AgentId) -> bool) -> Result<(), RelayRejection> {
        if !self.peer_admitted || self.peer == self.source || is_revoked(self.peer) {
            return Err(RelayRejection::PeerNotAdmitted);
        }
        if !self.source_admitted || is_revoked(self.source) {
            return Err(RelayRejection::ApprovalRequired);
        }
        Ok(())
    }

    fn parse(text: &str) -> Option<Self> {
        let mut fields = text.split(' ');
        Some(Self {
            group: fields.next()?.parse().ok()?,
            source: fields.next()?.parse().ok()?,
            peer: fields.next()?.parse().ok()?,
            source_admitted: fields.next()?.parse().ok()?,
            peer_admitted: fields.next()?.parse().ok()?,
        })
    }
}

impl fmt::Display for RelayRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            group,
            source,
            peer,
            source_admitted,
            peer_admitted,
        } = self;
        write!(
            f,
            "{group} {source} {peer} {source_admitted} {peer_admitted}"
        )
    }
}

impl RelayRejection {
    fn metric_label(&self) -> &'static str {
        match self {
            Self::ApprovalRequired => "approval_required",
            Self::Forwarded(message) if message.starts_with(APPROVAL_REQUIRED) => {
                "approval_required"
            }
            Self::PeerNotAdmitted => "peer_not_admitted",
            Self::PeerNotConnected => "peer_not_connected",
            Self::Limit => "limit",
            Self::Store => "store_unavailable",
            Self::Forwarded(_) => "rejected_by_peer_gateway",
        }
    }
}

/// Opens an offer and waits until the agent uses it. Returns the stream and the peer that the agent
/// names.
async fn wait_for_request(tunnel: &AgentTunnel) -> Option<(SessionStream, AgentId)> {
    let mut offer = tunnel.handle.open(peer_relay::offer()).await.ok()?;
    let peer = AgentId::from_number(peer_relay::read_requested_peer(&mut offer).await.ok()?)?;
    Some((offer, peer))
}

fn reject_offer(offer: &SessionStream, request: &RelayRequest, rejection: &RelayRejection) {
    let RelayRequest {
        group,
        source,
        peer,
        ..
    } = request;
    let reason = rejection.metric_label();
    counter!(RELAY_REQUESTS_TOTAL, "result" => reason).increment(1);
    if *rejection == RelayRejection::PeerNotConnected {
        // Members keep asking for a peer that is down.
        debug!(%group, agent = %source, %peer, reason, "relay request rejected");
    } else {
        sampled!(info, %group, agent = %source, %peer, reason, "relay request rejected");
    }
    offer.reset(ResetReason::Terminated, &rejection.to_string());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(source_admitted: bool, peer_admitted: bool) -> RelayRequest {
        let [source, peer] = [1, 2].map(AgentId::from_random);
        RelayRequest {
            group: GroupId::from_random(1),
            source,
            peer,
            source_admitted,
            peer_admitted,
        }
    }

    #[test]
    fn both_ends_must_be_admitted_and_unrevoked() {
        let both = request(true, true);
        let table = [
            (both, None, Ok(())),
            (
                request(false, true),
                None,
                Err(RelayRejection::ApprovalRequired),
            ),
            (
                request(true, false),
                None,
                Err(RelayRejection::PeerNotAdmitted),
            ),
            (
                request(false, false),
                None,
                Err(RelayRejection::PeerNotAdmitted),
            ),
            (
                both,
                Some(both.source),
                Err(RelayRejection::ApprovalRequired),
            ),
            (both, Some(both.peer), Err(RelayRejection::PeerNotAdmitted)),
            (
                RelayRequest {
                    peer: both.source,
                    ..both
                },
                None,
                Err(RelayRejection::PeerNotAdmitted),
            ),
        ];
        for (request, revoked, expected) in table {
            assert_eq!(
                request.check(|agent| Some(agent) == revoked),
                expected,
                "{request}"
            );
        }
    }

    #[test]
    fn forwarded_request_round_trips() {
        for request in [request(true, false), request(false, true)] {
            assert_eq!(RelayRequest::parse(&request.to_string()), Some(request));
        }
        assert_eq!(RelayRequest::parse(""), None);
    }
}
