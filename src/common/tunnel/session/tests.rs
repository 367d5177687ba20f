//! Tests of session flow control and window tuning.

use super::*;

mod properties;
mod transfer;

const MS: Duration = Duration::from_millis(1);

fn session() -> (SessionBuffers, Budget) {
    let budget = Budget::new(64 << 20);
    (SessionBuffers::new(100, 1000, budget.clone()), budget)
}

fn take_sendable(session: &mut SessionBuffers, max: usize) -> (u64, Vec<u8>) {
    let mut out = Vec::new();
    let (offset, count) = session.send.next_data(max, &mut out);
    let bytes = out.concat();
    assert_eq!(bytes.len(), count);
    (offset, bytes)
}

#[test]
fn sends_within_queue_and_credit() {
    let (mut session, budget) = session();
    let mut bytes = Bytes::from(vec![7; 300]);
    assert_eq!(session.push(&mut bytes, 250), 250);
    assert_eq!(bytes.len(), 50, "the rest stays with the writer");
    assert_eq!(session.send.sendable_len(), 100);
    assert_eq!(take_sendable(&mut session, 60), (0, vec![7; 60]));
    assert_eq!(take_sendable(&mut session, 60), (60, vec![7; 40]));
    assert_eq!(session.send.sendable_len(), 0);
    assert_eq!(budget.held_bytes(), 250, "sent bytes are retained");
    session.handle_credit(30, 200).unwrap();
    assert_eq!(
        (session.send.sendable_len(), budget.held_bytes()),
        (130, 220)
    );
    drop(session);
    assert_eq!(budget.held_bytes(), 0);
}

#[test]
fn smaller_window_does_not_lower_send_limit() {
    let (mut session, _) = session();
    session.push(&mut Bytes::from(vec![0; 100]), 1000);
    take_sendable(&mut session, 10);
    session.handle_credit(10, 5).unwrap();
    assert_eq!(session.send.sendable_len(), 90);
}

#[test]
fn out_of_range_credit_is_rejected() {
    let (mut session, _) = session();
    session.push(&mut Bytes::from(vec![0; 50]), 1000);
    take_sendable(&mut session, 40);
    session.handle_credit(30, 0).unwrap();
    assert_eq!(
        session.handle_credit(41, 0),
        Err(SessionViolation::Credit {
            consumed: 41,
            acked: 30,
            sent: 40
        })
    );
    assert_eq!(
        session.handle_credit(29, 0),
        Err(SessionViolation::Credit {
            consumed: 29,
            acked: 30,
            sent: 40
        })
    );
}

#[test]
fn gaps_duplicates_and_overruns_are_rejected() {
    let (mut session, budget) = session();
    session.handle_data(0, Bytes::from(vec![0; 10])).unwrap();
    let gap = session.handle_data(11, Bytes::from_static(b"x"));
    assert_eq!(
        gap,
        Err(SessionViolation::Offset {
            offset: 11,
            expected: 10
        })
    );
    let repeat = session.handle_data(9, Bytes::from_static(b"x"));
    assert_eq!(
        repeat,
        Err(SessionViolation::Offset {
            offset: 9,
            expected: 10
        })
    );
    let over = session.handle_data(10, Bytes::from(vec![0; 991]));
    assert_eq!(
        over,
        Err(SessionViolation::OverWindow {
            end: 1001,
            limit: 1000
        })
    );
    assert_eq!(
        session.recv.handle_fin(9),
        Err(SessionViolation::Offset {
            offset: 9,
            expected: 10
        })
    );
    session.recv.handle_fin(10).unwrap();
    assert_eq!(
        session.handle_data(10, Bytes::from_static(b"x")),
        Err(SessionViolation::AfterFin { fin: 10 })
    );
    assert_eq!(
        session.recv.handle_fin(10),
        Err(SessionViolation::AfterFin { fin: 10 })
    );
    assert_eq!(budget.held_bytes(), 10);
}

#[test]
fn credit_is_due_at_quarter_window_and_eof() {
    let (mut session, _) = session();
    session.handle_data(0, Bytes::from(vec![0; 500])).unwrap();
    assert_eq!(session.recv.credit_due(), CreditDue::No);
    session.read(249, Instant::now()).unwrap();
    assert_eq!(session.recv.credit_due(), CreditDue::Later);
    session.read(1, Instant::now()).unwrap();
    assert_eq!(session.recv.credit_due(), CreditDue::Now);
    assert_eq!(session.next_credit(Instant::now(), None, 4000), (250, 1000));
    assert_eq!(session.recv.credit_due(), CreditDue::No);
    session.recv.handle_fin(500).unwrap();
    session.read(249, Instant::now()).unwrap();
    session.read(1, Instant::now()).unwrap();
    assert_eq!(session.recv.credit_due(), CreditDue::Now);
}

