//! Tests of splicing sessions to loopback sockets.

use std::{
    sync::{Arc, mpsc},
    thread,
};

use bytes::Bytes;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, duplex},
    net::TcpListener,
    runtime::Builder,
    task::JoinHandle,
};

use super::*;
use crate::{Budget, Config, Hello, OpenRequest, SessionMeter, TunnelHandle, TunnelRole, run};

/// A session's initial window, in bytes.
const WINDOW: u64 = 4 * PACKET_PAYLOAD_SIZE as u64;

/// caller ─ splice ─ session ─ splice ─ target
struct SpliceFixture {
    caller: TcpStream,
    target: TcpStream,
    near: JoinHandle<SpliceReport>,
    far: JoinHandle<SpliceReport>,
    agent: TunnelHandle,
    session: u64,
}

/// Both ends of a session, and the agent's tunnel.
async fn session() -> (SessionStream, SessionStream, TunnelHandle) {
    let (left, right) = duplex(256 * 1024);
    let budget = Budget::default();
    let start = |stream, role| {
        run(
            stream,
            Bytes::new(),
            role,
            Config::default(),
            Hello::new(1, 1, 0),
            &budget,
        )
    };
    let (gateway, driver) = start(left, TunnelRole::Gateway);
    tokio::spawn(driver);
    let (agent, driver) = start(right, TunnelRole::Agent);
    tokio::spawn(driver);
    let accept = async { agent.accept().await.unwrap().accept() };
    let (near, far) = tokio::join!(gateway.open(OpenRequest::resource("db")), accept);
    (near.unwrap(), far, agent)
}

async fn start_splices() -> SpliceFixture {
    let (near, far, agent) = session().await;
    let session = far.id();
    let (caller, ingress) = socket_pair().await;
    let (egress, target) = socket_pair().await;
    let near = tokio::spawn(splice(near, ingress, ResetReason::CallerDisconnected));
    let far = tokio::spawn(splice(far, egress, ResetReason::TargetReset));
    SpliceFixture {
        caller,
        target,
        near,
        far,
        agent,
        session,
    }
}

async fn socket_pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (near, far) = tokio::join!(
        TcpStream::connect(listener.local_addr().unwrap()),
        listener.accept()
    );
    (near.unwrap(), far.unwrap().0)
}

fn test_bytes(len: usize) -> Vec<u8> {
    (0..len)
        .map(|i| (i.wrapping_mul(131) ^ (i >> 9)) as u8)
        .collect()
}

async fn wait_for_report(task: JoinHandle<SpliceReport>) -> SpliceReport {
    timeout(Duration::from_secs(10), task)
        .await
        .unwrap()
        .unwrap()
}

#[tokio::test]
async fn copies_both_directions_and_closes_cleanly() {
    let SpliceFixture {
        mut caller,
        mut target,
        near,
        far,
        ..
    } = start_splices().await;
    let up = test_bytes(3_000_001);
    let down = test_bytes(2_000_003);
    let mut got_up = Vec::new();
    let mut got_down = Vec::new();
    let client = async {
        caller.write_all(&up).await.unwrap();
        caller.shutdown().await.unwrap();
        caller.read_to_end(&mut got_down).await.unwrap();
    };
    let answer = async {
        target.read_to_end(&mut got_up).await.unwrap();
        target.write_all(&down).await.unwrap();
        target.shutdown().await.unwrap();
    };
    tokio::join!(client, answer);
    assert!(got_up == up && got_down == down);
    let near = wait_for_report(near).await;
    let far = wait_for_report(far).await;
    assert!(matches!(
        (&near.end, &far.end),
        (SpliceOutcome::Finished, SpliceOutcome::Finished)
    ));
    assert_eq!((near.from_socket, near.to_socket), (3_000_001, 2_000_003));
    assert_eq!((far.from_socket, far.to_socket), (2_000_003, 3_000_001));
}

#[tokio::test]
async fn driver_writes_for_a_waiting_task_and_keeps_the_error() {
    // The task polls its two directions in random order.
    for _ in 0..8 {
        let (near, far, _agent) = session().await;
        let (mut caller, ingress) = socket_pair().await;
        ingress.writable().await.unwrap();
        let mut task = splice(near, ingress, ResetReason::CallerDisconnected);
        assert!(futures_util::FutureExt::now_or_never(&mut task).is_none());
        far.send_bytes(Bytes::from_static(b"a")).await.unwrap();
        let read = timeout(Duration::from_secs(10), caller.read_u8()).await;
        assert_eq!(read.unwrap().unwrap(), b'a');

        caller.set_zero_linger().unwrap();
        drop(caller);
        far.send_bytes(Bytes::from_static(b"b")).await.unwrap();
        while far.unacknowledged() > 0 {
            sleep(FLUSH_POLL_INTERVAL).await;
        }
        tokio::spawn(task);
        assert!(far.recv_bytes().await.is_err(), "a reset is not EOF");
    }
}

