//! The traffic of a chaos run: one-shot, interactive, bulk and denied sessions.

use std::{
    net::{SocketAddr, TcpListener},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use warren_testkit::{
    Site, caller,
    load::{
        BulkSession, BulkTarget, CallerProfile, Lifetime, SessionError, SessionLoad, TransferSizes,
    },
    target,
};

use super::{
    Options,
    setup::{EGRESS_DENIED_IP, GROUP_DENIED_IP},
};
use crate::oracle::evidence::Evidence;

/// The resource of the one-shot and interactive sessions.
pub(super) const ECHO_RESOURCE: &str = "echo";
/// Number of one-shot callers. There are several so that a blocked one does not stall the load.
const ONE_SHOT_CALLERS: u32 = 8;
/// The interval between the requests of a session. Callers also retry no faster than this, because
/// the gateway may be down.
const REQUEST_INTERVAL: Duration = Duration::from_millis(150);
const INTERACTIVE_LIFETIME: Lifetime =
    Lifetime::Between(Duration::from_secs(1), Duration::from_secs(41));
/// How long one bulk session takes at its rate.
const BULK_SECONDS: u64 = 4;
/// How often callers try a denied target.
const DENIED_INTERVAL: Duration = Duration::from_millis(900);

/// All callers, until `finish`.
#[derive(Debug)]
pub(super) struct Callers {
    allowed: [SessionLoad; 3],
    denied: [SessionLoad; 2],
    denied_connections: Arc<AtomicUsize>,
}

impl Callers {
    /// Creates the resources and starts their callers.
    pub(super) fn start(site: &Site, options: &Options) -> Self {
        let denied_connections = Arc::new(AtomicUsize::new(0));
        let denied = [
            ("denied-by-egress", EGRESS_DENIED_IP),
            ("denied-by-group", GROUP_DENIED_IP),
        ]
        .map(|(name, ip)| {
            start_denied_caller(
                site.create_resource(name, start_tripwire(ip, denied_connections.clone())),
            )
        });
        let load = options.load;
        let interactive = CallerProfile {
            callers: load.interactive_sessions,
            open_interval: REQUEST_INTERVAL,
            lifetime: INTERACTIVE_LIFETIME,
            request_interval: REQUEST_INTERVAL,
            seed: options.seed,
        };
        let one_shot = CallerProfile {
            callers: ONE_SHOT_CALLERS as usize,
            open_interval: Duration::from_secs(1) * ONE_SHOT_CALLERS / load.opens_per_second.max(1),
            lifetime: Lifetime::Between(Duration::ZERO, Duration::ZERO),
            ..interactive
        };
        let bulk = CallerProfile {
            callers: load.bulk_sessions,
            ..interactive
        };
        let echo = [site.create_resource(ECHO_RESOURCE, target::echo())];
        let allowed = [
            SessionLoad::start(&echo, one_shot),
            SessionLoad::start(&echo, interactive),
            start_bulk_callers(site, bulk, load.bulk_rate),
        ];
        Self {
            allowed,
            denied,
            denied_connections,
        }
    }

    /// Waits for open sessions, and returns what the callers observed.
    pub(super) fn finish(self) -> Evidence {
        // A stalled session must not keep the other loads running.
        self.allowed
            .iter()
            .chain(&self.denied)
            .for_each(SessionLoad::stop);
        Evidence {
            sessions: self
                .allowed
                .into_iter()
                .flat_map(|load| load.finish().0)
                .collect(),
            denied_sessions: self
                .denied
                .into_iter()
                .flat_map(|load| load.finish().0)
                .collect(),
            denied_connections: self.denied_connections.load(SeqCst),
            ..Evidence::default()
        }
    }
}

fn start_bulk_callers(site: &Site, profile: CallerProfile, rate: u64) -> SessionLoad {
    let target = Arc::new(BulkTarget::start(u64::MAX));
    let addresses = [
        site.create_resource("bulk", target.address),
        site.create_resource_with("bulk-zstd", target.address, &["--compression", "zstd"]),
    ];
    let sizes = TransferSizes {
        up: rate * BULK_SECONDS,
        down: rate * BULK_SECONDS,
    };
    SessionLoad::start_with(profile, move |session, seed, _| {
        let address = addresses[seed as usize % addresses.len()];
        BulkSession { seed, sizes, rate }.run_recorded(address, &target, session)
    })
}

fn start_denied_caller(address: SocketAddr) -> SessionLoad {
    let profile = CallerProfile {
        callers: 1,
        open_interval: DENIED_INTERVAL,
        ..CallerProfile::default()
    };
    SessionLoad::start_with(profile, move |_, _, _| {
        let served = SessionError::Corrupted(
            "a denied destination responded or kept the session open".to_owned(),
        );
        caller::closes_without_data(address)
            .then_some(())
            .ok_or(served)
    })
}

/// Listens at a denied address and counts connections. There should be none.
fn start_tripwire(ip: &str, connections: Arc<AtomicUsize>) -> SocketAddr {
    let listener = TcpListener::bind((ip, 0)).expect("an address of the loopback interface");
    let address = listener
        .local_addr()
        .expect("a bound listener has an address");
    target::serve_at(listener, move |_| {
        connections.fetch_add(1, SeqCst);
        Ok(())
    });
    address
}
