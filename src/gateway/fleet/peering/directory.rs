//! What this gateway knows of its peers, whether or not it has a tunnel to them.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    time::{Duration, Instant},
};

use warren_core::id::GatewayId;
use warren_store::GatewayRecord;

use super::down_peers::DownPeers;

#[derive(Debug, Default)]
pub(super) struct PeerDirectory {
    /// The URL of each peer that has a working tunnel or recent heartbeats.
    addresses: BTreeMap<GatewayId, String>,
    /// The public URLs of the same peers, or `None` until the store has listed them.
    public_urls: Option<BTreeSet<String>>,
    down: DownPeers,
    /// The peers that last reported having agents.
    pub(super) with_agents: BTreeSet<GatewayId>,
}

impl PeerDirectory {
    /// Records which peers are alive, and returns the addresses of those that were before.
    pub(super) fn replace_alive(
        &mut self,
        alive: Vec<GatewayRecord>,
    ) -> BTreeMap<GatewayId, String> {
        self.public_urls = Some(alive.iter().map(|peer| peer.url.clone()).collect());

        let addresses = alive
            .into_iter()
            .map(|peer| (peer.id, peer.address))
            .collect();
        mem::replace(&mut self.addresses, addresses)
    }

    /// Records which peers have neither a tunnel nor recent heartbeats.
    pub(super) fn record_silent(
        &mut self,
        silent: BTreeSet<GatewayId>,
        own_heartbeat_age: Option<Duration>,
    ) {
        self.down.update(silent, own_heartbeat_age, Instant::now());
    }

    pub(super) fn has_alive_peers(&self) -> bool {
        !self.addresses.is_empty()
    }

    pub(super) fn address(&self, gateway: GatewayId) -> Option<String> {
        self.addresses.get(&gateway).cloned()
    }

    pub(super) fn public_urls(&self) -> Option<BTreeSet<String>> {
        self.public_urls.clone()
    }

    pub(super) fn is_down(&self, gateway: GatewayId) -> bool {
        self.down
            .confirmed(Instant::now())
            .any(|peer| peer == gateway)
    }

    pub(super) fn down_peers(&self) -> Vec<GatewayId> {
        self.down.confirmed(Instant::now()).collect()
    }
}
