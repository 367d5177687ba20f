//! Closes the ports of deleted callers while this gateway cannot read a shared store.
//!
//! A peer gateway that can read the store reports which leases still exist. If none can, then
//! either the store is down and nothing is being deleted, or this gateway is isolated. It cannot
//! tell which, so the ports and their sessions continue for a limited time.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::time::sleep;
use tracing::info;
use warren_net::sampled;
use warren_store::clock::now_s;

use super::{LeasedPort, MAX_STALENESS};
use crate::{
    ingress::Ingress,
    metrics::{DedicatedPortEvent, count_dedicated_port_event},
    peering::port_sync::LeaseHolders,
};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

impl Ingress {
    /// Never returns.
    pub(super) async fn check_leases_during_outages(&self) {
        let limit = self.dedicated.outage_timeout;
        loop {
            sleep(CHECK_INTERVAL).await;
            if self.is_port_table_fresh(MAX_STALENESS) {
                continue;
            }
            // List these first, because the peer's response may lack a later lease.
            let served = self.served_leases();
            if served.is_empty() {
                continue;
            }
            let asked_at = Instant::now();
            let current = self.dispatcher.peers.fetch_leases_from_peers().await;
            if current.is_some() || !self.are_leases_verified(limit) {
                self.interrupt_unconfirmed(&served, current.as_ref());
            }
            if current.is_some() {
                *self.dedicated.confirmed_at.lock() = Some(asked_at);
            }
        }
    }

    fn served_leases(&self) -> LeaseHolders {
        let now_s = now_s();
        let state = self.dedicated.state.lock();
        let served = state
            .leased
            .iter()
            .filter(|(_, leased)| leased.may_have_sessions && leased.lease.is_valid(now_s));
        served
            .map(|(port, leased)| (*port, leased.lease.token_hash()))
            .collect()
    }

    /// Ends the sessions of the `served` leases that a peer does not list as `current`.
    fn interrupt_unconfirmed(&self, served: &LeaseHolders, current: Option<&LeaseHolders>) {
        for (port, leased) in &mut self.dedicated.state.lock().leased {
            let is_in =
                |holders: &LeaseHolders| holders.get(port) == Some(&leased.lease.token_hash());
            if !is_in(served) || current.is_some_and(is_in) {
                continue;
            }
            let principal = leased.lease.credential.principal();
            let caller = &*principal.name;
            if current.is_some() {
                info!(
                    caller,
                    "closing a dedicated port that a peer gateway reports as released"
                );
            } else {
                count_dedicated_port_event(DedicatedPortEvent::OutageTimeout);
                sampled!(
                    warn,
                    caller,
                    "ending the sessions of a dedicated port that cannot be verified"
                );
            }
            leased.interrupt();
        }
    }
}

impl LeasedPort {
    /// Closes the port and ends its sessions. It opens again if the store turns out to have the
    /// lease.
    fn interrupt(&mut self) {
        self.listening = None;
        self.may_have_sessions = false;
        self.lease.close();
        self.lease = Arc::new(self.lease.detached_copy());
    }
}
