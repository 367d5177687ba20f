//! The gateway URLs that an agent knows: the configured ones, and those that gateways have
//! advertised. Gateways send theirs in the trust update of the control session.

use std::time::Instant;

use serde::{Deserialize, Serialize};
use warren_core::limits::MAX_ADVERTISED_URLS;

use super::{GatewayHistory, TunnelSlot, Uplink};

/// Maximum number of learned URLs, unless more are in use.
const MAX_LEARNED_URLS: usize = 2 * MAX_ADVERTISED_URLS;
/// How long a learned URL is remembered after gateways have stopped advertising it.
const WITHDRAWN_RETENTION_S: u64 = 7 * 86_400;

/// A gateway's URL, with what an agent remembers about it across restarts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayAddress<U> {
    pub url: U,
    /// Whether the site has configured it. Such a URL is never forgotten.
    pub is_configured: bool,
    /// Whether it is configured, or has carried a tunnel.
    pub is_proven: bool,
    /// Since when advertisements have omitted it, in seconds since the Unix epoch.
    pub withdrawn_s: Option<u64>,
}

impl<U> GatewayAddress<U> {
    pub const fn configured(url: U) -> Self {
        Self {
            url,
            is_configured: true,
            is_proven: true,
            withdrawn_s: None,
        }
    }

    /// Whether it is in the latest advertisement, or there has been none.
    pub const fn is_current(&self) -> bool {
        self.withdrawn_s.is_none()
    }

    /// Whether the site and the gateways agree on it, so that it is dialed however often it fails.
    pub(super) const fn is_required(&self) -> bool {
        self.is_configured && self.is_current()
    }
}

impl<U: Clone + PartialEq> Uplink<U> {
    /// Records the URLs that a gateway advertises. `now_s` is in seconds since the Unix epoch. An
    /// empty list changes nothing. This may change the indexes of gateways.
    pub fn on_advertised(&mut self, urls: &[U], now: Instant, now_s: u64, random: u64) {
        if urls.is_empty() {
            return;
        }

        let urls = &urls[..urls.len().min(MAX_ADVERTISED_URLS)];
        let before = self.addresses();
        for GatewayHistory { address, .. } in &mut self.gateways {
            if urls.contains(&address.url) {
                address.withdrawn_s = None;
            } else if address.withdrawn_s.is_none() {
                address.withdrawn_s = Some(now_s);
            }
        }

        for url in urls {
            if self
                .gateways
                .iter()
                .all(|gateway| gateway.address.url != *url)
            {
                let learned = GatewayAddress {
                    url: url.clone(),
                    is_configured: false,
                    is_proven: false,
                    withdrawn_s: None,
                };
                self.gateways.push(GatewayHistory::new(learned));
            }
        }

        self.forget_withdrawn(now_s);
        if self.addresses() != before {
            self.random = random;
            self.add_slots(0, now);
            self.restart_rebalance(now);
        }
    }

    /// Returns the known URLs by gateway index. The configured ones come first.
    pub fn addresses(&self) -> Vec<GatewayAddress<U>> {
        self.gateways
            .iter()
            .map(|gateway| gateway.address.clone())
            .collect()
    }

    /// Returns the URL of the gateway with this index, as given by [`super::UplinkCommand::Dial`].
    pub fn url(&self, gateway: usize) -> &U {
        &self.gateways[gateway].address.url
    }

    /// Returns each URL that has a verified tunnel.
    pub fn urls_in_use(&self) -> Vec<U> {
        let in_use: Vec<_> = self
            .slots
            .iter()
            .filter_map(TunnelSlot::verified_gateway)
            .collect();
        let gateways = (0..self.gateways.len()).filter(|gateway| in_use.contains(gateway));
        gateways.map(|gateway| self.url(gateway).clone()).collect()
    }

    /// Forgets the learned URLs that were withdrawn long ago or exceed the limit, unless the agent
    /// depends on them.
    fn forget_withdrawn(&mut self, now_s: u64) {
        while let Some((withdrawn_s, gateway)) = self.oldest_unused() {
            let learned = self
                .gateways
                .iter()
                .filter(|known| !known.address.is_configured)
                .count();
            if learned <= MAX_LEARNED_URLS
                && now_s.saturating_sub(withdrawn_s) < WITHDRAWN_RETENTION_S
            {
                return;
            }
            self.remove_gateway(gateway);
        }
    }

    /// Returns when the oldest withdrawn URL that can be forgotten was withdrawn, and its index.
    fn oldest_unused(&self) -> Option<(u64, usize)> {
        let unused = self.gateways.iter().enumerate().filter(|(gateway, known)| {
            !known.address.is_configured
                && *gateway != self.last_verified
                && !self.slots.iter().any(|slot| {
                    slot.uses_gateway(*gateway) || slot.verified_gateway() == Some(*gateway)
                })
        });
        unused
            .filter_map(|(gateway, known)| Some((known.address.withdrawn_s?, gateway)))
            .min()
    }

    fn remove_gateway(&mut self, removed: usize) {
        self.gateways.remove(removed);
        self.draining.retain(|draining| draining.gateway != removed);
        let in_slots = self
            .slots
            .iter_mut()
            .flat_map(TunnelSlot::gateway_indexes_mut);
        let draining = self
            .draining
            .iter_mut()
            .map(|draining| &mut draining.gateway);
        for gateway in in_slots.chain(draining).chain([&mut self.last_verified]) {
            if *gateway > removed {
                *gateway -= 1;
            }
        }
    }
}
