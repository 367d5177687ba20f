//! Dedicated ports: a listener for one caller and one resource, which exists only while the caller
//! is valid.
//!
//! ```text
//! choose ─▶ bind ─▶ claim in the store ─▶ listening on every gateway ─▶ released ─▶ quarantined ─▶ free
//! ```
//!
//! The store decides who has each port. Every gateway keeps a copy of that table, from which it
//! chooses ports ([`lease`]), and follows the store's changes ([`sync`]).
//!
//! A port has no credential of its own, so serving it from an outdated copy could connect one
//! customer's client to another customer's resource. The store gives a released port to another
//! resource only after its quarantine. A gateway that cannot read the store therefore serves its
//! leases for less than that time after it last read them. Sessions that are already open continue
//! for a limited time.
//!
//! A port is claimed by compare-and-swap, in the transaction that saves its caller. Resources'
//! listen addresses share the same table and allocator.

use std::{
    collections::BTreeMap,
    error::Error,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio_util::sync::DropGuard;
use warren_access::{EntryPoint, Port, PortLease};
use warren_core::config::{Protocol, ResourceType};
use warren_fleet::{
    metrics::{DedicatedPortEvent, count_dedicated_port_event, count_rejected_request},
    resource_key::ResourceKey,
};
use warren_gateway_config::config::{IngressConfig, PortRange};
use warren_net::listener::Listener;
use warren_net::sampled;
use warren_store::{DedicatedPort, PortHolder, PortOwner, PortRecord, StoreError, clock::now_s};

use super::{
    Ingress,
    accept::accept_loop,
    port_allocator::{PortAllocator, PortUse},
};

mod lease;
mod restore;
pub mod sync;

use restore::LeaseSuspension;

/// A quarantine counts from the start of the transaction that releases the port, not from its
/// commit. Leases close this much before it can end, or after half of a short one.
const QUARANTINE_MARGIN: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct DedicatedPorts {
    pub(super) range: PortRange,
    quarantine: Duration,
    outage_timeout: Duration,
    /// Set before the first stored lease is served.
    suspension: Mutex<Option<LeaseSuspension>>,

    state: Mutex<DedicatedState>,
}

#[derive(Debug)]
struct DedicatedState {
    range: PortRange,
    host: IpAddr,
    /// Has the ports in the range. Its clock is the store's at the last read.
    allocator: PortAllocator,
    /// The latest known change of each port, including those outside the range.
    versions: BTreeMap<u16, u64>,
    /// The ports that the store has assigned to a caller, who may have expired.
    leased: BTreeMap<u16, LeasedPort>,
    /// This process has seen the store lose leases, and has quarantined their ports itself.
    has_seen_loss: bool,
    /// The version of the newest lost lease, until the store knows of the loss. A process that starts
    /// later would not.
    unrecorded_loss: Option<u64>,
}

/// A leased port. Dropping it closes the port and ends its sessions.
#[derive(Debug)]
struct LeasedPort {
    lease: Arc<PortLease>,
    owner: PortOwner,
    /// Stops the accept loop when it is dropped. `None` if the port is not bound.
    listening: Option<DropGuard>,
    /// Whether the port may have sessions. They outlive the listener during a store outage.
    may_have_sessions: bool,
}

impl DedicatedPorts {
    pub(super) fn new(config: &IngressConfig) -> Self {
        Self {
            range: config.dedicated_ports,
            quarantine: config.dedicated_port_quarantine,
            outage_timeout: config.dedicated_port_outage_timeout,
            suspension: Mutex::default(),

            state: Mutex::new(DedicatedState::new(config)),
        }
    }

    /// Returns how long after their last verification the leases take new connections.
    fn max_unverified_age(&self) -> Duration {
        let safe = self.quarantine - QUARANTINE_MARGIN.min(self.quarantine / 2);
        self.outage_timeout.min(safe)
    }
}

impl LeasedPort {
    /// Ends the sessions. The port opens again if the store turns out to have the lease.
    fn interrupt(&mut self) {
        count_dedicated_port_event(DedicatedPortEvent::OutageTimeout);
        sampled!(
            warn,
            caller = &*self.lease.credential.principal().name,
            "ending the sessions of a dedicated port that cannot be verified"
        );
        self.listening = None;
        self.may_have_sessions = false;
        self.lease.close();
        self.lease = Arc::new(self.lease.detached_copy());
    }
}

impl Drop for LeasedPort {
    fn drop(&mut self) {
        self.lease.close();
    }
}

impl DedicatedState {
    fn new(config: &IngressConfig) -> Self {
        let range = config.dedicated_ports;
        Self {
            range,
            host: config.host,
            allocator: PortAllocator::new(range, config.dedicated_port_quarantine.as_secs(), 0),

            versions: BTreeMap::new(),
            leased: BTreeMap::new(),
            has_seen_loss: false,
            unrecorded_loss: None,
        }
    }

    /// Applies a record from the store, unless a later change of its port is already known.
    fn apply(&mut self, record: &PortRecord) {
        let DedicatedPort {
            port,
            group,
            resource,
        } = record.port.clone();
        if self.version(port) >= Some(record.version) {
            return;
        }
        self.versions.insert(port, record.version);

        let key = ResourceKey {
            group,
            resource: resource.clone(),
        };
        // The store releases a resource's dedicated ports when its type changes, so the type does
        // not matter here.
        let owner = PortOwner {
            tenant: record.tenant,
            group,
            resource,
            resource_type: ResourceType::Tcp,
        };

        let caller = match &record.holder {
            PortHolder::Caller(caller) => caller,
            PortHolder::Released { at_s } => {
                self.leased.remove(&port);
                return self.set_use(port, PortUse::Retired { owner, at_s: *at_s });
            }
        };

        self.set_use(port, PortUse::Active(record.tenant));
        if let Some(LeasedPort { lease, .. }) = self.leased.get(&port)
            && lease.token_hash() == caller.token_hash
            && lease.key == key
        {
            lease.set_expiry(caller.expires_s);
            return;
        }

        let leased = LeasedPort {
            lease: Arc::new(PortLease::new(key, caller)),
            owner,
            listening: None,
            may_have_sessions: false,
        };
        self.leased.insert(port, leased);
    }

    fn set_use(&mut self, port: u16, port_use: PortUse) {
        if self.range.contains(port) {
            self.allocator.set((self.host, port).into(), port_use);
        }
    }

    fn version(&self, port: u16) -> Option<u64> {
        self.versions.get(&port).copied()
    }
}

/// Binds those of `ports` that have a valid lease and are not listening.
fn bind_leased_ports(
    ingress: &Arc<Ingress>,
    state: &mut DedicatedState,
    ports: impl IntoIterator<Item = u16>,
) {
    let now_s = now_s();
    let now = Instant::now();
    let Some(suspension) = *ingress.dedicated.suspension.lock() else {
        return;
    };

    for port in ports {
        let Some(leased) = state.leased.get_mut(&port) else {
            continue;
        };
        let is_listening = leased.listening.is_some();
        if is_listening || !leased.lease.is_valid(now_s) || ingress.stop.is_cancelled() {
            continue;
        }
        if suspension.applies_to(state.versions.get(&port).copied(), now) {
            continue;
        }

        // A request that has reserved the port either has this lease, or has lost it to a peer.
        let address = SocketAddr::new(ingress.host, port);
        let reserved = ingress.reserved.lock().remove(&address);
        let bound = match reserved {
            Some(reserved) => Ok(reserved.socket),
            None => ingress.bind_port(address),
        };

        match bound {
            Ok(listener) => {
                ingress.record_port_use(port);
                listen_for_lease(ingress, leased, listener);
            }
            Err(error) => {
                count_dedicated_port_event(DedicatedPortEvent::BindFailed);
                sampled!(
                    warn,
                    error = &error as &dyn Error,
                    "failed to bind dedicated port, retrying"
                );
            }
        }
    }
}

fn listen_for_lease(ingress: &Arc<Ingress>, leased: &mut LeasedPort, listener: Listener) {
    let shared = ingress.clone();
    let lease = leased.lease.clone();
    let stop = ingress.stop.child_token();
    leased.listening = Some(stop.clone().drop_guard());
    leased.may_have_sessions = true;
    *lease.protocol.lock() = ingress.registry.protocol(&lease.key);

    ingress.tasks.spawn(async move {
        let pool = Some(shared.handler.unauthenticated_pool());
        accept_loop(
            &listener,
            |socket, from| accept_if_current(&shared, socket, from, &lease),
            pool,
            &stop,
        )
        .await;
    });
}

/// Serves a connection once it is certain that the port has not gone to another resource.
fn accept_if_current(
    ingress: &Arc<Ingress>,
    socket: TcpStream,
    from: SocketAddr,
    lease: &Arc<PortLease>,
) {
    let protocol = ingress.registry.protocol(&lease.key);
    // If the protocol differs, only a later read shows whether the lease is from before or
    // after the change.
    let is_same_protocol = protocol == *lease.protocol.lock();
    if is_same_protocol && !ingress.store.view().is_stale() {
        return accept_for_lease(ingress, socket, from, lease.clone(), protocol);
    }

    let shared = ingress.clone();
    let lease = lease.clone();
    let mut ticket = ingress.handler.unauthenticated_pool().admit(from.ip());
    ingress.tasks.spawn(async move {
        let is_verified = tokio::select! {
            is_verified = verify_leases(&shared, is_same_protocol) => is_verified,
            () = ticket.evicted() => false,
        };
        if is_verified {
            *lease.protocol.lock() = protocol;
            return accept_for_lease(&shared, socket, from, lease, protocol);
        }

        let reason = "dedicated_port_unverified";
        count_rejected_request(reason);
        let detail =
            "the gateway could not verify the dedicated port, because its store is not responding";
        shared
            .sessions
            .record_rejection(Some(&lease.key), from, reason, detail);
    });
}

/// Tries to update the copy of the table. Returns whether a connection can be served.
async fn verify_leases(ingress: &Ingress, is_same_protocol: bool) -> bool {
    let view = ingress.store.view();
    if !is_same_protocol {
        return view.refresh().await.is_ok();
    }
    view.wait_if_stale().await;
    !view.is_older_than(ingress.dedicated.max_unverified_age())
}

fn accept_for_lease(
    ingress: &Arc<Ingress>,
    socket: TcpStream,
    from: SocketAddr,
    lease: Arc<PortLease>,
    protocol: Option<Protocol>,
) {
    if lease.is_valid(now_s()) {
        let port = Port {
            key: lease.key.clone(),
            entry: EntryPoint::Authenticated,
            protocol,
            lease: Some(lease),
        };
        ingress.accept_caller(socket, from, port);
    }
}

fn report_store_error(error: &StoreError) {
    count_dedicated_port_event(DedicatedPortEvent::StoreFailed);
    sampled!(
        warn,
        error = error as &dyn Error,
        "failed to sync dedicated ports with the store"
    );
}

#[cfg(test)]
mod tests {
    use warren_core::{
        config::SourceAcl,
        id::{CallerId, Tenant},
    };
    use warren_fleet::testing::{name, test_group_id};
    use warren_gateway_config::config::GatewayConfig;
    use warren_store::{CallerRecord, Scope};

    use super::*;

    const PORT: u16 = 30_000;

    fn record(version: u64, token: Option<u8>) -> PortRecord {
        let caller = |token| CallerRecord {
            id: CallerId::from_random(1),
            name: name("run"),
            scope: Scope::All,
            allow: Vec::new(),
            created_s: 1,
            token_hash: [token; 32],
            is_token_declared: false,
            is_lease: false,
            scram_verifier: None,
            expires_s: None,
            creator: None,
            dedicated_port: Some(SourceAcl::Open),
        };
        let holder = token.map_or(PortHolder::Released { at_s: 1 }, |token| {
            PortHolder::Caller(Box::new(caller(token)))
        });
        PortRecord {
            port: DedicatedPort {
                port: PORT,
                group: test_group_id(),
                resource: name("db"),
            },
            holder,
            tenant: Tenant::Group(test_group_id()),
            version,
        }
    }

    fn empty_state() -> DedicatedState {
        DedicatedState::new(&GatewayConfig::default().ingress)
    }

    #[test]
    fn stale_record_does_not_reopen_a_released_port() {
        let mut state = empty_state();
        state.apply(&record(1, Some(1)));
        let lease = state.leased[&PORT].lease.clone();
        state.apply(&record(2, None));
        state.apply(&record(1, Some(1)));
        assert!(state.leased.is_empty() && lease.credential.has_ended());
    }

    #[test]
    fn sessions_survive_an_update_but_not_a_missed_release() {
        let mut state = empty_state();
        state.apply(&record(1, Some(1)));
        let lease = state.leased[&PORT].lease.clone();
        state.apply(&record(2, Some(1)));
        assert!(lease.is_valid(0));
        state.apply(&record(4, Some(2)));
        assert!(!lease.is_valid(0) && state.leased[&PORT].lease.token_hash() == [2; 32]);
    }

    #[test]
    fn lease_that_the_store_has_lost_is_closed_and_quarantined() {
        for restored in [vec![record(3, Some(1))], vec![record(4, None)], Vec::new()] {
            let mut state = empty_state();
            state.apply(&record(5, Some(2)));
            state.replace(&restored, &warren_store::Keys::All);
            assert!(
                state.leased.is_empty(),
                "the previous caller does not get the port back either"
            );
            assert_eq!(state.allocator.counts().quarantined, 1);
            assert_eq!(state.unrecorded_loss, Some(5));
        }
    }
}