#[test]
fn large_window_is_credited_every_mebibyte() {
    let mut session = SessionBuffers::new(0, 32 << 20, Budget::new(64 << 20));
    session
        .handle_data(0, Bytes::from(vec![0; 1 << 20]))
        .unwrap();
    session.read((1 << 20) - 1, Instant::now()).unwrap();
    assert_eq!(session.recv.credit_due(), CreditDue::Later);
    session.read(1, Instant::now()).unwrap();
    assert_eq!(session.recv.credit_due(), CreditDue::Now);
}

/// Consumes `windows` × 1,000 bytes, taking `each` per 1,000, with a credit every 250 bytes.
/// Returns the last window.
fn consume(
    session: &mut SessionBuffers,
    now: &mut Instant,
    windows: usize,
    each: Duration,
    rtt: Duration,
) -> u32 {
    let mut window = 0;
    for _ in 0..windows * 4 {
        *now += each / 4;
        session
            .handle_data(session.recv.received(), Bytes::from(vec![0; 250]))
            .unwrap();
        session.read(250, *now).unwrap();
        window = session.next_credit(*now, Some(rtt), 4000).1;
    }
    window
}

#[test]
fn window_grows_when_it_limits_throughput() {
    let (mut session, budget) = session();
    let mut now = Instant::now();
    assert_eq!(
        consume(&mut session, &mut now, 4, 20 * MS, 4 * MS),
        1000,
        "slow reader"
    );
    assert_eq!(consume(&mut session, &mut now, 2, 6 * MS, 4 * MS), 2000);
    assert_eq!(
        consume(&mut session, &mut now, 20, MS, 4 * MS),
        4000,
        "the cap"
    );
    assert_eq!(budget.window_growth(), 3000);
    drop(session);
    assert_eq!(budget.window_growth(), 0);
}

#[test]
fn window_grows_faster_at_high_rtt() {
    let (mut session, _) = session();
    let mut now = Instant::now();
    assert_eq!(consume(&mut session, &mut now, 2, 30 * MS, 20 * MS), 4000);
}

#[test]
fn growth_factor_depends_on_window_drain_time() {
    let grown = |pause: Duration| {
        let mut session = SessionBuffers::new(0, 1000, Budget::new(1 << 20));
        let mut now = Instant::now();
        session.handle_data(0, Bytes::from(vec![0; 1000])).unwrap();
        for _ in 0..4 {
            session.read(250, now).unwrap();
            now += pause;
        }
        session.next_credit(now, Some(40 * MS), 1 << 20).1
    };
    assert_eq!(grown(MS), 16_000, "in a tenth of a round trip");
    assert_eq!(grown(5 * MS), 4_000, "in half of one");
    assert_eq!(grown(20 * MS), 1_000, "in two");
}

#[test]
fn first_burst_grows_the_window_whatever_has_preceded_it() {
    let rtt = Some(40 * MS);
    for earlier_len in [0, 10] {
        let mut session = SessionBuffers::new(0, 1000, Budget::new(1 << 20));
        let mut now = Instant::now();
        let mut receive = |len: usize, now: Instant| {
            let offset = session.recv.received();
            session
                .handle_data(offset, Bytes::from(vec![0; len]))
                .unwrap();
            session.read(len, now);
            session.next_credit(now, rtt, 1 << 20).1
        };
        if earlier_len > 0 {
            receive(earlier_len, now);
            now += 1_000 * MS;
        }

        // The remaining 100 bytes of the window are too few for a credit.
        let windows = [0, 10, 20].map(|ms| receive(300, now + ms * MS));
        assert_eq!(windows, [1000, 1000, 4000], "after {earlier_len} bytes");
    }
}

#[test]
fn window_growth_follows_memory_budget() {
    let budget = Budget::new(5000);
    let mut session = SessionBuffers::new(0, 1000, budget.clone());
    let mut now = Instant::now();
    assert_eq!(
        consume(&mut session, &mut now, 20, MS, 20 * MS),
        2000,
        "half of 5000 has room for 1000 more, not 3000"
    );
    budget.charge(5000);
    consume(&mut session, &mut now, 4, MS, 20 * MS);
    assert_eq!(budget.window_growth(), 0);
    budget.release(5000);
}
