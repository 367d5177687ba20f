//! Rows that a gateway has just committed, and gives to its own view and to those of its peers.
//!
//! They can be lost, or arrive late and in any order. So they never replace a later row: a port has
//! a version, and a caller whose token is revoked is not created again. The next read of the feed
//! reads them from the store, which has the last word.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::{
    Records, View,
    saver::Unsaved,
    update::{Rows, Update},
};
use crate::{CallerRecord, Keys, PortRecord, Revocation, Table};

/// What one transaction has changed. Gateways send this to each other as JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommittedRows {
    pub caller: Option<CallerChange>,
    pub ports: Vec<PortRecord>,
}

/// A change to a caller that is never updated, such as a lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CallerChange {
    Created(CallerRecord),
    /// `at_ms` is the Unix time in its revocations, in milliseconds.
    Deleted {
        caller: CallerRecord,
        at_ms: u64,
    },
}

impl View<'_> {
    /// Applies rows without reading the store. Returns whether they are in effect. Waits for 1.5
    /// seconds at most. Cancel safe.
    pub async fn apply_committed(self, rows: &CommittedRows) -> bool {
        let state = self.state;
        if let Some(CallerChange::Deleted { caller, at_ms }) = &rows.caller {
            let journal = self.store.revocations().journal();
            journal.add_committed(Revocation::of_caller(caller, None, *at_ms));
        }

        // The followers must get everything before they get a part.
        if state.read_time.lock().is_none() {
            return false;
        }

        // This batch is never finished, so that the next update reads its rows.
        let changes = state.changes.batch_of(rows.keys());
        let apply = async {
            let mut applying = state.applying.lock().await;
            if let Some(overtaking) = &mut *applying {
                overtaking.push(rows.clone());
            }

            rows.apply_to(&mut state.records.write(), &mut state.unsaved.lock());
            self.notify_followers(&changes).await
        };
        matches!(timeout(state.timeouts.stale, apply).await, Ok(Ok(())))
    }
}

