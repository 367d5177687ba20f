//! Tests of relaying between two tunnels.

use std::time::Duration;

use bytes::Bytes;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, duplex},
    task::JoinHandle,
    time::timeout,
};

use super::*;
use crate::{Budget, Config, Hello, OpenRequest, TunnelHandle, TunnelRole, run};

/// caller's side ─ tunnel ─ relay ─ tunnel ─ target's side
struct RelayFixture {
    near: SessionStream,
    far: SessionStream,
    relay: JoinHandle<RelayOutcome>,
}

async fn start_relay() -> RelayFixture {
    let (near, first) = session_pair().await;
    let (second, far) = session_pair().await;
    RelayFixture {
        near,
        far,
        relay: tokio::spawn(relay(first, second)),
    }
}

/// Returns the opening and the accepting end of a new session.
async fn session_pair() -> (SessionStream, SessionStream) {
    let (left, right) = duplex(256 * 1024);
    let budget = Budget::default();
    let start = |stream, role| -> TunnelHandle {
        let hello = Hello::new(1, 1, 0);
        let (handle, driver) = run(
            stream,
            Bytes::new(),
            role,
            Config::default(),
            hello,
            &budget,
        );
        tokio::spawn(driver);
        handle
    };
    let gateway = start(left, TunnelRole::Gateway);
    let agent = start(right, TunnelRole::Agent);
    let accept = async { agent.accept().await.unwrap().accept() };
    let (opened, accepted) = tokio::join!(gateway.open(OpenRequest::resource("db")), accept);
    (opened.unwrap(), accepted)
}

fn test_bytes(len: usize) -> Vec<u8> {
    (0..len)
        .map(|i| (i.wrapping_mul(131) ^ (i >> 9)) as u8)
        .collect()
}

async fn wait_for_outcome(relay: JoinHandle<RelayOutcome>) -> RelayOutcome {
    timeout(Duration::from_secs(10), relay)
        .await
        .unwrap()
        .unwrap()
}

#[tokio::test]
async fn relays_both_directions_with_half_close() {
    let RelayFixture {
        mut near,
        mut far,
        relay,
    } = start_relay().await;
    let up = test_bytes(3_000_001);
    let down = test_bytes(2_000_003);
    let mut got_up = Vec::new();
    let mut got_down = Vec::new();
    let client = async {
        near.write_all(&up).await.unwrap();
        near.shutdown().await.unwrap();
        near.read_to_end(&mut got_down).await.unwrap();
    };
    let server = async {
        far.read_to_end(&mut got_up).await.unwrap();
        far.write_all(&down).await.unwrap();
        far.shutdown().await.unwrap();
    };
    tokio::join!(client, server);
    assert!(got_up == up && got_down == down);
    assert!(matches!(
        wait_for_outcome(relay).await,
        RelayOutcome::Finished
    ));
}

#[tokio::test]
async fn reset_propagates_after_earlier_data() {
    let RelayFixture {
        mut near,
        mut far,
        relay,
    } = start_relay().await;
    near.write_all(b"last words").await.unwrap();
    let mut received = [0; 10];
    far.read_exact(&mut received).await.unwrap();
    assert_eq!(&received, b"last words");
    near.reset(ResetReason::CallerDisconnected, "by a test");
    let reset = timeout(Duration::from_secs(10), far.wait_for_reset())
        .await
        .unwrap();
    assert_eq!(
        (reset.reason, reset.detail.as_str()),
        (ResetReason::CallerDisconnected, "by a test")
    );
    assert!(matches!(
        wait_for_outcome(relay).await,
        RelayOutcome::FirstReset(_)
    ));

    let RelayFixture { near, far, relay } = start_relay().await;
    far.reset(ResetReason::TargetReset, "by a test");
    let reset = timeout(Duration::from_secs(10), near.wait_for_reset())
        .await
        .unwrap();
    assert_eq!(reset.reason, ResetReason::TargetReset);
    assert!(matches!(
        wait_for_outcome(relay).await,
        RelayOutcome::SecondReset(_)
    ));
}

#[tokio::test]
async fn stalled_reader_applies_backpressure() {
    // Generated first: on a busy machine this blocks for seconds, long enough for tunnels to time
    // out.
    let all = test_bytes(64 << 20);
    let RelayFixture {
        mut near,
        mut far,
        relay,
    } = start_relay().await;
    let length = all.len();
    let mut write = tokio::spawn(async move {
        near.write_all(&all).await.unwrap();
        near.shutdown().await.unwrap();
        near
    });
    // With nobody reading, the windows and queues hold only part of the data.
    assert!(
        timeout(Duration::from_millis(500), &mut write)
            .await
            .is_err(),
        "the writer was not blocked"
    );
    let mut received = Vec::new();
    far.read_to_end(&mut received).await.unwrap();
    assert_eq!(received.len(), length);
    drop((write.await.unwrap(), far));
    drop(wait_for_outcome(relay).await);
}
