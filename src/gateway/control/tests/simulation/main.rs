//! A deterministic simulation of the control plane: the product's `GroupController` and `Edit` on
//! one to three gateways, with models of the store and of a site of one to five agents.
//!
//! ```text
//! clients ─▶ gateways (the real controller) ◀─▶ store (slow, stalled, down, restored)
//!    │             ▲ reports    │ configs, grants
//!    ▼             └── site ◀───┘ (a model of Raft, with the real state machine)
//! oracle
//! ```
//! The test runs `WARREN_SIM_SEEDS` seeds, starting at `WARREN_SIM_FROM`. A seed gives the same
//! trace every time, and `WARREN_SIM_TRACE=1` prints it. Real Raft runs under the same controller
//! in `warren-group`'s simulation.
#![allow(clippy::print_stdout, reason = "prints traces and failed seeds")]
#![allow(
    clippy::unwrap_used,
    clippy::unwrap_in_result,
    reason = "a simulation that cannot go on has failed"
)]

mod clients;
mod faults;
mod gateway;
mod isolation;
mod oracle;
mod permutations;
mod site;
mod store;
mod world;

use std::{collections::BTreeMap, env, thread};

use world::World;

const DEFAULT_SEEDS: u64 = 150;

fn env_number(variable: &str, default: u64) -> u64 {
    env::var(variable).map_or(default, |text| text.parse().expect("a number"))
}

#[test]
fn invariants_hold_under_overlapping_faults() {
    let from = env_number("WARREN_SIM_FROM", 1);
    let seeds = from..from + env_number("WARREN_SIM_SEEDS", DEFAULT_SEEDS);
    let run_half = |half| {
        let own = seeds.clone().filter(move |seed| seed % 2 == half);
        thread::spawn(|| {
            own.map(|seed| (seed, World::new(seed).run()))
                .collect::<Vec<_>>()
        })
    };
    let mut totals = BTreeMap::<_, u64>::new();
    let mut failed = Vec::new();
    for (seed, run) in [0, 1]
        .map(run_half)
        .into_iter()
        .flat_map(|half| half.join().unwrap())
    {
        if let Some(violation) = run.violation {
            println!("WARREN_SIM_FROM={seed} WARREN_SIM_SEEDS=1: {violation}");
            failed.push(seed);
        }
        run.counts
            .into_iter()
            .for_each(|(event, count)| *totals.entry(event).or_default() += count);
    }
    println!("{totals:#?}");
    assert!(
        failed.is_empty(),
        "{} seeds failed: {failed:?}",
        failed.len()
    );
    if seeds.count() as u64 >= DEFAULT_SEEDS {
        for event in [
            "merge",
            "conflict",
            "quorum_lost",
            "rollback",
            "unconfirmed edit",
            "catch-up",
            "isolated",
            "current again",
            "serving in a shared outage",
            "stalled commit",
            "hot restart",
            "store_restored",
        ] {
            assert!(totals.contains_key(event), "no seed has covered: {event}");
        }
    }
}

#[test]
fn same_seed_gives_the_same_trace() {
    for seed in 1..=5 {
        assert_eq!(World::new(seed).run().digest, World::new(seed).run().digest);
    }
    assert_ne!(World::new(1).run().digest, World::new(2).run().digest);
}
