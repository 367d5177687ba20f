//! Runs a seeded random fault schedule against a site under load, then checks invariants and recovery.
//!
//! ```text
//! seed ─▶ schedule ─▶ injector ─▶ cluster: kills, freezes, network faults, admin actions
//!                        │           ▲         ▲
//!                        ▼        callers   editors     every byte, open and edit is recorded
//!                     ledger         │         │
//!                        └──▶ invariants: failures that no fault explains ──▶ report
//! ```
//!
//! The seed determines the schedule, and each fault is logged with its time. Runs are not fully reproducible:
//! which member is the leader, and which byte is in flight at a cut, depend on timing.

use std::time::{Duration, Instant};

use warren_testkit::history::Pace;

mod callers;
mod desk;
mod director;
mod evidence;
mod fault;
mod heal;
mod invariants;
mod ledger;
mod plan;
mod records;
mod report;
mod usage;
mod world;

pub use report::Report;

/// How long the load runs before the first fault.
const WARM: Duration = Duration::from_secs(4);

/// Parameters of a chaos run.
#[derive(Debug, Clone)]
pub struct Options {
    pub seed: u64,
    pub duration: Duration,
    /// Faults per minute, on average.
    pub per_minute: f64,
    /// The longest duration of a fault.
    pub hold_max: Duration,
    pub load: Load,
}

/// The load that runs during the faults.
#[derive(Debug, Clone, Copy)]
pub struct Load {
    /// Sessions opened per second, each with one request.
    pub opens_per_second: u32,
    /// Number of concurrent long-lived sessions. Each is replaced when it ends.
    pub talkers: u32,
    /// Bytes per second in each direction of the bulk session.
    pub bulk: u64,
    pub editors: Pace,
}

impl Options {
    /// The options of `e2e chaos`.
    pub fn new(seed: u64, duration: Duration) -> Self {
        let load = Load {
            opens_per_second: 8,
            talkers: 9,
            bulk: 128 << 10,
            editors: Pace { clients: 3, every: Duration::from_millis(400) },
        };
        Self { seed, duration, per_minute: 12.0, hold_max: Duration::from_secs(12), load }
    }
}

/// Performs a chaos run and passes each event to `log`. After a panic, the site's directories are kept.
pub fn run(options: &Options, mut say: impl FnMut(&str)) -> Report {
    let plan = plan::draw(options);
    let mut world = world::World::start();
    say(&format!(
        "seed {}: {} faults scheduled; logs in {}",
        options.seed,
        plan.len(),
        world.home().display()
    ));
    let start = Instant::now();
    let records = records::Records::start(&world.site, start);
    let callers = callers::Callers::start(&world, options, start);
    let editors = world.edit(options, start);
    warren_testkit::wait::until(Instant::now() + WARM);
    let before = usage::Usage::of(&mut world);
    let mut director = director::Director::new(&mut world, start, &mut say);
    director.run(&plan, options.duration);
    let director::Outcome { ledger, mut violations, events } = director.finish();
    let healed = heal::heal(&mut world, &records, start, &mut say);
    let after = healed.is_ok().then(|| usage::wait_for(&mut world, &before));
    let told = editors.finish(&world.site);
    let sessions = callers.finish();
    violations.extend(healed.err().map(|why| format!("not recovered: {why}")));
    violations.extend(after.as_ref().and_then(|(_, found)| found.clone()));
    violations.extend(usage::wait_for_silence(&mut world));
    let evidence = evidence::Evidence::gather(&world, ledger, sessions, &records, told);
    violations.extend(evidence.keep(&world).err().map(|error| format!("cannot save the evidence: {error}")));
    let findings = invariants::check(&evidence);
    let usage = (before, after.map(|(usage, _)| usage));
    Report::new(options, world, &evidence, events, violations, findings, usage)
}
