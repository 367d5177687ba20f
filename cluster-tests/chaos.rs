//! Runs a random mix of faults, drawn from a seed, on a site under load. Afterwards the site must recover.
//!
//! ```text
//! seed ─▶ plan ─▶ director ─▶ world: kills, freezes, network faults, admins' orders, newcomers
//!                    │           ▲           ▲
//!                    ▼        callers     editors         always: every byte, open and edit is checked
//!                 ledger         │           │
//!                    └──▶ invariants: all observations, without what the faults excuse ──▶ report
//! ```
//!
//! The seed determines what is drawn. Each fault is printed with its time when it happens. Which member leads
//! at that moment, and which byte is on the way when a connection is cut, depends on the machine.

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

/// Duration and strength of the faults, and the load.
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
    /// Sessions that talk for a while and are then replaced.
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

/// Runs one mix and prints every event when it happens. After a panic, the site's directories are kept.
pub fn run(options: &Options, mut say: impl FnMut(&str)) -> Report {
    let plan = plan::draw(options);
    let mut world = world::World::start();
    say(&format!("seed {}: {} faults drawn; logs in {}", options.seed, plan.len(), world.home().display()));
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
    violations.extend(healed.err().map(|why| format!("not healed: {why}")));
    violations.extend(after.as_ref().and_then(|(_, found)| found.clone()));
    violations.extend(usage::wait_for_silence(&mut world));
    let evidence = evidence::Evidence::gather(&world, ledger, sessions, &records, told);
    violations
        .extend(evidence.keep(&world).err().map(|error| format!("the evidence cannot be kept: {error}")));
    let findings = invariants::check(&evidence);
    let usage = (before, after.map(|(usage, _)| usage));
    Report::new(options, world, &evidence, events, violations, findings, usage)
}