impl CommittedRows {
    /// Returns the JSON form.
    pub fn encode(&self) -> Vec<u8> {
        // Serialization fails only for map keys that are not strings.
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Returns `None` for anything but [`Self::encode`]'s output, such as that of a later version.
    pub fn decode(json: &[u8]) -> Option<Self> {
        serde_json::from_slice(json).ok()
    }

    fn keys(&self) -> BTreeMap<Table, BTreeSet<String>> {
        let mut keys = BTreeMap::<_, BTreeSet<_>>::new();
        if let Some(CallerChange::Created(caller) | CallerChange::Deleted { caller, .. }) =
            &self.caller
        {
            keys.entry(Table::Callers)
                .or_default()
                .insert(caller.id.to_string());
        }
        for record in &self.ports {
            keys.entry(Table::Ports)
                .or_default()
                .insert(record.port.port.to_string());
        }
        keys
    }

    /// Applies the rows of which `records` has no later version.
    pub(super) fn apply_to(&self, records: &mut Records, unsaved: &mut Unsaved) {
        let mut update = Update::default();
        match &self.caller {
            Some(CallerChange::Created(caller)) if !records.is_revoked(&caller.token_hash) => {
                update
                    .callers
                    .values
                    .push((caller.id, Arc::new(caller.clone())));
            }
            Some(CallerChange::Deleted { caller, .. }) => {
                update.callers = Rows::new(Keys::Only([caller.id].into()), []);
            }
            Some(CallerChange::Created(_)) | None => {}
        }

        for record in &self.ports {
            let port = record.port.port;
            if records.port_version(port) < Some(record.version) {
                update.ports.values.push((port, record.clone()));
            }
        }

        records.apply(&update);
        unsaved.add(update, false);
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng, rngs::StdRng};
    use warren_core::config::SourceAcl;

    use super::*;
    use crate::{
        Changes, DedicatedPort, PortHolder, PortSaveOutcome, Store,
        testing::{name, open_test_store, test_caller_record, test_group_id},
    };

    const PORTS: u16 = 3;

    /// One gateway makes leases, and its peer gets their rows over a bad network.
    struct Simulation {
        writer: Store,
        peer: Store,
        leases: Vec<(CallerRecord, u16)>,
        in_transit: Vec<CommittedRows>,
        /// A read of the peer whose rows have not been applied yet.
        read: Option<(Changes, Update)>,
        delivered: Vec<CommittedRows>,
        released: Vec<CallerRecord>,
    }

    impl Simulation {
        async fn create(&mut self, number: u8, port: u16) {
            let lease = CallerRecord {
                is_lease: true,
                dedicated_port: Some(SourceAcl::Open),
                ..test_caller_record(number)
            };
            let claimed = DedicatedPort {
                port,
                group: test_group_id(),
                resource: lease.name.clone(),
            };

            let outcome = self.writer.create_lease(&lease, Some(&claimed), 0).await;
            if let PortSaveOutcome::Saved(ports) = outcome.unwrap() {
                self.leases.push((lease.clone(), port));
                let caller = Some(CallerChange::Created(lease));
                self.in_transit.push(CommittedRows { caller, ports });
            }
        }

        async fn release(&mut self, index: usize) {
            let (caller, port) = self.leases.swap_remove(index);
            self.writer.release_lease(&caller).await.unwrap();

            let keys = Keys::Only([port].into());
            let ports = self.writer.dedicated_ports().list_changed(&keys).await;
            self.released.push(caller.clone());
            self.in_transit.push(CommittedRows {
                caller: Some(CallerChange::Deleted { caller, at_ms: 1 }),
                ports: ports.unwrap(),
            });
        }

        async fn deliver(&mut self, index: usize) {
            let rows = CommittedRows::decode(&self.in_transit.swap_remove(index).encode()).unwrap();
            assert!(self.peer.view().apply_committed(&rows).await);
            self.delivered.push(rows);
        }

        async fn advance_read(&mut self, is_reset: bool) {
            let view = self.peer.view();
            if let Some((changes, update)) = self.read.take() {
                return view.finish_update(changes, Ok(update)).await.unwrap();
            }

            self.peer.changes().poll().await.unwrap();
            let changes = if is_reset {
                self.peer.changes().subscribe(&[]).take()
            } else {
                view.state.changes.take()
            };
            let update = view.begin_update(&changes).await.unwrap();
            self.read = Some((changes, update));
        }

        /// Checks that whatever has been delivered is in effect, unless a later change is.
        fn check(&self, records: &Records, seed: u64) {
            for rows in &self.delivered {
                match rows.caller.as_ref().unwrap() {
                    CallerChange::Created(lease) if self.released.contains(lease) => {}
                    CallerChange::Created(lease) => {
                        assert!(
                            records.token_owner(&lease.token_hash).is_some(),
                            "seed {seed}"
                        );
                    }
                    CallerChange::Deleted { caller, .. } => {
                        assert!(
                            records.token_owner(&caller.token_hash).is_none(),
                            "seed {seed}"
                        );
                        assert!(records.caller(caller.id).is_none(), "seed {seed}");
                    }
                }

                for record in &rows.ports {
                    let known = records.port_version(record.port.port);
                    assert!(known >= Some(record.version), "seed {seed}");
                }
            }
        }
    }

    #[tokio::test]
    async fn lost_late_and_reordered_rows_never_undo_a_later_one() {
        for seed in 0..12 {
            let dir = tempfile::tempdir().unwrap();
            let mut rng = StdRng::seed_from_u64(seed);
            let mut sim = Simulation {
                writer: open_test_store(&dir).await,
                peer: open_test_store(&dir).await,
                leases: Vec::new(),
                in_transit: Vec::new(),
                read: None,
                delivered: Vec::new(),
                released: Vec::new(),
            };
            sim.peer.view().refresh().await.unwrap();

            for step in 0..120 {
                let lease = rng.random_range(0..PORTS.into());
                let message = rng.random_range(0..sim.in_transit.len().max(1));
                match rng.random_range(0..12) {
                    0..3 => sim.create(step, rng.random_range(1..=PORTS)).await,
                    3..6 if lease < sim.leases.len() => sim.release(lease).await,
                    6..9 if !sim.in_transit.is_empty() => sim.deliver(message).await,
                    9 if !sim.in_transit.is_empty() => drop(sim.in_transit.swap_remove(message)),
                    _ => sim.advance_read(rng.random_ratio(1, 4)).await,
                }
                sim.peer.view().read(|records| sim.check(records, seed));
            }

            // The feed makes up for all that was lost.
            if sim.read.is_some() {
                sim.advance_read(false).await;
            }
            let view = sim.peer.view();
            view.refresh().await.unwrap();
            let stored = sim.writer.dedicated_ports().list_changed(&Keys::All).await;
            let mut stored = stored.unwrap();
            stored.sort_by_key(|record| record.port.port);
            assert_eq!(view.read(|it| it.dedicated_ports(&Keys::All)), stored);
            for lease in &sim.released {
                assert!(view.read(|it| it.caller(lease.id).is_none()), "seed {seed}");
            }
        }
    }

    #[tokio::test]
    async fn rows_that_the_store_has_lost_last_only_until_the_next_read() {
        let dir = tempfile::tempdir().unwrap();
        let store = open_test_store(&dir).await;
        let view = store.view();
        view.refresh().await.unwrap();

        let lease = test_caller_record(1);
        let group = test_group_id();
        let rows = CommittedRows {
            caller: Some(CallerChange::Created(lease.clone())),
            ports: vec![PortRecord {
                port: DedicatedPort {
                    port: 1,
                    group,
                    resource: name("db"),
                },
                holder: PortHolder::Caller(Box::new(lease.clone())),
                tenant: warren_core::id::Tenant::Group(group),
                version: 1,
            }],
        };
        let known = || view.read(|it| (it.caller(lease.id).is_some(), it.port_version(1)));
        assert!(view.apply_committed(&rows).await);
        assert_eq!(known(), (true, Some(1)));

        view.refresh().await.unwrap();
        assert_eq!(known(), (false, None));
    }
}
