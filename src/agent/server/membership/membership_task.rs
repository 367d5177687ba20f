//! Joins the agent to its Raft group, and keeps its advertised address current.
//!
//! A new agent asks a gateway for peers to join through. An agent that already has the Raft log can
//! start without a gateway: it serves immediately, and advertises its address once the gateway and
//! the group are reachable.

use std::{
    net::{SocketAddr, UdpSocket},
    sync::Arc,
    time::Duration,
};

use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};
use warren_api::v1;
use warren_core::{
    condition::ConditionKind, group::view::GroupView, id::AgentId, limits::backoff::Backoff,
    message_formatting,
};
use warren_group::{Group, JoinError, current_view};
use warren_net::conditions::ProcessConditions;
use warren_tunnel::peer_relay::APPROVAL_REQUIRED;

use crate::{
    identity::enrollment_client::{FailoverClient, GatewayRequestError},
    membership::advertise_address::AddressDetector,
    timeouts::MembershipTimeouts,
    uplink::UplinkStatus,
};

/// The task that joins the group and advertises the agent's address.
#[derive(Debug)]
pub(crate) struct MembershipTask {
    pub(crate) group: Group,
    pub(crate) enrollment_client: FailoverClient,
    pub(crate) me: AgentId,
    /// The agent's display name.
    pub(crate) name: String,
    /// The advertised `host:port`.
    pub(crate) address: String,
    /// Detects address changes. `None` if the address is fixed.
    pub(crate) address_detector: Option<AddressDetector>,
    pub(crate) conditions: ProcessConditions,
    pub(crate) uplink: watch::Receiver<UplinkStatus>,
    pub(crate) config: watch::Receiver<Arc<warren_agent_config::ReloadableConfig>>,
    pub(crate) timeouts: MembershipTimeouts,
}

/// The gateway's response to a discovery request: bootstrap the group, or join through these peers.
#[derive(Debug, PartialEq, Eq)]
struct Discovery {
    /// The epoch in which to bootstrap the group, or `None` to join it.
    bootstrap_epoch: Option<u64>,
    peers: Vec<(AgentId, String)>,
    /// IDs of the other agents that have had the group's log.
    log_holders: Vec<String>,
}

/// An attempt to join the group or to advertise this agent's address failed.
#[derive(Debug, thiserror::Error)]
enum MembershipError {
    #[error(transparent)]
    Gateway(#[from] GatewayRequestError),
    #[error(transparent)]
    Group(#[from] JoinError),
    #[error("no other agent in the group has advertised its address yet")]
    NoPeers,
    #[error(
        "the group's log may be on {}, which the gateway is waiting for; start or approve those agents, or revoke them if \
         they are permanently gone",
        .0.join(", ")
    )]
    HoldersUnreachable(Vec<String>),
    #[error(
        "{error}; the group's log is on {}; if those agents are permanently gone and not ephemeral, run \
         `warren agents revoke ID` for each, and the gateway restores the config on the new agents",
        log_holders.join(", ")
    )]
    FirstJoin {
        error: JoinError,
        log_holders: Vec<String>,
    },
}

impl MembershipTask {
    pub(crate) async fn run(mut self) {
        loop {
            let detector = self.address_detector.as_ref();
            let interval = self.timeouts.address_check_interval;
            let new_address = tokio::select! {
                new_address = wait_for_address_change(detector, &self.address, interval) => new_address,
                // This never completes. It is restarted whenever the address changes.
                () = self.join_and_advertise() => return,
                () = self.suspend_while_displaced() => return,
            };

            tracing::info!(
                address = new_address,
                previous_address = self.address,
                "local address changed, notifying the group"
            );
            self.group.set_peer_address(&new_address);
            self.address = new_address;
        }
    }

    /// Keeps this process out of the group while a gateway prefers another one with its identity.
    /// Never returns.
    async fn suspend_while_displaced(&self) {
        let mut uplink = self.uplink.clone();
        loop {
            self.group
                .set_suspended(uplink.borrow_and_update().is_displaced);
            if uplink.changed().await.is_err() {
                // Returning would end `run`, and cancel the join with it.
                return std::future::pending().await;
            }
        }
    }

    /// Joins the group and advertises the address, and does so again whenever the group is out of
    /// reach. Never returns.
    async fn join_and_advertise(&self) {
        self.join_with_retry().await;
        wait_until_member(self.group.watch_view(), self.me).await;
        tracing::info!(agent = %self.me, address = self.address, "joined the group");

        let mut discovered_at = Instant::now();
        let mut config = self.config.clone();
        loop {
            sleep(self.timeouts.cut_off_discovery_interval).await;

            // A reload may have brought a site key, which the gateway must know of.
            let has_reloaded = config.borrow_and_update().has_changed();
            if has_reloaded
                || !current_view(&self.group).quorum
                || self.group.is_epoch_outdated()
                || discovered_at.elapsed() >= self.timeouts.discovery_interval
            {
                self.join_with_retry().await;
                discovered_at = Instant::now();
            }
        }
    }

