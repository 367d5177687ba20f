//! Simulation tests: real Raft and gRPC on a simulated network and clock, with in-memory disks.
//!
//! ```text
//!  faults ──▶ turmoil: partitions, delays, crashes ──▶ host (Group, tonic server and client, disk in memory) × 3 or 5
//!                                                       │ edits, reads         │ published state
//!                                                       └──────▶ oracle ◀──────┘
//! ```
//! The test runs `WARREN_SIM_SEEDS` seeds, starting at `WARREN_SIM_FROM`. A seed fixes the faults and the
//! network delays, but not the members' random timers or tokio's branch order. A failing seed may therefore
//! need several runs to fail again.
//!
//! Other tests cover TLS, the writer thread and the real database file (`store/tests/crash.rs`).

mod faults;
mod host;
mod net;
mod oracle;

use std::{sync::Arc, time::Duration};

use rand::{Rng, SeedableRng, rngs::StdRng};
use turmoil::Sim;

use self::{faults::FaultInjector, host::SimHost, oracle::Oracle};

/// Default number of seeds.
const SEEDS: u64 = 4;
/// How long faults are injected, in simulated time.
const FAULT_DURATION: Duration = Duration::from_secs(10);
/// How long the group may take to form, and to converge after the faults.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);
const TICK: Duration = Duration::from_millis(4);

fn env_number(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |text| text.parse().expect("a number"))
}

/// Runs the simulation for one seed. Returns a summary, or a description of the violation.
fn simulate(seed: u64) -> Result<String, String> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut sim = turmoil::Builder::new()
        .rng_seed(seed)
        .tick_duration(TICK)
        .simulation_duration(FAULT_DURATION + CONVERGENCE_TIMEOUT * 2)
        .min_message_latency(Duration::from_millis(1))
        .max_message_latency(Duration::from_millis(10))
        .tcp_capacity(4_096)
        .build();
    let oracle = Arc::new(Oracle::default());
    let size = if seed.is_multiple_of(5) { 5 } else { 3 };
    let hosts: Vec<Arc<SimHost>> =
        (1..=size).map(|number| Arc::new(SimHost::new(number, size, rng.random(), oracle.clone()))).collect();
    for host in &hosts {
        let running = host.clone();
        sim.host(host.name(), move || running.clone().run());
    }
    step_until(&mut sim, &hosts, &oracle, CONVERGENCE_TIMEOUT, || {
        hosts.iter().all(|host| host.voter_count() == size)
    })
    .map_err(|error| format!("the group did not form: {error}"))?;

    let mut faults = FaultInjector::new(rng, &hosts);
    let end = sim.elapsed() + FAULT_DURATION;
    while sim.elapsed() < end {
        faults.inject_if_due(&mut sim, &hosts);
        step(&mut sim, &hosts, &oracle)
            .map_err(|error| format!("{error}\nfaults: {}", faults.describe_history()))?;
    }
    faults.heal_all(&mut sim, &hosts);
    oracle.record_faults_ended();
    // A change appears in the view shortly after it is acknowledged.
    let shown = || hosts[0].state().revision >= oracle.min_readable_revision();
    step_until(&mut sim, &hosts, &oracle, CONVERGENCE_TIMEOUT, || {
        oracle.has_recovered() && shown() && host::have_converged(&hosts)
    })
    .map_err(|error| format!("{error}\nfaults: {}", faults.describe_history()))?;
    oracle
        .check_final_state(&hosts[0].state())
        .map_err(|error| format!("{error}\nfaults: {}", faults.describe_history()))
}

fn step(sim: &mut Sim<'_>, hosts: &[Arc<SimHost>], oracle: &Oracle) -> Result<(), String> {
    sim.step().map_err(|error| error.to_string())?;
    hosts.iter().for_each(|host| host.report_to_oracle());
    oracle.violation().map_or(Ok(()), Err)
}

fn step_until(
    sim: &mut Sim<'_>,
    hosts: &[Arc<SimHost>],
    oracle: &Oracle,
    limit: Duration,
    holds: impl Fn() -> bool,
) -> Result<(), String> {
    let end = sim.elapsed() + limit;
    while !holds() {
        if sim.elapsed() >= end {
            let shown: Vec<_> = hosts.iter().map(|host| host.describe()).collect();
            return Err(format!("not settled within {limit:?}: {shown:#?} {}", oracle.describe()));
        }
        step(sim, hosts, oracle)?;
    }
    Ok(())
}

fn run_seed(seed: u64) {
    match simulate(seed) {
        Ok(summary) => println!("seed {seed}: {summary}"),
        Err(report) => panic!("seed {seed}: {report}\nagain: WARREN_SIM_FROM={seed} WARREN_SIM_SEEDS=1"),
    }
}

#[test]
fn random_faults_preserve_safety_and_liveness() {
    let (from, seeds) = (env_number("WARREN_SIM_FROM", 1), env_number("WARREN_SIM_SEEDS", SEEDS));
    let halves = [0, 1].map(|half| {
        std::thread::spawn(move || (from..from + seeds).filter(|seed| seed % 2 == half).for_each(run_seed))
    });
    for half in halves {
        if let Err(panic) = half.join() {
            std::panic::resume_unwind(panic);
        }
    }
}
