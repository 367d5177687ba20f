//! Runs a seeded random fault schedule against a site under load, then checks invariants and
//! recovery.
//!
//! ```text
//! seed ─▶ schedule ─▶ injector ─▶ cluster: kills, freezes, network faults, admin actions
//!                        │           ▲         ▲
//!                        ▼        callers   editors     every byte, open and edit is recorded
//!                     ledger         │         │
//!                        └──▶ oracle: failures that no fault explains ──▶ report
//! ```
//!
//! The seed determines the schedule, and each fault is logged with its time. Runs are not fully
//! reproducible: which member is the leader, and which byte is in flight at a cut, depend on
//! timing.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use warren_testkit::{
    faults::netns::{Bbr, LinkProfile, run_isolated},
    history::{ConfigEditors, EditorLoad},
    requirements::{Requirement, require},
    rpc::RpcClient,
    status_oracle::StatusOracle,
    target,
    thread_group::{ThreadGroup, lock},
    wait::{epoch, sleep},
};

use crate::{
    cluster::Fault,
    oracle::{self, InvariantResult, evidence::Evidence, gateway_log},
};

mod admin_worker;
mod backups;
mod callers;
mod injector;
mod recovery;
mod report;
mod restored_ports;
mod schedule;
mod setup;
mod usage;

pub use report::Report;

/// A fault that an admin causes is recorded once the command has returned, at most this much later.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the load runs before the first fault.
const WARMUP: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Parameters of a chaos run.
#[derive(Debug, Clone)]
pub struct Options {
    pub seed: u64,
    pub duration: Duration,
    /// Size of the group: 2 or 3.
    pub members: usize,
    /// Faults per minute, on average.
    pub faults_per_minute: f64,
    /// The longest duration of a fault.
    pub max_fault_duration: Duration,
    pub load: ChaosLoad,
    /// `None` keeps all traffic on loopback.
    pub uplink: Option<LossyUplink>,
}

/// An emulated link that every tunnel crosses twice: from the agent to its relay, and on to the
/// gateway.
#[derive(Debug, Clone, Copy)]
pub struct LossyUplink {
    pub link: LinkProfile,
    pub bbr: Bbr,
}

/// The load that runs during the faults.
#[derive(Debug, Clone, Copy)]
pub struct ChaosLoad {
    /// Sessions opened per second, each with one request.
    pub opens_per_second: u32,
    /// Number of concurrent long-lived sessions. Each is replaced when it ends.
    pub interactive_sessions: usize,
    /// Number of concurrent bulk sessions.
    pub bulk_sessions: usize,
    /// Bytes per second in each direction of a bulk session.
    pub bulk_rate: u64,
    pub editors: EditorLoad,
}

impl Options {
    /// The options of `e2e chaos`.
    pub fn new(seed: u64, duration: Duration) -> Self {
        let load = ChaosLoad {
            opens_per_second: 8,
            interactive_sessions: 9,
            bulk_sessions: 1,
            bulk_rate: 128 << 10,
            editors: EditorLoad {
                clients: 3,
                interval: Duration::from_millis(400),
            },
        };
        let max_fault_duration = Duration::from_secs(70);
        Self {
            seed,
            duration,
            members: 3,
            faults_per_minute: 12.0,
            max_fault_duration,
            load,
            uplink: None,
        }
    }
}

/// Performs a chaos run and passes each event to `log`. After a panic, the site's directories are
/// kept.
pub fn run(options: &Options, log: impl FnMut(&str) + Send) -> Report {
    // Warren makes itself non-dumpable, so only root can count its file descriptors to detect
    // leaks.
    require(&[Requirement::Root]);
    match options.uplink {
        Some(_) => run_isolated(|| run_schedule(options, log)),
        None => run_schedule(options, log),
    }
}

fn run_schedule(options: &Options, mut log: impl FnMut(&str)) -> Report {
    let plan = schedule::generate(options);
    let status = StatusOracle::start();
    let (mut cluster, tokens) = setup::start_cluster(options);
    let dir = cluster.site.path("");
    log(&format!(
        "seed {}: {} faults scheduled; logs in {}",
        options.seed,
        plan.len(),
        dir.display()
    ));
    let gateway = Arc::new(Mutex::default());
    let _poller = start_polling(cluster.site.admin_client(), gateway.clone());
    let callers = callers::Callers::start(&cluster.site, options);
    let port_watch = restored_ports::PortWatch::start(&cluster.site);
    let editors = ConfigEditors::start(
        &mut cluster.site,
        target::echo(),
        options.load.editors,
        epoch(),
        options.seed,
    );
    sleep(WARMUP);
    backups::back_up_all(&cluster.site);
    let baseline = usage::measure(&cluster.site);

    let injection = injector::run(&mut cluster, tokens, &plan, options.duration, &mut log);

    let mut results = vec![
        InvariantResult::new(
            "each fault ends, and no process exits without one",
            format!(
                "{} faults, {} skipped",
                plan.len() - injection.skipped,
                injection.skipped
            ),
            injection.violations,
        ),
        port_watch.finish(),
        recovery::check(&mut cluster, &injection.cloned, &gateway),
        usage::check_released(&cluster.site, &baseline),
    ];
    let mut evidence = Evidence {
        history: editors.finish(&cluster.site),
        ..callers.finish()
    };
    results.push(usage::check_sessions_closed(&mut cluster.site));
    // Taking an agent out of service is a revision, and so is enabling it again.
    for at in &injection.admin_state_requests {
        (0..2).for_each(|_| {
            evidence
                .history
                .allow_other_change_from(at.saturating_sub(ADMIN_TIMEOUT))
        });
    }
    for entry in &cluster.ledger.entries {
        if entry.fault == Fault::RestoreGateway {
            let restore = entry.from..entry.end_time();
            evidence.history.allow_restored_store(restore);
        }
    }
    let gateway = std::mem::take(&mut *lock(&gateway));
    evidence.records = gateway.records.into_values().collect();
    evidence.snapshots = gateway.snapshots;
    evidence.ledger = cluster.ledger.clone();
    evidence.leaks = oracle::find_leaks(&dir, &injection.tokens);
    evidence
        .save(&dir)
        .expect("the site's directory can be written");
    results.extend(oracle::check(&evidence));
    let status = status.check();
    results.push(InvariantResult::new(
        "status reports what callers experience",
        status.describe(),
        status.violations,
    ));
    Report {
        seed: options.seed,
        duration: options.duration,
        results,
        cluster,
    }
}

/// Polls the gateway until the returned threads are dropped.
fn start_polling(admin: RpcClient, log: Arc<Mutex<gateway_log::GatewayLog>>) -> ThreadGroup<()> {
    let mut poller = ThreadGroup::default();
    poller.spawn(move |stop| {
        while !stop.is_set() {
            // The next poll makes up for a failed one.
            let _ = gateway_log::poll(&admin, &log);
            sleep(POLL_INTERVAL);
        }
    });
    poller
}
