//! Simulates core's pure parts together: agents, gateways, callers and targets on a fake network, with all
//! kinds of faults.
//!
//! The main test simulates one run for each of `WARREN_WORLD_SEEDS` seeds, starting at `WARREN_WORLD_FROM`.
//! If a run violates an invariant, it prints the seed, the faults and the last events. Runs are
//! deterministic.

#![allow(clippy::unwrap_used, clippy::unwrap_in_result, reason = "a world that cannot go on has failed")]

mod agent;
mod calls;
mod chance;
mod dials;
mod event;
mod faults;
mod gateway;
mod invariants;
mod links;
mod net;
mod peers;
mod pings;
mod queue;
mod session;
mod setup;
mod site;
mod storm;
mod trouble;
mod truth;
mod tunnel;
mod world;

use setup::Setup;
use world::World;

/// The default number of seeds.
const SEEDS: u64 = 250;

fn number(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |text| text.parse().expect("a number"))
}

fn live(seed: u64) {
    if let Err(report) = World::new(seed, Setup::drawn).live() {
        panic!("seed {seed}: {report}\nagain: WARREN_WORLD_FROM={seed} WARREN_WORLD_SEEDS=1");
    }
}

#[test]
fn lives() {
    let (from, seeds) = (number("WARREN_WORLD_FROM", 1), number("WARREN_WORLD_SEEDS", SEEDS));
    let halves = [0, 1].map(|half| {
        std::thread::spawn(move || (from..from + seeds).filter(|seed| seed % 2 == half).for_each(live))
    });
    for half in halves {
        if let Err(panic) = half.join() {
            std::panic::resume_unwind(panic);
        }
    }
}

#[test]
fn a_seed_is_a_life_to_the_letter() {
    let life = |seed| {
        let mut world = World::new(seed, Setup::drawn);
        world.live().unwrap();
        world.digest()
    };
    for seed in [3, 17] {
        assert_eq!(life(seed), life(seed));
    }
}
