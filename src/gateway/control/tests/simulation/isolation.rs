//! Runs the product's rule for a gateway without the store, and checks it against the faults.

use std::time::Duration;

use tokio::time::Instant;
use warren_store::{Isolation, StoreEvidence, StoreState};

use crate::{
    gateway::{Gateway, GatewayRef},
    world::World,
};

/// A feed is fresh for this long after a read has begun. All times are in milliseconds.
const MAX_FEED_AGE_MS: u64 = 2_000;
/// How soon a gateway must refuse sessions if only it has lost the store.
const MAX_LAG_MS: u64 = 15_000;

/// What one gateway process knows about its access to the store.
pub(crate) struct StoreAccess {
    pub(crate) feed_read_ms: Option<u64>,
    pub(crate) is_isolated: bool,
    state: StoreState,
    /// Stands for time 0. Only differences matter.
    origin: Instant,
    /// Since when the gateway has been cut off from a store that a peer can read.
    behind_since_ms: Option<u64>,
    /// When a fault last affected this gateway's reads more than those of its peers.
    disadvantaged_ms: Option<u64>,
}

impl StoreAccess {
    pub(crate) fn new() -> Self {
        Self {
            feed_read_ms: None,
            is_isolated: false,
            state: StoreState::default(),
            origin: Instant::now(),
            behind_since_ms: None,
            disadvantaged_ms: None,
        }
    }
}

impl World {
    pub(crate) fn update_isolation(&mut self, gateway: GatewayRef) {
        let index = gateway.index;
        let is_fresh = |gateway: &Gateway| {
            gateway
                .access
                .feed_read_ms
                .is_some_and(|at_ms| self.now <= at_ms + MAX_FEED_AGE_MS)
        };
        let evidence = if is_fresh(&self.gateways[index]) {
            StoreEvidence::Fresh
        } else if self.gateways.iter().any(is_fresh) {
            StoreEvidence::StaleBehindPeer
        } else {
            StoreEvidence::Stale
        };
        let access = &mut self.gateways[index].access;
        let now = access.origin + Duration::from_millis(self.now);
        access.state = access.state.next(evidence, now, Duration::ZERO);
        let state = access.state;
        let is_isolated = state.isolation() != Isolation::None;
        let was_isolated = std::mem::replace(&mut access.is_isolated, is_isolated);
        let result = self.check_isolation(index, was_isolated);
        self.check(result);
        match (was_isolated, is_isolated) {
            (false, true) => {
                self.record("isolated", format_args!("gateway {index}"));
                self.gateways[index].tunnels.clear();
                self.update(gateway, |_, _| ());
                for process in 0..self.agents.len() {
                    if self.agents[process].uplinks.contains(&index) {
                        self.agents[process]
                            .uplinks
                            .insert((index + 1) % self.gateways.len());
                    }
                }
            }
            (true, false) => self.record("current again", format_args!("gateway {index}")),
            (false, false) if state == StoreState::SharedOutage && self.store.is_down => {
                self.record(
                    "serving in a shared outage",
                    format_args!("gateway {index}"),
                );
            }
            _ => {}
        }
    }

    /// A gateway that alone has lost the store drains in time. A shared outage, a stall or a wrong
    /// clock isolates none.
    fn check_isolation(&mut self, index: usize, was_isolated: bool) -> Result<(), String> {
        let now = self.now;
        let can_read = |peer: &Gateway| !peer.is_cut_off && peer.access.feed_read_ms.is_some();
        let has_reader =
            !self.store.is_down && !self.store.is_slow && self.gateways.iter().any(can_read);
        let Gateway {
            access, is_cut_off, ..
        } = &mut self.gateways[index];
        access.behind_since_ms =
            (*is_cut_off && has_reader).then(|| access.behind_since_ms.unwrap_or(now));
        if *is_cut_off || self.store.is_slow {
            access.disadvantaged_ms = Some(now);
        }
        let is_recent = |at_ms| now < at_ms + MAX_LAG_MS;
        if !access.is_isolated && !access.behind_since_ms.is_none_or(is_recent) {
            return Err(format!(
                "gateway {index} serves, although only its peers have the store"
            ));
        }
        if access.is_isolated && !was_isolated && !access.disadvantaged_ms.is_some_and(is_recent) {
            return Err(format!(
                "gateway {index} drains, although no peer is better off"
            ));
        }
        Ok(())
    }
}