#[tokio::test]
async fn slow_reader_gets_all_data_after_clean_close() {
    let SpliceFixture {
        mut caller,
        mut target,
        near,
        ..
    } = start_splices().await;
    // The response fits in the caller's and the gateway's socket buffers together, but in neither
    // alone.
    let answer = test_bytes(300_000);
    SockRef::from(&caller)
        .set_recv_buffer_size(8 * 1024)
        .unwrap();
    caller.shutdown().await.unwrap();
    target.write_all(&answer).await.unwrap();
    target.shutdown().await.unwrap();
    assert!(
        matches!(wait_for_report(near).await.end, SpliceOutcome::Finished),
        "the gateway has closed its socket"
    );
    let mut received = Vec::new();
    caller.read_to_end(&mut received).await.unwrap();
    assert!(received == answer, "{} bytes", received.len());
}

#[tokio::test]
async fn target_reset_resets_caller() {
    let SpliceFixture {
        mut caller,
        target,
        near,
        far,
        ..
    } = start_splices().await;
    target.set_zero_linger().unwrap();
    drop(target);
    let error = caller.read(&mut [0; 8]).await.unwrap_err();
    assert_eq!(
        error.kind(),
        io::ErrorKind::ConnectionReset,
        "a reset must not look like EOF"
    );
    assert!(matches!(
        wait_for_report(far).await.end,
        SpliceOutcome::Socket(_)
    ));
    let SpliceOutcome::Session(reset) = wait_for_report(near).await.end else {
        panic!("expected a session reset")
    };
    assert_eq!(
        (reset.reason, reset.by_peer),
        (ResetReason::TargetReset, true)
    );
}

#[tokio::test]
async fn caller_reset_after_fin_reaches_target() {
    let SpliceFixture {
        mut caller,
        mut target,
        near,
        far,
        ..
    } = start_splices().await;
    caller.write_all(b"ask").await.unwrap();
    caller.shutdown().await.unwrap();
    let mut request = Vec::new();
    target.read_to_end(&mut request).await.unwrap();
    assert_eq!(request, b"ask");
    caller.set_zero_linger().unwrap();
    drop(caller);
    let SpliceOutcome::Socket(_) = wait_for_report(near).await.end else {
        panic!("the socket broke")
    };
    let SpliceOutcome::Session(reset) = wait_for_report(far).await.end else {
        panic!("expected a session reset")
    };
    assert_eq!(reset.reason, ResetReason::CallerDisconnected);
    // The reading direction had ended before, so only a write shows the reset.
    assert!(target.write_all(b"answer").await.is_err());
}

#[tokio::test]
async fn response_is_delivered_after_target_closes() {
    let SpliceFixture {
        mut caller,
        mut target,
        near,
        ..
    } = start_splices().await;
    caller.write_all(&test_bytes(10)).await.unwrap();
    target.read_exact(&mut [0; 10]).await.unwrap();
    target.write_all(&test_bytes(100_000)).await.unwrap();
    drop(target);
    // The target is closed; further bytes to it cause a reset.
    let mut received = vec![0; 100_000];
    caller.write_all(&test_bytes(50_000)).await.unwrap();
    caller.read_exact(&mut received).await.unwrap();
    assert_eq!(received, test_bytes(100_000));
    let _ = caller.write_all(&test_bytes(50_000)).await;
    drop(caller);
    wait_for_report(near).await;
}

#[tokio::test]
async fn session_reset_resets_both_sockets() {
    let SpliceFixture {
        mut caller,
        mut target,
        near,
        far,
        agent,
        session,
    } = start_splices().await;
    agent.reset(session, ResetReason::Disabled, "disabled");
    for socket in [&mut caller, &mut target] {
        assert_eq!(
            socket.read(&mut [0; 8]).await.unwrap_err().kind(),
            io::ErrorKind::ConnectionReset
        );
    }
    for task in [near, far] {
        let SpliceOutcome::Session(reset) = wait_for_report(task).await.end else {
            panic!("expected a session reset")
        };
        assert_eq!(reset.reason, ResetReason::Disabled);
    }
}

