//! Runs a seeded random fault schedule against a site under load, then checks invariants and
//! recovery.
//!
//! ```text
//! seed ─▶ schedule ─▶ injector ─▶ cluster: kills, freezes, network faults, admin actions
//!                        │           ▲         ▲
//!                        ▼        callers   editors     every byte, open and edit is recorded
//!                     ledger         │         │
//!                        └──▶ invariants: failures that no fault explains ──▶ report
//! ```
//!
//! The seed determines the schedule, and each fault is logged with its time. Runs are not fully
//! reproducible: which member is the leader, and which byte is in flight at a cut, depend on
//! timing.

use std::time::{Duration, Instant};

use warren_testkit::{
    faults::netns::{Bbr, LinkProfile, run_isolated},
    history::EditorLoad,
    requirements::{Requirement, require},
};

use crate::oracle::{self, evidence, gateway_poller};

mod admin_worker;
mod backups;
pub(crate) mod callers;
pub(crate) mod cluster;
mod injector;
mod recovery;
mod report;
mod schedule;
mod usage;

pub use report::Report;

/// A fault that an admin causes is recorded once the command has returned, at most this much later.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the load runs before the first fault.
const WARMUP: Duration = Duration::from_secs(4);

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
    pub interactive_sessions: u32,
    /// Number of concurrent bulk sessions.
    pub bulk_sessions: u32,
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
    let mut cluster = cluster::ChaosCluster::start(options.members, options.uplink);
    log(&format!(
        "seed {}: {} faults scheduled; logs in {}",
        options.seed,
        plan.len(),
        cluster.log_dir().display()
    ));
    let start = Instant::now();
    let poller = gateway_poller::GatewayPoller::start(&cluster.site, start);
    let callers = callers::Callers::start(&cluster, options, start);
    let editors = cluster.start_editors(options, start);
    warren_testkit::wait::sleep_until(Instant::now() + WARMUP);
    cluster.back_up_all();
    let before = usage::ClusterUsage::measure(&mut cluster);
    let mut injector = injector::FaultInjector::new(&mut cluster, start, &mut log);
    injector.run(&plan, options.duration);
    let injector::InjectionResult {
        ledger,
        mut violations,
        counts,
    } = injector.finish();
    let recovered = recovery::wait_for_recovery(&mut cluster, &poller, start, &mut log);
    let after = recovered
        .is_ok()
        .then(|| usage::wait_for_baseline(&mut cluster, &before));
    let mut history = editors.finish(&cluster.site);
    // Taking an agent out of service is a revision, and so is enabling it again.
    for at in &ledger.admin_state_requests {
        (0..2).for_each(|_| history.allow_other_change_from(at.saturating_sub(ADMIN_TIMEOUT)));
    }
    let sessions = callers.finish();
    violations.extend(
        recovered
            .err()
            .map(|reason| format!("not recovered: {reason}")),
    );
    violations.extend(after.as_ref().and_then(|(_, found)| found.clone()));
    violations.extend(usage::wait_for_no_sessions(&mut cluster));
    let evidence = evidence::Evidence::collect(&cluster, ledger, sessions, &poller, history);
    violations.extend(
        evidence
            .save(&cluster)
            .err()
            .map(|error| format!("cannot save the evidence: {error}")),
    );
    let findings = oracle::check(&evidence);
    let usage = (before, after.map(|(usage, _)| usage));
    Report::new(
        options, cluster, &evidence, counts, violations, findings, usage,
    )
}
