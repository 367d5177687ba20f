//! Benchmarks two state machines that are connected directly.

use bytes::Bytes;
use divan::{Bencher, counter::BytesCount};
use warren_tunnel::{frame::Frame, machine::RecvOutcome};

use crate::pair::BundlePair;

const SESSIONS: usize = 1000;
const BULK_LEN: usize = 16 << 20;
const CHUNK_LEN: usize = 64 * 1024;
const BYTES_PER_SESSION: usize = 16 * 1024;

/// Opens and closes one session on both sides, without data.
#[divan::bench]
fn open_ack_fin(bencher: Bencher<'_, '_>) {
    let mut pair = BundlePair::new();
    bencher.counter(1usize).bench_local(|| {
        let id = pair.open();
        pair.close_session(id);
    });
}

/// One session, gateway to agent, with a reader that takes all available bytes.
#[divan::bench]
fn bulk_16_mib(bencher: Bencher<'_, '_>) {
    let mut pair = BundlePair::new();
    let id = pair.open();
    let chunk = Bytes::from(vec![7; CHUNK_LEN]);
    bencher.counter(BytesCount::new(BULK_LEN)).bench_local(|| {
        let mut sent = 0;
        let mut read = 0;
        while read < BULK_LEN {
            let mut bytes = chunk.slice(..CHUNK_LEN.min(BULK_LEN - sent));
            while !bytes.is_empty() {
                match pair.gateway.bundle.send(id, &mut bytes) {
                    Ok(0) | Err(_) => break,
                    Ok(count) => sent += count,
                }
            }
            pair.exchange();
            while let RecvOutcome::Bytes(bytes) = pair.agent.bundle.recv(id, usize::MAX, pair.now) {
                read += bytes.len();
            }
        }
    });
}

/// Sends 16 KiB on each of 1,000 sessions at once.
#[divan::bench]
fn round_robin_1000(bencher: Bencher<'_, '_>) {
    let mut pair = BundlePair::new();
    let ids: Vec<u64> = (0..SESSIONS).map(|_| pair.open()).collect();
    let payload = Bytes::from(vec![7; BYTES_PER_SESSION]);
    bencher
        .counter(BytesCount::new(SESSIONS * BYTES_PER_SESSION))
        .bench_local(|| {
            for id in &ids {
                assert_eq!(
                    pair.gateway.bundle.send(*id, &mut payload.clone()),
                    Ok(BYTES_PER_SESSION)
                );
            }
            pair.run_until_idle();
            for id in &ids {
                while let RecvOutcome::Bytes(_) = pair.agent.bundle.recv(*id, usize::MAX, pair.now)
                {
                }
            }
            pair.run_until_idle();
        });
}

/// Processes one credit frame for each of 1,000 sessions.
#[divan::bench]
fn credits_1000(bencher: Bencher<'_, '_>) {
    let mut pair = BundlePair::new();
    let ids: Vec<u64> = (0..SESSIONS).map(|_| pair.open()).collect();
    bencher.counter(SESSIONS).bench_local(|| {
        for id in &ids {
            let credit = Frame::Credit {
                session: *id,
                consumed: 0,
                window: 1 << 18,
            };
            let key = pair.gateway.key;
            pair.gateway
                .bundle
                .handle_frame(key, credit, pair.now)
                .expect("a valid credit");
        }
    });
}

/// Breaks a tunnel with 1,000 sessions and resumes them on another.
#[divan::bench]
fn resume_1000(bencher: Bencher<'_, '_>) {
    let mut pair = BundlePair::new();
    for _ in 0..SESSIONS {
        pair.open();
    }
    bencher.counter(SESSIONS).bench_local(|| {
        pair.replace_tunnel();
        pair.run_until_idle();
        let session_count = |end: &crate::pair::BenchEndpoint| {
            end.bundle
                .tunnel(end.key)
                .map(|tunnel| tunnel.session_count())
        };
        assert_eq!(
            (session_count(&pair.gateway), session_count(&pair.agent)),
            (Some(SESSIONS), Some(SESSIONS))
        );
    });
}