    /// Joins the group or updates this member's address, retrying until it succeeds.
    async fn join_with_retry(&self) {
        let mut backoff = Backoff::STANDARD;
        let mut rejected_backoff = Backoff::REJECTED;
        loop {
            // The tunnel may open while the request is in flight.
            let new_tunnel = wait_for_new_tunnel(self.uplink.clone());
            let Err(error) = self.try_join().await else {
                return;
            };

            if matches!(
                error,
                MembershipError::Gateway(GatewayRequestError::Rejected { .. })
            ) {
                let wait = rejected_backoff.next_delay(rand::random());
                tracing::error!(%error, retry_in = %message_formatting::display_duration(wait), "gateway rejected the request to join the group");
                // A gateway that accepts a tunnel no longer rejects this agent.
                let _ = timeout(wait, new_tunnel).await;
                continue;
            }

            let wait = backoff.next_delay(rand::random());
            if is_member(&current_view(&self.group)) {
                // This is not urgent: the group works, only an address may be stale.
                tracing::info!(%error, retry_in = %message_formatting::display_duration(wait), "failed to advertise peer address, retrying");
            } else {
                tracing::warn!(%error, retry_in = %message_formatting::display_duration(wait), "failed to join the group, retrying");
            }
            sleep(wait).await;
        }
    }

    async fn try_join(&self) -> Result<(), MembershipError> {
        let has_log = self.group.has_log();
        let discovered = match self.discover_peers(has_log).await {
            // A rejection by the gateway is final: a revoked agent must not rejoin through its
            // peers.
            Err(rejection @ GatewayRequestError::Rejected { .. }) => return Err(rejection.into()),
            discovered => discovered,
        };

        self.record_discovery(&discovered);

        if has_log {
            return self.readvertise(discovered).await;
        }

        // Without a log, only a gateway can decide between bootstrapping and joining. A guess could
        // start a second group.
        self.bootstrap_or_join(discovered?).await
    }

    fn record_discovery(&self, discovered: &Result<Discovery, GatewayRequestError>) {
        let needs_approval = matches!(
            discovered,
            Err(GatewayRequestError::AwaitingApproval { .. })
        );
        self.conditions.set(
            ConditionKind::ReplacementApprovalRequired,
            needs_approval.then_some(""),
        );

        if let Ok(discovery) = discovered {
            self.group.set_peer_hints(&discovery.peers);
        }
    }

    /// Updates the group's record of an agent that already has the log, if it is stale.
    async fn readvertise(
        &self,
        discovered: Result<Discovery, GatewayRequestError>,
    ) -> Result<(), MembershipError> {
        let view = current_view(&self.group);
        if self.is_member_record_current(&view) {
            // The group's record is current. Registering with the gateway only helps new agents
            // find this one.
            return Ok(discovered.map(|_| ())?);
        }

        // Use both sources: the gateway has the newest addresses, and the local log works without a
        // gateway.
        let (mut peers, gateway_result) = match discovered {
            Ok(discovery) => (discovery.peers, Ok(())),
            Err(error) => (Vec::new(), Err(error)),
        };
        let others = view.state.members.iter().filter(|(id, _)| **id != self.me);
        peers.extend(others.map(|(id, member)| (*id, member.peer_address.clone())));

        // The only member of a group needs no peers for this.
        self.group.join(&peers, self.timeouts.join).await?;
        // Retry until the gateway also has the address, because new agents get their peers from it.
        Ok(gateway_result?)
    }

    /// Starts the group or joins it for the first time, as the gateway has decided.
    async fn bootstrap_or_join(&self, discovery: Discovery) -> Result<(), MembershipError> {
        if let Some(epoch) = discovery.bootstrap_epoch {
            tracing::info!("bootstrapping the group");
            return Ok(self.group.bootstrap_at(epoch).await?);
        }

        let log_holders = discovery.log_holders;
        if discovery.peers.is_empty() {
            if log_holders.is_empty() {
                return Err(MembershipError::NoPeers);
            }
            return Err(MembershipError::HoldersUnreachable(log_holders));
        }

        let Err(error) = self.group.join(&discovery.peers, self.timeouts.join).await else {
            return Ok(());
        };

        // The gateway asks for an approval only if a member is connected, so none needs revoking.
        if log_holders.is_empty() || needs_approval(&error) {
            return Err(error.into());
        }
        Err(MembershipError::FirstJoin { error, log_holders })
    }

    /// Returns whether the group's record has this agent's current name, address and version.
    fn is_member_record_current(&self, view: &GroupView) -> bool {
        let Some(member) = view.state.members.get(&self.me) else {
            return false;
        };
        member.peer_address == self.address
            && member.name == self.name
            && member.version == warren_core::release::version()
    }

