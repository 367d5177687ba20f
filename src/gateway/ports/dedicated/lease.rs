//! Assigns dedicated ports to a caller, and takes them back.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc};

use warren_core::{config::ResourceType, limits::quota::Quota};
use warren_fleet::{
    metrics::{DedicatedPortEvent, count_dedicated_port_event},
    resource_key::ResourceKey,
};
use warren_net::sampled;
use warren_store::{
    CallerRecord, CommittedRows, DedicatedPort, PortHolder, PortOwner, PortRecord, PortSaveOutcome,
    QUARANTINE_S, RestoreDoubt, Store, clock::now_s,
};

use crate::{
    Ingress, IngressError, Reservation,
    lease_error::LeaseError,
    port_allocator::{LeaseRequest, PortUse},
};

/// Maximum number of claims for one request. A claim fails if a peer gateway was faster.
const MAX_CLAIM_ATTEMPTS: usize = 8;
/// Maximum number of ports that one request skips because other processes use them.
const MAX_SKIPPED_PORTS: usize = 256;

impl Ingress {
    /// Creates `caller`, or replaces `previous` with it, and gives it a port for each resource that
    /// it names. It keeps the ports that it has, unless its token has changed. Before each attempt
    /// to save it, `before_save` gets the new ports, ordered by resource. `store` is the request's
    /// handle.
    ///
    /// Returns all of its ports, which this gateway already serves.
    ///
    /// # Errors
    ///
    /// Fails if too few ports are available, or if the store rejects the caller.
    pub async fn lease_ports(
        self: &Arc<Self>,
        store: &Store,
        previous: Option<&CallerRecord>,
        caller: &CallerRecord,
        before_save: &(dyn Fn(&[DedicatedPort]) + Sync),
    ) -> Result<Vec<PortRecord>, LeaseError> {
        let mut missing: BTreeSet<_> = caller
            .allow
            .iter()
            .filter_map(|grant| {
                Some(ResourceKey {
                    group: grant.group,
                    resource: grant.resource.clone()?,
                })
            })
            .collect();
        if previous.is_some_and(|previous| previous.token_hash == caller.token_hash) {
            let held_ports = self
                .store
                .dedicated_ports()
                .list_held_by(vec![caller.id])
                .await?;
            for (_, held) in held_ports {
                missing.remove(&ResourceKey {
                    group: held.group,
                    resource: held.resource,
                });
            }
        }

        let claim = self.claim_ports(store, previous, caller, &missing, before_save);
        let mut records = claim.await.inspect_err(|error| {
            if is_out_of_ports(error) {
                count_dedicated_port_event(DedicatedPortEvent::Exhausted);
                sampled!(warn, caller = caller.label(), %error, "no dedicated port is available");
            }
        })?;
        records.retain(|record| matches!(record.holder, PortHolder::Caller(_)));
        Ok(records)
    }

    async fn claim_ports(
        self: &Arc<Self>,
        store: &Store,
        previous: Option<&CallerRecord>,
        caller: &CallerRecord,
        resources: &BTreeSet<ResourceKey>,
        before_save: &(dyn Fn(&[DedicatedPort]) + Sync),
    ) -> Result<Vec<PortRecord>, LeaseError> {
        let mut skipped = BTreeSet::new();
        let quarantine_s = self.dedicated.quarantine.as_secs();
        for attempt in 0..MAX_CLAIM_ATTEMPTS {
            let is_first_attempt = attempt == 0;
            if !is_first_attempt {
                self.store.view().refresh().await?;
            }

            let (ports, reservations) = match self.reserve_all(resources, &mut skipped) {
                Ok(reserved) => reserved,
                // The copy of the table may lack the latest releases.
                Err(error) if is_first_attempt && is_out_of_ports(&error) => continue,
                Err(error) => return Err(error),
            };

            before_save(&ports);
            let outcome = if caller.is_lease {
                store
                    .create_lease(caller, ports.first(), quarantine_s)
                    .await?
            } else {
                let repository = store.dedicated_ports();
                repository
                    .save_caller(previous, caller, &ports, quarantine_s)
                    .await?
            };

            match outcome {
                PortSaveOutcome::Saved(ports) => {
                    for _ in &reservations {
                        count_dedicated_port_event(DedicatedPortEvent::Leased);
                    }

                    // The view opens the ports, with the sockets that are reserved until then.
                    let rows = CommittedRows {
                        caller: None,
                        ports,
                    };
                    self.store.view().apply_committed(&rows).await;
                    return Ok(rows.ports);
                }
                PortSaveOutcome::PortTaken(port) => {
                    count_dedicated_port_event(DedicatedPortEvent::Conflict);
                    skipped.insert(port);

                    // A peer is rarely faster twice.
                    let is_second_attempt = attempt == 1;
                    if is_second_attempt {
                        self.quarantine_former_listen_ports().await?;
                    }
                }
                PortSaveOutcome::CallerChanged => return Err(LeaseError::CallerChanged),
            }
        }
        Err(LeaseError::Contended)
    }

