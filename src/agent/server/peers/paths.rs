//! The links to all peers, and the conditions and metrics that show which path each one takes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::sync::watch;
use warren_agent_records::metrics;
use warren_core::{condition::ConditionKind, group::view::GroupView, id::AgentId};
use warren_group::PeerChannel;
use warren_net::{conditions::ProcessConditions, tick::sleep_until_tick};

use super::{link::PeerLink, relay_endpoint::RelayEndpoint};

/// Maximum number of links. Further peers are reached only directly.
const MAX_LINKS: usize = 1_024;
const REPORT_INTERVAL: Duration = Duration::from_millis(400);

/// The links by peer and address. A join request may try an address that is stale or false, which
/// must not count against the peer's real one.
type LinksByAddress = BTreeMap<(AgentId, String), Arc<PeerLink>>;

/// Adds the relay to the direct channels to peers. Cheap to clone. By default, the relay is off.
#[derive(Debug, Clone, Default)]
pub(crate) struct PeerPaths {
    endpoint: Option<RelayEndpoint>,
    links: Arc<Mutex<LinksByAddress>>,
}

impl PeerPaths {
    /// `endpoint` is `None` if the relay is turned off.
    pub(crate) fn new(endpoint: Option<RelayEndpoint>) -> Self {
        Self {
            endpoint,
            links: Arc::default(),
        }
    }

    /// Returns a channel that prefers `direct` and falls back to the relay.
    pub(super) fn with_fallback(
        &self,
        peer: AgentId,
        address: &str,
        direct: PeerChannel,
        tls: &Arc<ClientConfig>,
    ) -> PeerChannel {
        let Some(endpoint) = &self.endpoint else {
            return direct;
        };

        let key = (peer, address.to_owned());
        let mut links = self.links.lock();
        if let Some(link) = links.get(&key) {
            return link.channel(direct);
        }
        if links.len() >= MAX_LINKS {
            return direct;
        }

        let link = Arc::new(PeerLink::new(peer, address, direct.clone()));
        links.insert(key.clone(), link.clone());
        let channel = link.channel(direct);

        let all = self.links.clone();
        let endpoint = endpoint.clone();
        let tls = tls.clone();
        tokio::spawn(async move {
            Box::pin(link.run(&endpoint, &tls)).await;
            all.lock().remove(&key);
        });
        channel
    }

    pub(super) fn relay_delay(&self, peer: AgentId) -> Duration {
        let links = self.links.lock();
        let to_peer = links
            .range((peer, String::new())..)
            .take_while(|((id, _), _)| *id == peer);
        to_peer
            .map(|(_, link)| link.relay_delay())
            .max()
            .unwrap_or_default()
    }

    /// Returns the peers whose traffic goes through the relay.
    pub(crate) fn relayed_peers(&self) -> BTreeSet<AgentId> {
        let links = self.links.lock();
        links
            .iter()
            .filter(|(_, link)| link.status().is_relayed)
            .map(|((peer, _), _)| *peer)
            .collect()
    }

    /// Keeps the conditions and gauges current. Never returns.
    pub(crate) async fn report(
        self,
        view: watch::Receiver<Arc<GroupView>>,
        conditions: ProcessConditions,
    ) {
        ::metrics::counter!(metrics::RELAY_FAILURES_TOTAL).increment(0);
        loop {
            let current = view.borrow().clone();
            self.publish(&current, &conditions);
            sleep_until_tick(REPORT_INTERVAL).await;
        }
    }

    fn publish(&self, view: &GroupView, conditions: &ProcessConditions) {
        let mut relayed = BTreeMap::new();
        let mut unapproved = None;
        for ((peer, _), link) in self.links.lock().iter() {
            let status = link.status();
            if status.is_relayed
                && let Some(member) = view.state.members.get(peer)
            {
                relayed.insert(
                    *peer,
                    format!("to {} ({})", member.name, status.direct_error),
                );
            } else if status.needs_approval && !view.state.members.contains_key(&view.me) {
                unapproved = Some(status.direct_error);
            }
        }

        let direct = view
            .reachable_peers
            .iter()
            .filter(|peer| !relayed.contains_key(*peer))
            .count();
        ::metrics::gauge!(metrics::PEERS, "path" => "direct").set(direct as f64);
        ::metrics::gauge!(metrics::PEERS, "path" => "relay").set(relayed.len() as f64);

        let detail = relayed.into_values().collect::<Vec<_>>().join(", ");
        conditions.set(
            ConditionKind::PeerRelayed,
            (!detail.is_empty()).then_some(detail.as_str()),
        );
        conditions.set(ConditionKind::RelayApprovalRequired, unapproved.as_deref());
    }
}
