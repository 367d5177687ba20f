//! Assigns dedicated ports to a caller, and takes them back.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use thiserror::Error;
use warren_core::{config_reader::format_duration, id::CallerId};
use warren_gateway_config::config::PortRange;
use warren_net::listener::Listener;
use warren_net::sampled;
use warren_store::{CallerRecord, DedicatedPort, PortHolder, PortRecord, PortSaveOutcome, StoreError};

use super::pool::{PortRequest, PortShortage};
use crate::{
    ingress::{Ingress, IngressError, IngressInner, bind},
    metrics::{DedicatedPortEvent, count_dedicated_port_event},
    sessions::ResourceKey,
};

/// Maximum number of claims for one request. A claim fails if a peer gateway was faster.
const MAX_CLAIM_ATTEMPTS: usize = 8;
/// Maximum number of ports that one request skips because other processes use them.
const MAX_SKIPPED_PORTS: usize = 256;

/// Why a caller could not get its dedicated ports. Nothing was changed.
#[derive(Debug, Error)]
pub enum LeaseError {
    #[error(
        "the dedicated port range {range} is exhausted: every port is in use or was released in the last {}; \
         delete unused callers, try again later, or expand `ingress.dedicated_ports` in the gateway's config file",
        format_duration(*quarantine)
    )]
    Exhausted { range: PortRange, quarantine: Duration },
    #[error(
        "this customer's share of the dedicated port range is exhausted: it holds {held} ports, including \
         recently released ones; delete unused callers, try again later, or expand `ingress.dedicated_ports` \
         in the gateway's config file"
    )]
    QuotaExceeded { held: usize },
    #[error("other gateways took the chosen ports first; try again")]
    Contended,
    #[error("another request has changed or deleted the caller; try again")]
    CallerChanged,
    #[error(transparent)]
    Bind(IngressError),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Ports that are bound but not claimed yet. Dropping this frees them.
struct PortReservation<'a> {
    ingress: &'a IngressInner,
    ports: Vec<DedicatedPort>,
    listeners: Vec<Listener>,
}

impl Ingress {
    /// Creates `caller`, or replaces `previous` with it, and gives it a port for each resource that it names.
    /// It keeps the ports that it has, unless its token has changed.
    ///
    /// Returns all of its ports, which by then accept connections here and at every peer gateway that responds.
    ///
    /// # Errors
    ///
    /// Fails if too few ports are available, or if the store rejects the caller.
    pub async fn lease_ports(
        &self,
        previous: Option<&CallerRecord>,
        caller: &CallerRecord,
    ) -> Result<Vec<DedicatedPort>, LeaseError> {
        let inner = &self.inner;
        let mut missing: BTreeSet<_> = caller
            .allow
            .iter()
            .filter_map(|grant| Some(ResourceKey { group: grant.group, resource: grant.resource.clone()? }))
            .collect();
        if previous.is_some_and(|previous| previous.token_hash == caller.token_hash) {
            for (_, held) in inner.store.dedicated_ports().list_held(Some(caller.id)).await? {
                missing.remove(&ResourceKey { group: held.group, resource: held.resource });
            }
        }
        let records = inner.claim_ports(previous, caller, &missing).await.inspect_err(|error| {
            if matches!(error, LeaseError::Exhausted { .. } | LeaseError::QuotaExceeded { .. }) {
                count_dedicated_port_event(DedicatedPortEvent::Exhausted);
                sampled!(warn, caller = caller.label(), %error, "no dedicated port is available");
            }
        })?;
        inner.dispatcher.peers().sync_ports_at_peers().await;
        let held = records.into_iter().filter(|record| matches!(record.holder, PortHolder::Caller(_)));
        Ok(held.map(|record| record.port).collect())
    }

    /// Deletes a caller, closes its dedicated ports and ends their sessions. Peer gateways follow at their next
    /// poll of the store.
    ///
    /// # Errors
    ///
    /// Fails if the caller does not exist or the store cannot be written.
    pub async fn release_ports(&self, caller: CallerId) -> Result<(), StoreError> {
        let released = self.inner.store.dedicated_ports().delete_caller(caller).await?;
        let mut state = self.inner.dedicated.state.lock();
        released.iter().for_each(|record| state.apply(record));
        Ok(())
    }
}

