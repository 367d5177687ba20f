//! Measures how one slow reader affects memory use and the latency of a hundred other callers.

use std::time::Duration;

use warren_testkit::{
    Site, assert_holds,
    load::{self, FloodTarget, SessionLoad},
    target,
};

const FAST_SESSIONS: usize = 100;
const REQUEST_INTERVAL: Duration = Duration::from_millis(20);
const ROUND_DURATION: Duration = Duration::from_secs(10);
const SLOW_BYTES_PER_SECOND: u64 = 10_000;
const ROUNDS: usize = 5;

pub(crate) fn run_benchmark() {
    let seed = load::seed_from_env(1);
    let mut site = Site::builder().start();
    // Only one tunnel, so that the fast callers share it with the slow reader.
    site.add_agent("agent-1", &["--tunnels", "1"]);
    site.wait_for_members(1);
    let answers = site.create_resource("answers", target::echo());
    let flood = FloodTarget::start(seed);
    let slow_resource = site.create_resource("slowly", flood.address);
    let run = || {
        let interactive = SessionLoad::interactive(answers, FAST_SESSIONS, REQUEST_INTERVAL, seed);
        assert_holds("the interactive sessions stay open", ROUND_DURATION, || {
            interactive.live_sessions() == FAST_SESSIONS
        });
        interactive.finish().assert_no_failures().latencies()
    };
    drop(run());
    let resident =
        || [&site.gateway, &site.agents[0].process].map(|one| one.resident_bytes() >> 10);
    let mut ratios = Vec::new();
    for round in 1..=ROUNDS {
        let before = resident();
        let without = run().quantile(0.99);
        let idle = resident();
        let slow = flood.start_slow_reader(slow_resource, SLOW_BYTES_PER_SECOND);
        let with = run().quantile(0.99);
        let held = resident();
        let grown = |index: usize| held[index] as i64 - idle[index].max(before[index]) as i64;
        println!(
            "round {round}: p99 {without:.2?} without, {with:.2?} with; it read {} bytes; gateway {:+} KiB, agent {:+} KiB",
            slow.bytes_read(),
            grown(0),
            grown(1)
        );
        slow.finish().expect("the bytes that were read are right");
        ratios.push(with.as_secs_f64() / without.as_secs_f64());
    }
    ratios.sort_by(f64::total_cmp);
    println!(
        "p99 with / without: median {:.2}, from {:.2} to {:.2}",
        ratios[ROUNDS / 2],
        ratios[0],
        ratios[ROUNDS - 1]
    );
    println!(
        "the target could say {} KiB in all",
        flood.bytes_sent() >> 10
    );
}
