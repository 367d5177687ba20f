//! Follows the store's table of dedicated ports, and closes the ports of callers that expire.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::BoxFuture;
use tokio::time::sleep;
use warren_net::sampled;
use warren_store::{
    Credential, Keys, PortHolder, PortRecord, Table, clock::now_s, log_purge, with_cached_reads,
};

use super::{DedicatedState, LeasedPort, MAX_STALENESS, report_store_error};
use crate::{
    ingress::{Ingress, port_allocator::PortUse},
    metrics,
    peering::port_sync::LeaseTable,
};

/// Interval between checks for expired callers, and for ports that could not be bound.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between releases of the ports that have closed because their callers expired.
const RELEASE_INTERVAL: Duration = Duration::from_secs(1);
/// How long an expired caller stays in the store, in seconds. There can be one for every execution.
const EXPIRED_RETENTION_S: u64 = 60;
const PURGE_INTERVAL: Duration = Duration::from_secs(30);

impl Ingress {
    /// Opens the dedicated ports that are in the store, or during an outage in a recent local copy.
    /// If that fails, [`Self::run_dedicated_ports`] does it later.
    pub async fn load_dedicated_ports(self: &Arc<Self>) {
        let max_age = self.dedicated.max_unverified_age();
        let copy_read_at = self.store.copy_read_at().map(|at| at.into_std());
        self.read_ports(copy_read_at.filter(|at| at.elapsed() < max_age))
            .await;
    }

    /// Opens and closes dedicated ports as their callers change. Never returns, because sessions
    /// must also end while the gateway drains.
    pub async fn run_dedicated_ports(self: Arc<Self>) {
        self.dispatcher
            .peers
            .port_sync()
            .set_table(Arc::<Self>::downgrade(&self));
        tokio::join!(
            self.follow_port_changes(),
            self.close_invalid_ports(),
            self.release_expired_ports(),
            self.mark_activity_periodically()
        );
    }

    async fn follow_port_changes(self: &Arc<Self>) {
        let mut changes = self.dedicated.changes.clone();
        let port_sync = self.dispatcher.peers.port_sync();
        loop {
            tokio::select! {
                // Even a read that finds no change shows that the copy is current.
                () = changes.next_read() => {}
                () = port_sync.requested() => {
                    if let Err(error) = self.store.changes().poll().await {
                        report_store_error(&error);
                    }
                }
            }
            self.read_ports(None).await;
        }
    }

    /// Applies the changes that the feed has read, or the local copy that was current at
    /// `copy_read_at`.
    async fn read_ports(self: &Arc<Self>, copy_read_at: Option<Instant>) {
        let changes = self.dedicated.changes.take();
        let ports = changes.keys(Table::Ports);
        let known = self.dedicated.state.lock().leased_versions(&ports);
        let read = Box::pin(async {
            self.load_suspension().await?;
            self.store.dedicated_ports().list_changed(&ports).await
        });
        // Only a store that no other gateway changes is as good as its local copy.
        let stored = if self.store.is_shared() && copy_read_at.is_none() {
            read.await
        } else {
            with_cached_reads(read).await
        };
        let Ok(stored) = stored.inspect_err(report_store_error) else {
            return;
        };
        let mut state = self.dedicated.state.lock();
        if let Some(store_s) = stored.now_s {
            state.clock_offset_s = store_s.wrapping_sub(now_s());
        }
        state.allocator.now_s = now_s().wrapping_add(state.clock_offset_s);
        state.replace(&stored.records, &known);
        self.bind_leased_ports(
            &mut state,
            stored.records.iter().map(|record| record.port.port),
        );
        if let Some(read_at) = changes.read_at().map(|at| at.into_std()).or(copy_read_at) {
            self.dispatcher.peers.port_sync().record_read(read_at);
        }
        changes.finish();
    }