#[tokio::test]
async fn data_after_tcp_urgent_byte_is_delivered() {
    let SpliceFixture {
        mut caller,
        mut target,
        ..
    } = start_splices().await;
    for round in 0..10 {
        let (sender, listener) = if round % 2 == 0 {
            (&mut caller, &mut target)
        } else {
            (&mut target, &mut caller)
        };
        sender.write_all(b"before").await.unwrap();
        SockRef::from(&*sender).send_out_of_band(b"!").unwrap();
        sender.write_all(b"after").await.unwrap();
        let mut received = [0; 11];
        timeout(Duration::from_secs(5), listener.read_exact(&mut received))
            .await
            .expect("held back")
            .unwrap();
        assert_eq!(&received, b"beforeafter");
    }
}

/// Models a server that rejects an upload with an error response and closes the connection.
#[tokio::test]
async fn early_response_reaches_caller_during_upload() {
    for _ in 0..40 {
        let SpliceFixture {
            caller, mut target, ..
        } = start_splices().await;
        let (mut reader, mut writer) = caller.into_split();
        let writer = tokio::spawn(async move {
            loop {
                if let Err(error) = writer.write_all(&test_bytes(30_000)).await {
                    break error;
                }
            }
        });
        target.read_exact(&mut [0; 8]).await.unwrap();
        target.write_all(b"413 too large").await.unwrap();
        drop(target);
        let mut received = Vec::new();
        let end = timeout(Duration::from_secs(5), reader.read_to_end(&mut received))
            .await
            .expect("timed out waiting for the close");
        assert_eq!(received, b"413 too large");
        // The kernel reports a reset only once, to the reader or the writer. After a FIN, the
        // writer would get EPIPE.
        let write_error = writer.await.unwrap();
        let first_error = end.err().unwrap_or(write_error);
        assert_eq!(
            first_error.kind(),
            io::ErrorKind::ConnectionReset,
            "a reset must not look like EOF"
        );
    }
}

/// A caller that has filled its socket, because the session's peer never reads.
async fn stalled_splice() -> (TcpStream, Arc<SessionMeter>, impl Sized) {
    let (near, far, agent) = session().await;
    let (mut caller, ingress) = socket_pair().await;
    let meter = near.meter();
    tokio::spawn(splice(near, ingress, ResetReason::CallerDisconnected));
    let block = test_bytes(1 << 20);
    let fill = async {
        while timeout(Duration::from_millis(200), caller.write_all(&block))
            .await
            .is_ok()
            || meter.sent() <= WINDOW
        {}
    };
    timeout(Duration::from_secs(30), fill)
        .await
        .expect("the session fills its window and stalls");
    (caller, meter, (far, agent))
}

#[tokio::test]
async fn stalled_session_buffers_one_read_beyond_window() {
    let (_caller, meter, _peer) = stalled_splice().await;
    assert!(
        meter.sent() <= WINDOW + MAX_READ_SIZE as u64,
        "{}",
        meter.sent()
    );
}

#[tokio::test]
async fn stalled_session_resumes_reading_on_socket_error() {
    let (caller, meter, _peer) = stalled_splice().await;
    let before = meter.sent();
    caller.set_zero_linger().unwrap();
    drop(caller);
    let keeps_reading = async {
        while meter.sent() == before {
            sleep(FLUSH_POLL_INTERVAL).await;
        }
    };
    timeout(Duration::from_secs(10), keeps_reading)
        .await
        .expect("still waiting for the backlog");
}

/// tokio runs a woken task with the remaining coop budget of the task that woke it. The runtime
/// gets its own thread here, since a task that never yields would also block the test's timeout.
#[test]
fn splice_yields_when_coop_budget_is_exhausted() {
    let scenario = async {
        let (near, _far, _agent) = session().await;
        let (mut caller, ingress) = socket_pair().await;
        let (mut read, write) = ingress.into_split();
        let writer = SocketWriter::attach(near, write);
        let eof = Notify::new();
        let mut copying = pin!(copy_from_socket(&writer, &mut read, &eof));

        // Long enough for the short-read recheck to complete, and then for the byte to arrive.
        let settle = Duration::from_millis(200);
        timeout(settle, &mut copying).await.unwrap_err();
        caller.write_all(b"a").await.unwrap();
        sleep(settle).await;

        while tokio::task::coop::has_budget_remaining() {
            consume_budget().await;
        }
        let polled = poll_fn(|cx| Poll::Ready(copying.as_mut().poll(cx))).await;
        assert!(polled.is_pending());
    };
    let (done, is_done) = mpsc::channel();
    thread::spawn(move || {
        Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap()
            .block_on(scenario);
        done.send(())
    });
    is_done
        .recv_timeout(Duration::from_secs(20))
        .expect("the splice never yielded");
}
