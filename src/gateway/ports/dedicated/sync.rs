//! Follows the store's table of dedicated ports, and closes the ports of callers that expire.

use std::{
    collections::BTreeSet,
    sync::{Arc, Weak},
    time::Instant,
};

use futures_util::future::BoxFuture;
use tokio::time::sleep;
use warren_fleet::metrics::{self, DedicatedPortState};
use warren_net::sampled;
use warren_store::{
    Changes, Credential, Follower, Keys, PortHolder, PortRecord, Result, Store, Table,
    clock::now_s, log_purge, retention::clock::read_retention_time,
};

use super::{
    DedicatedState, bind_leased_ports, report_store_error,
    restore::{load_suspension, mark_activity_periodically, record_lost_leases},
};
use crate::{Ingress, port_allocator::PortUse};

/// How long an expired caller stays in the store, in seconds. There can be one for every execution.
const EXPIRED_RETENTION_S: u64 = 60;

/// Opens and closes dedicated ports as their callers change.
#[derive(Debug)]
struct PortFollower(Weak<Ingress>);

impl Follower for PortFollower {
    fn apply<'a>(&'a self, store: &'a Store, changes: &'a Changes) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let Some(ingress) = self.0.upgrade() else {
                return Ok(());
            };
            load_suspension(&ingress, changes).await?;

            let ports = changes.keys(Table::Ports);
            let records = store.view().read(|records| records.dedicated_ports(&ports));
            let mut state = ingress.dedicated.state.lock();
            state.allocator.now_s = now_s();
            state.replace(&records, &ports);

            // The ports in an old outage file may have gone to other resources.
            let max_age = ingress.dedicated.max_unverified_age();
            if changes.read_at().is_some() || !store.view().is_older_than(max_age) {
                bind_leased_ports(
                    &ingress,
                    &mut state,
                    records.iter().map(|record| record.port.port),
                );
            }
            Ok(())
        })
    }
}

/// Makes the dedicated ports part of the store's view.
pub fn follow_view(ingress: &Arc<Ingress>) {
    let follower = PortFollower(Arc::downgrade(ingress));
    ingress.store.view().add_follower(follower);
}

/// Closes and releases dedicated ports as their time runs out. Never returns, because sessions
/// must also end while the gateway drains.
pub async fn run_dedicated_ports(ingress: Arc<Ingress>) {
    tokio::join!(
        close_invalid_ports(&ingress),
        release_expired_ports(&ingress),
        mark_activity_periodically(&ingress)
    );
}

/// Closes the ports of expired callers without waiting for the store, and all listeners once
/// the leases have not been verified for too long. Binds the others if necessary.
async fn close_invalid_ports(ingress: &Arc<Ingress>) {
    loop {
        sleep(ingress.timeouts.expiry_check_interval).await;

        let now_s = now_s();
        let journal = ingress.store.revocations().journal();
        let mut unavailable = 0;
        let mut state = ingress.dedicated.state.lock();
        let view = ingress.store.view();
        let is_verified = !view.is_older_than(ingress.dedicated.max_unverified_age());
        if is_verified {
            // During an outage, a port that was interrupted stays closed.
            let is_fresh = !view.is_stale();
            let ports: Vec<_> = state
                .leased
                .iter()
                .filter(|(_, leased)| is_fresh || leased.may_have_sessions)
                .map(|(port, _)| *port)
                .collect();
            bind_leased_ports(ingress, &mut state, ports);
        }

        let has_timed_out = view.is_older_than(ingress.dedicated.outage_timeout);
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

        let counts = state.allocator.counts();
        metrics::set_dedicated_ports(DedicatedPortState::Leased, counts.leased);
        metrics::set_dedicated_ports(DedicatedPortState::Quarantined, counts.quarantined);
        metrics::set_dedicated_ports(DedicatedPortState::Free, counts.free);
        metrics::set_dedicated_ports(DedicatedPortState::Unavailable, unavailable);
    }
}

async fn release_expired_ports(ingress: &Ingress) {
    let mut purged_at = Instant::now();
    loop {
        sleep(ingress.timeouts.check_interval).await;
        record_lost_leases(ingress).await;

        let is_due = {
            let state = ingress.dedicated.state.lock();
            let has_ended_lease = state
                .leased
                .values()
                .any(|leased| leased.lease.credential.has_ended());
            let is_purge_due = !state.versions.is_empty()
                && purged_at.elapsed() >= ingress.timeouts.purge_interval;
            has_ended_lease || is_purge_due
        };
        if !is_due {
            continue;
        }

        purged_at = Instant::now();
        match Box::pin(release_in_store(&ingress.store)).await {
            Ok(count) => log_purge("expired callers with dedicated ports", count),
            Err(error) => report_store_error(&error),
        }
    }
}

/// Releases the ports of expired callers. Returns how many callers it has deleted.
async fn release_in_store(store: &Store) -> Result<u64> {
    let time = read_retention_time(store).await?;
    store
        .dedicated_ports()
        .release_expired(EXPIRED_RETENTION_S, time)
        .await
}

impl DedicatedState {
    /// Applies what the store has for `ports`.
    ///
    /// An earlier lease that the store lacks was lost in a restore or failover of the database. Its
    /// client may still connect, so the port is quarantined, and never goes back to the caller that
    /// had it before.
    pub(super) fn replace(&mut self, records: &[PortRecord], ports: &Keys<u16>) {
        let mut held = BTreeSet::new();
        for record in records {
            self.apply(record);
            if let PortHolder::Caller(caller) = &record.holder {
                held.insert((record.port.port, caller.token_hash));
            }
        }

        for port in ports.among(&self.leased) {
            if held.contains(&(port, self.leased[&port].lease.token_hash())) {
                continue;
            }
            let Some(leased) = self.leased.remove(&port) else {
                continue;
            };

            self.has_seen_loss = true;
            self.unrecorded_loss = self.unrecorded_loss.max(self.version(port));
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
