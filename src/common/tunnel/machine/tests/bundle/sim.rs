//! Runs the bundle simulation over many seeds. Each seed is deterministic.
//!
//! `WARREN_SEEDS=from..to`, or `WARREN_SEEDS=seed`, replaces the default seeds.

use std::{
    num::NonZero,
    ops::Range,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    thread,
};

use super::{
    oracle::{LossCause, RunStats},
    simulation::BundleSimulation,
};

const SEEDS: Range<u64> = 0..3000;

#[test]
fn sessions_survive_random_tunnel_failures() {
    let seeds = seeds();
    let count = seeds.end - seeds.start;
    let next = AtomicU64::new(seeds.start);
    let threads = thread::available_parallelism().map_or(1, NonZero::get);
    let stats = thread::scope(|scope| {
        let run = || {
            let mut stats = RunStats::default();
            loop {
                let seed = next.fetch_add(1, Relaxed);
                if seed >= seeds.end {
                    return stats;
                }
                stats.add(&BundleSimulation::new(seed).run());
            }
        };
        let runs: Vec<_> = (0..threads).map(|_| scope.spawn(run)).collect();
        let mut sum = RunStats::default();
        for run in runs {
            sum.add(
                &run.join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
            );
        }
        sum
    });
    println!("{count} seeds: {stats:?}");
    // A run that loses every session would pass all other checks.
    if count >= 1000 {
        let lost = |cause| stats.losses.get(&cause).copied().unwrap_or(0);
        assert!(
            stats.opened > 6 * count && stats.resumed > count,
            "enough activity: {stats:?}"
        );
        assert!(
            stats.completed * 2 > stats.opened,
            "most sessions complete: {stats:?}"
        );
        assert!(
            lost(LossCause::Expired) * 20 < stats.opened,
            "few parked sessions expire: {stats:?}"
        );
        let opens = [
            LossCause::OpenWithoutData,
            LossCause::OpenNotReceived,
            LossCause::OpenTimedOut,
            LossCause::Busy,
        ]
        .map(lost);
        assert!(
            opens.iter().sum::<u64>() * 3 < stats.opened,
            "most opens are answered: {stats:?}"
        );
        assert!(opens.iter().all(|count| *count > 0), "{stats:?}");
    }
}

#[test]
fn simulation_is_deterministic() {
    for seed in 7..12 {
        assert_eq!(
            BundleSimulation::new(seed).run(),
            BundleSimulation::new(seed).run(),
            "seed {seed}"
        );
    }
}

fn seeds() -> Range<u64> {
    let Ok(text) = std::env::var("WARREN_SEEDS") else {
        return SEEDS;
    };
    let number = |text: &str| {
        text.parse::<u64>()
            .expect("WARREN_SEEDS is from..to or one seed")
    };
    match text.split_once("..") {
        Some((from, to)) => number(from)..number(to),
        None => number(&text)..number(&text) + 1,
    }
}
