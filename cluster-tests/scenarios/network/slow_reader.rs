//! A slow reader delays only its own session.

use std::time::Duration;

use warren_testkit::{
    Site, eventually,
    load::{self, BulkLoad, BulkSession, BulkTarget, FloodTarget, SessionLoad, TransferSizes},
    target,
};

const REQUEST_INTERVAL: Duration = Duration::from_millis(20);
const MIB: u64 = 1 << 20;
/// Maximum memory growth of each process, in bytes. It covers the flow control windows, but not
/// kernel buffers.
const MAX_BUFFERED_BYTES: u64 = 48 * MIB;

#[test]
fn slow_reader_does_not_delay_other_sessions_on_same_tunnel() {
    let seed = load::seed_from_env(1);
    let (site, _relay) = Site::builder().start_behind_relay(1, "");
    let answers = site.create_resource("answers", target::echo());
    let exchange = BulkTarget::start(u64::MAX);
    let bulk = site.create_resource("bulk", exchange.address);
    let flood = FloodTarget::start(seed);
    let flood_port = site.create_resource("slowly", flood.address);
    let processes = [&site.gateway, &site.agents[0].process];

    let interactive = SessionLoad::interactive(answers, 20, REQUEST_INTERVAL, seed);
    let before = processes.map(|process| process.resident_bytes());
    let slow = flood.start_slow_reader(flood_port, 10_000);
    let mut last_sent = 0;
    eventually(
        "the slow session's buffers are full",
        Duration::from_secs(30),
        || {
            let now = flood.bytes_sent();
            let before = last_sent;
            last_sent = now;
            (now > 0 && now == before).then_some(())
        },
    );
    let answered = interactive.response_count();
    let sizes = TransferSizes {
        up: 8 * MIB,
        down: 8 * MIB,
    };
    let lost = BulkLoad::start(
        bulk,
        [BulkSession {
            seed,
            sizes,
            rate: u64::MAX,
        }],
    )
    .finish(&exchange);
    assert!(lost.is_empty(), "SEED={seed}: {lost:?}");
    eventually(
        "the fast sessions make progress",
        Duration::from_secs(60),
        || (interactive.response_count() > answered + 2_000).then_some(()),
    );
    assert!(
        slow.bytes_read() < 10_000 * 90,
        "it is slow: {}",
        slow.bytes_read()
    );
    for (process, before) in processes.iter().zip(before) {
        let growth = process.resident_bytes().saturating_sub(before);
        assert!(growth < MAX_BUFFERED_BYTES, "memory grew by {growth} bytes");
    }
    let summary = interactive.finish();
    assert!(
        summary.failures().is_empty(),
        "SEED={seed}: {:?}",
        summary.failures()
    );
    assert!(
        slow.bytes_read() < flood.bytes_sent(),
        "the other sessions finished while this one was blocked"
    );
    slow.finish().unwrap();
    assert!(
        flood.bytes_sent() < 24 * MIB,
        "backpressure reaches the target: {} bytes",
        flood.bytes_sent()
    );
}