    /// Tells the allocator which ports were listen addresses before the range moved onto them. The
    /// store refuses those for a longer quarantine, and the view has only dedicated ports.
    async fn quarantine_former_listen_ports(&self) -> Result<(), LeaseError> {
        let retired = self.store.listeners().list_retired(0, 0).await?;
        let mut state = self.dedicated.state.lock();
        for port in retired {
            let end_s = port.retired_s + QUARANTINE_S;
            if port.address.host.is_none() && end_s > now_s() {
                let port_use = PortUse::Retired {
                    owner: port.owner,
                    at_s: end_s.saturating_sub(self.dedicated.quarantine.as_secs()),
                };
                state.set_use(port.address.port, port_use);
            }
        }
        Ok(())
    }

    /// Binds a port for each of `resources`, in order. Each stays bound until its reservation is
    /// dropped.
    fn reserve_all(
        self: &Arc<Self>,
        resources: &BTreeSet<ResourceKey>,
        skipped: &mut BTreeSet<u16>,
    ) -> Result<(Vec<DedicatedPort>, Vec<Reservation>), LeaseError> {
        let mut ports = Vec::new();
        let mut reservations = Vec::new();
        for key in resources {
            let (port, reservation) = self.reserve_dedicated_port(key, skipped)?;
            ports.push(port);
            reservations.push(reservation);
        }
        Ok((ports, reservations))
    }

    /// Returns the doubt about a restore that is more recent than the quarantine. Nobody reports the
    /// leases that a restore has lost, so any port then counts as just released.
    fn recent_restore_doubt(&self) -> Option<RestoreDoubt> {
        let quarantine_s = self.dedicated.quarantine.as_secs();
        self.store.view().read(|records| {
            let is_recent = now_s().abs_diff(records.restored_s()?) < quarantine_s;
            if is_recent {
                records.restore_doubt()
            } else {
                None
            }
        })
    }

    /// Binds a port for a resource. Adds the ports that other processes use to `skipped`.
    pub(crate) fn reserve_dedicated_port(
        self: &Arc<Self>,
        key: &ResourceKey,
        skipped: &mut BTreeSet<u16>,
    ) -> Result<(DedicatedPort, Reservation), LeaseError> {
        let ResourceKey { group, resource } = key.clone();
        let tenant = self.registry.directory().tenant(group);
        let owner = PortOwner {
            tenant,
            group,
            resource: resource.clone(),
            resource_type: ResourceType::Tcp,
        };
        let directory = self.registry.directory();
        let has_neighbors = directory.has_multiple_customers();
        let quota = self.port_quota(tenant, Quota::DedicatedPorts);
        let doubt = self.recent_restore_doubt();

        // The lock is held until the port is reserved, so that no other request chooses it.
        let mut state = self.dedicated.state.lock();
        state.allocator.doubt = match doubt {
            Some(doubt) if !state.has_seen_loss => Some(self.safe_reserve(&doubt)),
            _ => None,
        };

        let mut reserved = BTreeSet::new();
        let mut pending = 0;
        for (address, socket) in self.reserved.lock().iter() {
            if state.range.contains(address.port()) {
                reserved.insert(address.port());
                pending += usize::from(directory.tenant(socket.group) == tenant);
            }
        }
        let request = LeaseRequest {
            owner,
            quota,
            has_neighbors,
            reserved,
            pending,
            random: rand::random(),
        };

        loop {
            let port = state
                .allocator
                .choose_dedicated(&request, self.host, skipped)?;
            let address = SocketAddr::new(self.host, port);

            if self.is_bound_by_predecessor(address) {
                skipped.insert(port);
                continue;
            }

            match self.bind_port(address) {
                Ok(socket) => {
                    let dedicated = DedicatedPort {
                        port,
                        group,
                        resource,
                    };
                    return Ok((dedicated, Reservation::new(self, group, address, socket)));
                }
                Err(IngressError::InUse { .. }) if skipped.len() < MAX_SKIPPED_PORTS => {
                    skipped.insert(port);
                }
                Err(error) => {
                    count_dedicated_port_event(DedicatedPortEvent::BindFailed);
                    sampled!(
                        warn,
                        error = &error as &dyn std::error::Error,
                        "failed to bind dedicated port"
                    );
                    return Err(LeaseError::Bind(error));
                }
            }
        }
    }
}

/// Returns whether the range, the tenant's share of it or its quota has no port left.
fn is_out_of_ports(error: &LeaseError) -> bool {
    matches!(
        error,
        LeaseError::Exhausted { .. }
            | LeaseError::ShareExceeded { .. }
            | LeaseError::QuotaExceeded(_)
    )
}