    /// Closes the ports of expired callers without waiting for the store, and all listeners once
    /// the leases have not been verified for too long. Binds the others if necessary.
    async fn close_invalid_ports(self: &Arc<Self>) {
        loop {
            sleep(CHECK_INTERVAL).await;
            let now_s = now_s();
            let journal = self.store.revocations().journal();
            let mut unavailable = 0;
            let mut state = self.dedicated.state.lock();
            let is_verified = self.is_port_table_fresh(self.dedicated.max_unverified_age());
            if is_verified {
                // During an outage, a port that was interrupted stays closed.
                let is_fresh = self.is_port_table_fresh(MAX_STALENESS);
                let open = state
                    .leased
                    .iter()
                    .filter(|(_, leased)| is_fresh || leased.may_have_sessions);
                let ports: Vec<_> = open.map(|(port, _)| *port).collect();
                self.bind_leased_ports(&mut state, ports);
            }
            let has_timed_out = !self.is_port_table_fresh(self.dedicated.outage_timeout);
            for leased in state.leased.values_mut() {
                if let Some(lease) = leased.lease.replace_if_unexpired(now_s) {
                    leased.lease = Arc::new(lease);
                }
                // During an outage, the journal may know more than the copy of the table.
                let token = Credential::Token(leased.lease.token_hash());
                let is_valid = leased.lease.is_valid(now_s) && !journal.is_revoked(&token, now_s);
                if !is_valid {
                    leased.lease.close();
                } else if has_timed_out && leased.may_have_sessions {
                    leased.interrupt();
                }
                if !is_valid || !is_verified {
                    leased.listening = None;
                }
                unavailable += usize::from(is_valid && leased.listening.is_none());
            }
            for (label, count) in state
                .allocator
                .counts()
                .into_iter()
                .chain([("unavailable", unavailable)])
            {
                metrics::set_dedicated_ports(label, count);
            }
        }
    }

    async fn release_expired_ports(&self) {
        let mut purged_at = Instant::now();
        loop {
            sleep(RELEASE_INTERVAL).await;
            let is_due = {
                let state = self.dedicated.state.lock();
                state
                    .leased
                    .values()
                    .any(|leased| leased.lease.credential.has_ended())
                    || !state.versions.is_empty() && purged_at.elapsed() >= PURGE_INTERVAL
            };
            if is_due {
                purged_at = Instant::now();
                let release = async {
                    let time = self.store.read_retention_time().await?;
                    let ports = self.store.dedicated_ports();
                    ports.release_expired(EXPIRED_RETENTION_S, time).await
                };
                match Box::pin(release).await {
                    Ok(count) => log_purge("expired callers with dedicated ports", count),
                    Err(error) => report_store_error(&error),
                }
            }
        }
    }
}

impl LeaseTable for Ingress {
    fn update_ports(self: Arc<Self>, ports: BTreeSet<u16>) -> BoxFuture<'static, bool> {
        Box::pin(async move {
            let keys = Keys::Only(ports.clone());
            let stored = self.store.dedicated_ports().list_changed(&keys).await;
            let Ok(stored) = stored.inspect_err(report_store_error) else {
                return false;
            };
            let mut state = self.dedicated.state.lock();
            stored.records.iter().for_each(|record| state.apply(record));
            self.bind_leased_ports(&mut state, ports);
            true
        })
    }
}

impl DedicatedState {
    /// Returns the version of each of `ports` that is leased.
    fn leased_versions(&self, ports: &Keys<u16>) -> BTreeMap<u16, u64> {
        let ports: Vec<_> = match ports {
            Keys::All => self.leased.keys().collect(),
            Keys::Only(ports) => ports
                .iter()
                .filter(|port| self.leased.contains_key(port))
                .collect(),
        };
        ports
            .into_iter()
            .filter_map(|port| Some((*port, self.version(*port)?)))
            .collect()
    }

    /// Applies a read of the store. `known` has the leases that it must confirm, as they were before
    /// it began.
    ///
    /// An earlier lease that the store lacks was lost in a restore or failover of the database. Its
    /// client may still connect, so the port is quarantined, and never goes back to the caller that
    /// had it before.
    pub(super) fn replace(&mut self, records: &[PortRecord], known: &BTreeMap<u16, u64>) {
        records.iter().for_each(|record| self.apply(record));
        let held = records.iter().filter_map(|record| match &record.holder {
            PortHolder::Caller(caller) => Some((record.port.port, caller.token_hash)),
            PortHolder::Released { .. } => None,
        });
        let held: BTreeSet<_> = held.collect();
        for (&port, &version) in known {
            let is_lost = |leased: &LeasedPort| !held.contains(&(port, leased.lease.token_hash()));
            if self.version(port) != Some(version) || !self.leased.get(&port).is_some_and(is_lost) {
                continue;
            }
            let Some(leased) = self.leased.remove(&port) else {
                continue;
            };
            self.set_use(
                port,
                PortUse::Retired {
                    owner: leased.owner.clone(),
                    at_s: self.allocator.now_s,
                },
            );
            sampled!(
                warn,
                caller = &*leased.lease.credential.principal().name,
                "closing a dedicated port that the store has lost"
            );
        }
    }
}
