//! Simulates core's pure parts together: agents, gateways, callers and targets on a fake network,
//! with all kinds of faults.
//!
//! The main test simulates one run for each of `WARREN_WORLD_SEEDS` seeds, starting at
//! `WARREN_WORLD_FROM`. If a run violates an invariant, it prints the seed, the faults and the last
//! events. Runs are deterministic.

#![allow(
    clippy::unwrap_used,
    clippy::unwrap_in_result,
    reason = "a world that cannot go on has failed"
)]

mod active_faults;
mod agent;
mod dispatch;
mod event;
mod fault_injection;
mod faults;
mod gateway;
mod group;
mod invariants;
mod mass_reconnect;
mod messages;
mod net;
mod pings;
mod queue;
mod replicated_log;
mod rng;
mod session;
mod setup;
mod simulation;
mod tunnel;
mod tunnel_lifecycle;

use setup::RunConfig;
use simulation::Simulation;

/// The default number of seeds.
const DEFAULT_SEED_COUNT: u64 = 250;

fn env_number(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |text| text.parse().expect("a number"))
}

fn run_seed(seed: u64) {
    if let Err(report) = Simulation::new(seed, RunConfig::random).run() {
        panic!("seed {seed}: {report}\nagain: WARREN_WORLD_FROM={seed} WARREN_WORLD_SEEDS=1");
    }
}

#[test]
fn invariants_hold_for_random_fault_schedules() {
    let from = env_number("WARREN_WORLD_FROM", 1);
    let seeds = env_number("WARREN_WORLD_SEEDS", DEFAULT_SEED_COUNT);
    let halves = [0, 1].map(|half| {
        std::thread::spawn(move || {
            (from..from + seeds)
                .filter(|seed| seed % 2 == half)
                .for_each(run_seed)
        })
    });
    for half in halves {
        if let Err(panic) = half.join() {
            std::panic::resume_unwind(panic);
        }
    }
}

#[test]
fn same_seed_gives_the_same_run() {
    let run = |seed| {
        let mut world = Simulation::new(seed, RunConfig::random);
        world.run().unwrap();
        world.digest()
    };
    for seed in [3, 17] {
        assert_eq!(run(seed), run(seed));
    }
}