impl IngressInner {
    async fn claim_ports(
        self: &Arc<Self>,
        previous: Option<&CallerRecord>,
        caller: &CallerRecord,
        resources: &BTreeSet<ResourceKey>,
    ) -> Result<Vec<PortRecord>, LeaseError> {
        let (mut skipped, quarantine_s) = (BTreeSet::new(), self.dedicated.quarantine.as_secs());
        let sync = self.dispatcher.peers().port_sync();
        for attempt in 0..MAX_CLAIM_ATTEMPTS {
            if attempt > 0 {
                sync.wait_until_fresh(Duration::ZERO).await;
            }
            let reservation = match self.reserve_dedicated_ports(resources, &mut skipped) {
                // The copy of the table may lack the latest releases.
                Err(LeaseError::Exhausted { .. } | LeaseError::QuotaExceeded { .. }) if attempt == 0 => {
                    continue;
                }
                reservation => reservation?,
            };
            match self
                .store
                .dedicated_ports()
                .save_caller(previous, caller, &reservation.ports, quarantine_s)
                .await?
            {
                PortSaveOutcome::Saved(records) => {
                    self.open_claimed_ports(reservation, &records, caller);
                    return Ok(records);
                }
                PortSaveOutcome::PortTaken(port) => {
                    count_dedicated_port_event(DedicatedPortEvent::Conflict);
                    skipped.insert(port);
                }
                PortSaveOutcome::CallerChanged => return Err(LeaseError::CallerChanged),
            }
        }
        Err(LeaseError::Contended)
    }

    /// Binds a port for each resource. Adds the ports that other processes use to `skipped`.
    fn reserve_dedicated_ports(
        &self,
        resources: &BTreeSet<ResourceKey>,
        skipped: &mut BTreeSet<u16>,
    ) -> Result<PortReservation<'_>, LeaseError> {
        let mut reservation = PortReservation { ingress: self, ports: Vec::new(), listeners: Vec::new() };
        let exhausted =
            || LeaseError::Exhausted { range: self.dedicated.range, quarantine: self.dedicated.quarantine };
        for key in resources {
            let tenant = self
                .registry
                .directory()
                .has_multiple_customers()
                .then(|| self.registry.directory().tenant(key.group).to_string());
            let (port, listener) = loop {
                let request = PortRequest { key, tenant: tenant.as_deref(), skipped, random: rand::random() };
                let chosen = self.dedicated.state.lock().pool.reserve(&request);
                let port = chosen.map_err(|shortage| match shortage {
                    PortShortage::Exhausted => exhausted(),
                    PortShortage::QuotaExceeded { held } => LeaseError::QuotaExceeded { held },
                })?;
                let error = match bind::bind_resource_port(
                    SocketAddr::new(self.host, port),
                    self.dead_peer_timeout,
                ) {
                    Ok(listener) => break (port, listener),
                    Err(error) => error,
                };
                self.dedicated.state.lock().pool.unreserve(port);
                if !matches!(error, IngressError::InUse { .. }) || skipped.len() >= MAX_SKIPPED_PORTS {
                    count_dedicated_port_event(DedicatedPortEvent::BindFailed);
                    sampled!(warn, error = &error as &dyn std::error::Error, "failed to bind dedicated port");
                    return Err(LeaseError::Bind(error));
                }
                skipped.insert(port);
            };
            reservation.ports.push(DedicatedPort { port, group: key.group, resource: key.resource.clone() });
            reservation.listeners.push(listener);
        }
        Ok(reservation)
    }

    fn open_claimed_ports(
        self: &Arc<Self>,
        mut reservation: PortReservation<'_>,
        records: &[PortRecord],
        caller: &CallerRecord,
    ) {
        let mut state = self.dedicated.state.lock();
        records.iter().for_each(|record| state.apply(record));
        for (claimed, listener) in reservation.ports.drain(..).zip(reservation.listeners.drain(..)) {
            count_dedicated_port_event(DedicatedPortEvent::Leased);
            state.pool.unreserve(claimed.port);
            // The caller may already have been deleted again.
            let leased = state.leased.get_mut(&claimed.port);
            if let Some(leased) = leased.filter(|leased| leased.lease.token_hash() == caller.token_hash) {
                self.listen_for_lease(leased, listener);
            }
        }
    }
}

impl Drop for PortReservation<'_> {
    fn drop(&mut self) {
        self.listeners.clear();
        for reserved in &self.ports {
            self.ingress.dedicated.state.lock().pool.unreserve(reserved.port);
        }
    }
}