    async fn discover_peers(&self, has_log: bool) -> Result<Discovery, GatewayRequestError> {
        let peer_address = self.address.clone();
        let name = self.name.clone();
        let site_key = self.config.borrow().secrets.site_key.clone();
        let site_key_proof = site_key
            .map(|key| key.prove_possession(self.me))
            .unwrap_or_default()
            .into();

        let request = v1::DiscoverRequest {
            peer_address,
            has_log,
            name,
            site_key_proof,
        };
        let response = self
            .enrollment_client
            .call_any_gateway(|mut client| {
                let request = request.clone();
                async move { client.discover(request).await }
            })
            .await?;

        let keys: Vec<[u8; 32]> = response
            .signers
            .iter()
            .filter_map(|key| key[..].try_into().ok())
            .collect();
        self.group.set_gateway_keys(&keys);
        Ok(parse_discovery(response, self.me))
    }
}

/// Returns whether the gateway's relay has refused the join until an operator approves this agent.
/// The error keeps only the text of that refusal.
fn needs_approval(error: &JoinError) -> bool {
    error.to_string().contains(APPROVAL_REQUIRED)
}

/// Resolves once the number of verified tunnels has increased, counting from this call.
fn wait_for_new_tunnel(mut uplink: watch::Receiver<UplinkStatus>) -> impl Future<Output = ()> {
    // Read this outside the async block, or a tunnel that opens before the first poll is missed.
    let mut previous = uplink.borrow().verified;
    async move {
        // Compare with the latest count, not the first, so that a tunnel that replaces a lost one
        // counts too.
        let increased = uplink.wait_for(|status| {
            let has_increased = status.verified > previous;
            previous = status.verified;
            has_increased
        });
        if increased.await.is_err() {
            std::future::pending().await
        }
    }
}

/// Waits until this host no longer has the address `current` and reaches a gateway from a new
/// address. Returns the new address.
async fn wait_for_address_change(
    address_detector: Option<&AddressDetector>,
    current: &str,
    address_check_interval: Duration,
) -> String {
    let Some(address_detector) = address_detector else {
        return std::future::pending().await;
    };

    // Accept an address only after seeing it twice in a row. While one interface comes up, another
    // may briefly carry the route.
    let mut candidate = None;
    loop {
        sleep(address_check_interval).await;

        // A new route to the gateway is no reason to move, as long as this host still has the
        // advertised address.
        if is_local_address(current) {
            continue;
        }

        match address_detector.detect().await {
            Some(detected) if detected == current => candidate = None,
            Some(detected) if candidate.as_ref() == Some(&detected) => return detected,
            detected => candidate = detected,
        }
    }
}

/// Returns whether an interface of this host has the IP address in `address`.
fn is_local_address(address: &str) -> bool {
    let ip = address.parse().map(|address: SocketAddr| address.ip());
    ip.is_ok_and(|ip| UdpSocket::bind((ip, 0)).is_ok())
}

/// Resolves once `me` is a member in the group's view. Never resolves if the group stops before.
pub(crate) async fn wait_until_member(mut view: watch::Receiver<Arc<GroupView>>, me: AgentId) {
    if view
        .wait_for(|view| view.state.members.contains_key(&me))
        .await
        .is_err()
    {
        std::future::pending().await
    }
}

/// Returns whether the agent that holds this view is a member of the group.
pub(crate) fn is_member(view: &GroupView) -> bool {
    view.state.members.contains_key(&view.me)
}

/// Parses a discovery response, skipping this agent and peers with malformed IDs.
fn parse_discovery(response: v1::DiscoverResponse, me: AgentId) -> Discovery {
    let peers = response
        .peers
        .into_iter()
        .filter_map(|peer| Some((peer.id.parse().ok()?, peer.address)));
    Discovery {
        bootstrap_epoch: response.bootstrap.then_some(response.epoch),
        peers: peers.filter(|(id, _)| *id != me).collect(),
        log_holders: response.log_holders,
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn only_a_new_tunnel_ends_the_wait_after_a_rejection() {
        let with_tunnels = |verified| UplinkStatus {
            verified,
            ..UplinkStatus::default()
        };
        let uplink = watch::Sender::new(with_tunnels(2));
        let mut waiting = Box::pin(wait_for_new_tunnel(uplink.subscribe()));
        for (verified, has_ended) in [(2, false), (0, false), (1, true)] {
            uplink.send_replace(with_tunnels(verified));
            assert_eq!(
                waiting.as_mut().now_or_never().is_some(),
                has_ended,
                "{verified} tunnels"
            );
        }
        let not_polled_yet = wait_for_new_tunnel(uplink.subscribe());
        uplink.send_replace(with_tunnels(2));
        assert!(not_polled_yet.now_or_never().is_some());
    }

    #[test]
    fn discovery_skips_self_and_malformed_ids() {
        let me = AgentId::from_random(1);
        let peer = |id: String| v1::discover_response::Peer {
            id,
            address: "10.0.0.2:7400".into(),
        };
        let other = AgentId::from_random(2);
        let peers = vec![
            peer(me.to_string()),
            peer("??".into()),
            peer(other.to_string()),
        ];
        let parsed = parse_discovery(
            v1::DiscoverResponse {
                bootstrap: false,
                peers,
                ..Default::default()
            },
            me,
        );
        assert_eq!(
            parsed,
            Discovery {
                bootstrap_epoch: None,
                peers: vec![(other, "10.0.0.2:7400".into())],
                log_holders: Vec::new()
            }
        );
    }
}
