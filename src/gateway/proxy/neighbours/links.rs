//! Maintains an outbound tunnel to each peer gateway that the store lists as alive.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map},
    error::Error,
    sync::Arc,
    time::{Duration, Instant},
};

use rustls::ClientConfig;
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{MissedTickBehavior, interval, sleep},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::{debug, info, warn};
use warren_core::text::causes;
use warren_core::{backoff::Backoff, id::GatewayId};
use warren_identity::authority::gateway_server_name;
use warren_net::{dial::Direct, tls::TlsStream};
use warren_store::{Store, StoreError};
use warren_tunnel::{
    Budget, Bundles, CloseReason, Closed, Config, Driver, Handle, Hello, Role, dial::dial_by_name,
    echo::check_echo, websocket::Side,
};

use super::Neighbours;
use crate::ends;

/// How often the list of gateways is read if the store sends no notification.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// Timeout for the echo check on a new tunnel.
const ECHO_WITHIN: Duration = Duration::from_secs(5);

/// Dials the peer gateways, and reconnects when a tunnel breaks.
#[derive(Debug)]
pub struct Links {
    store: Store,
    dialer: Dialer,
    /// Keyed by ID and address, because a gateway that has moved may be listed twice for a while.
    known: BTreeMap<PeerEndpoint, Known>,
    tasks: TaskTracker,
}

#[derive(Debug, Clone)]
struct Dialer {
    neighbours: Neighbours,
    tls: Arc<ClientConfig>,
    bundles: Bundles,
    hello: Hello,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct PeerEndpoint {
    gateway: GatewayId,
    address: String,
}

#[derive(Debug)]
struct Known {
    /// Whether the store lists the gateway as alive at this address. If not, it is not dialed again, but an
    /// open tunnel stays up.
    serves: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl Links {
    /// Creates the dialer. `tls` presents this gateway's certificate, and `budget` limits the sessions'
    /// memory.
    pub fn new(
        neighbours: Neighbours,
        store: Store,
        tls: Arc<ClientConfig>,
        own: GatewayId,
        machine: Config,
        budget: Budget,
    ) -> Self {
        let bundles = neighbours.bundles(|| Bundles::on(Side::Client, Role::Gateway, machine, budget));
        let hello = Hello { place: own.number(), ..Hello::new(rand::random(), 0, 0) };
        let dialer = Dialer { neighbours, tls, bundles, hello };
        Self { store, dialer, known: BTreeMap::new(), tasks: TaskTracker::new() }
    }

    /// Dials every live gateway until `stop` is canceled. Established tunnels are left for
    /// [`PeerGateways::drain`].
    pub async fn run(mut self, stop: CancellationToken) {
        let mut bell = self.store.changes().subscribe();
        let mut looks = interval(LOOK_EVERY);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                _ = looks.tick() => {}
                // The sender is dropped only when the store closes during shutdown.
                Ok(()) = bell.changed() => {}
            }
            let looked = tokio::select! {
                () = stop.cancelled() => break,
                looked = self.look() => looked,
            };
            if let Err(error) = looked {
                // Keep the known peers. Store outages are reported elsewhere.
                debug!(error = &error as &dyn Error, "failed to list peer gateways");
            }
        }
        for known in self.known.values() {
            known.serves.send_replace(false);
        }
        self.tasks.close();
        self.tasks.wait().await;
    }

    async fn look(&mut self) -> Result<(), StoreError> {
        let own = self.dialer.hello.place;
        let all = self.store.gateways().list().await?;
        self.dialer.neighbours.keep_rooms(&all.iter().map(|gateway| gateway.id).collect());
        let serving: BTreeSet<PeerEndpoint> = all
            .into_iter()
            .filter(|gateway| gateway.is_alive() && gateway.id.number() != own)
            .map(|gateway| PeerEndpoint { gateway: gateway.id, address: gateway.address })
            .collect();
        for (place, known) in &self.known {
            let serves = serving.contains(place);
            known.serves.send_if_modified(|before| std::mem::replace(before, serves) != serves);
        }
        self.known.retain(|_, known| !known.task.is_finished());
        for place in serving {
            let btree_map::Entry::Vacant(entry) = self.known.entry(place) else { continue };
            let (serves, told) = watch::channel(true);
            let task = self.tasks.spawn(self.dialer.clone().keep(entry.key().clone(), told));
            entry.insert(Known { serves, task });
        }
        Ok(())
    }
}

impl Dialer {
    async fn keep(self, peer: PeerEndpoint, mut serves: watch::Receiver<bool>) {
        let PeerEndpoint { gateway, address } = peer;
        let mut backoff =
            Backoff::new(Duration::from_millis(100), Duration::from_secs(5), Duration::from_secs(15));
        let mut told = false;
        while *serves.borrow_and_update() {
            let begun = Instant::now();
            match self.serve(gateway, &address).await {
                Ok(Closed { reason, detail, .. }) => {
                    told = false;
                    backoff.connected_for(begun.elapsed());
                    info!(%gateway, %reason, detail, "tunnel to peer gateway closed");
                }
                Err(error) if std::mem::replace(&mut told, true) => {
                    debug!(%gateway, address, error = &*error, "failed to connect to peer gateway");
                }
                Err(error) => {
                    warn!(%gateway, address, error = causes(&*error), "failed to connect to a peer gateway, retrying; sessions cannot be forwarded to that gateway in the meantime");
                }
            }
            tokio::select! {
                () = sleep(backoff.next_wait(rand::random())) => {}
                // An error means that the tunnel is no longer wanted.
                changed = serves.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Dials a peer, verifies the tunnel and keeps it registered until it closes.
    async fn serve(&self, gateway: GatewayId, address: &str) -> Result<Closed, Box<dyn Error + Send + Sync>> {
        let (handle, driver) = self.dial(gateway, address).await?;
        let driving = tokio::spawn(driver.into_task());
        if let Err(error) = check_echo(&handle, ECHO_WITHIN).await {
            handle.close(CloseReason::NotAlive, "echo check failed");
            drop(driving.await);
            return Err(error.into());
        }
        info!(%gateway, address, "tunnel to peer gateway established");
        let number = self.neighbours.up(gateway, handle.clone());
        let closed = handle.closed().await;
        self.neighbours.down(gateway, number);
        // The driver may still have to send its last frame.
        drop(driving.await);
        Ok(closed)
    }

    async fn dial(
        &self,
        gateway: GatewayId,
        address: &str,
    ) -> Result<(Handle, Driver<TlsStream>), Box<dyn Error + Send + Sync>> {
        let name = gateway_server_name(gateway);
        let dialed = dial_by_name(address, name, self.tls.clone(), &Direct).await?;
        let greeted = self.bundles.greet(dialed.stream, dialed.read_buf, self.hello).await?;
        Ok(self.bundles.join(gateway.number(), greeted.over_tls()))
    }
}

impl Neighbours {
    /// Stops forwarding new sessions, and gives open ones `deadline` to finish. Returns how many had to be
    /// reset.
    pub async fn drain(&self, deadline: Duration) -> usize {
        match self.shared.bundles.get() {
            Some(bundles) => ends::drain(bundles, &self.tunnels(), deadline).await,
            None => 0,
        }
    }

    /// Closes all outbound peer tunnels.
    pub fn close(&self) {
        ends::close(&self.tunnels());
    }
}
