//! Checks that bulk and interactive sessions resume when every tunnel's connection is cut every two
//! seconds.

use std::time::{Duration, Instant};

use warren_testkit::{
    Site, eventually,
    faults::relay::CutScope,
    load::{self, BulkLoad, BulkSession, BulkTarget, SessionLoad, TransferSizes},
    target,
};

/// Number of bulk sessions.
const BULK_SESSIONS: u64 = 16;
const BYTES_PER_SESSION: u64 = (2 << 30) / BULK_SESSIONS;
const INTERACTIVE_SESSIONS: usize = 200;
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
const CUT_INTERVAL: Duration = Duration::from_secs(2);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(900);

pub(crate) fn run_test() {
    println!("-- 2 GiB each way, as fast as it goes");
    transfer_with_cuts(u64::MAX);
    println!("-- 2 GiB each way, at 16 x 2 MiB/s");
    transfer_with_cuts(2 << 20);
}

fn transfer_with_cuts(rate: u64) {
    let seed = load::seed_from_env(1);
    let (site, relay) = Site::builder().start_behind_relay(2, "");
    let exchange = BulkTarget::start(rate);
    let bulk = site.create_resource("bulk", exchange.address);
    let answers = site.create_resource("answers", target::echo());
    let interactive =
        SessionLoad::interactive(answers, INTERACTIVE_SESSIONS, REQUEST_INTERVAL, seed);
    let sizes = TransferSizes {
        up: BYTES_PER_SESSION,
        down: BYTES_PER_SESSION,
    };
    let start = Instant::now();
    let bulks = BulkLoad::start(
        bulk,
        (0..BULK_SESSIONS).map(|number| BulkSession {
            seed: seed + number,
            sizes,
            rate,
        }),
    );
    let cutter = relay.cut_every(CUT_INTERVAL, CutScope::All, seed);
    eventually("all bytes are moved", TRANSFER_TIMEOUT, || {
        bulks.is_finished().then_some(())
    });
    let elapsed = start.elapsed();
    let lost = bulks.finish(&exchange);
    let inside = cutter.mid_transfer_cuts();
    let cuts = cutter.stop();
    finish_interactive(interactive);
    let moved = (BULK_SESSIONS * BYTES_PER_SESSION) as f64 / 1e6 / elapsed.as_secs_f64();
    println!(
        "seed {seed}: {BULK_SESSIONS} sessions in {elapsed:.1?}, {moved:.0} MB/s each way, {} lost or wrong",
        lost.len()
    );
    println!(
        "{cuts} connections cut, {inside} of them in the midst of data; {} were made",
        relay.accepted()
    );

    println!(
        "gateway: {} MiB resident",
        site.gateway.resident_bytes() >> 20
    );
    println!(
        "agent: {} MiB resident",
        site.agents[0].process.resident_bytes() >> 20
    );
    assert!(lost.is_empty(), "{lost:?}");
}

/// Stops the interactive sessions and prints their latency. Panics if one has failed.
pub(crate) fn finish_interactive(load: SessionLoad) {
    let latencies = load.finish().assert_no_failures().latencies();
    println!("{} responses, {latencies}", latencies.count());
}
