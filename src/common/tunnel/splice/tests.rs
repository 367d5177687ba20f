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
use crate::{Budget, Config, Handle, Hello, Meter, OpenRequest, Role, run};

/// A session's initial window, in bytes.
const WINDOW: u64 = 4 * PACKET as u64;

/// caller ─ splice ─ session ─ splice ─ target
struct Path {
    caller: TcpStream,
    target: TcpStream,
    near: JoinHandle<SpliceReport>,
    far: JoinHandle<SpliceReport>,
    agent: Handle,
    session: u64,
}

/// Both ends of a session, and the agent's tunnel.
async fn session() -> (SessionStream, SessionStream, Handle) {
    let (left, right) = duplex(256 * 1024);
    let budget = Budget::default();
    let start =
        |stream, role| run(stream, Bytes::new(), role, Config::default(), Hello::new(1, 1, 0), &budget);
    let (gateway, driver) = start(left, Role::Gateway);
    tokio::spawn(driver);
    let (agent, driver) = start(right, Role::Agent);
    tokio::spawn(driver);
    let accept = async { agent.accept().await.unwrap().accept() };
    let (near, far) = tokio::join!(gateway.open(OpenRequest::resource("db")), accept);
    (near.unwrap(), far, agent)
}

async fn path() -> Path {
    let (near, far, agent) = session().await;
    let session = far.id();
    let (caller, ingress) = connected().await;
    let (egress, target) = connected().await;
    let near = tokio::spawn(splice(near, ingress, ResetReason::CallerGone));
    let far = tokio::spawn(splice(far, egress, ResetReason::TargetReset));
    Path { caller, target, near, far, agent, session }
}

async fn connected() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (near, far) = tokio::join!(TcpStream::connect(listener.local_addr().unwrap()), listener.accept());
    (near.unwrap(), far.unwrap().0)
}

fn noise(len: usize) -> Vec<u8> {
    (0..len).map(|i| (i.wrapping_mul(131) ^ (i >> 9)) as u8).collect()
}

async fn report(task: JoinHandle<SpliceReport>) -> SpliceReport {
    timeout(Duration::from_secs(10), task).await.unwrap().unwrap()
}

#[tokio::test]
async fn carries_both_ways_and_ends_cleanly() {
    let Path { mut caller, mut target, near, far, .. } = path().await;
    let up = noise(3_000_001);
    let down = noise(2_000_003);
    let (mut got_up, mut got_down) = (Vec::new(), Vec::new());
    let ask = async {
        caller.write_all(&up).await.unwrap();
        caller.shutdown().await.unwrap();
        caller.read_to_end(&mut got_down).await.unwrap();
    };
    let answer = async {
        target.read_to_end(&mut got_up).await.unwrap();
        target.write_all(&down).await.unwrap();
        target.shutdown().await.unwrap();
    };
    tokio::join!(ask, answer);
    assert!(got_up == up && got_down == down);
    let (near, far) = (report(near).await, report(far).await);
    assert!(matches!((&near.end, &far.end), (SpliceEnd::Finished, SpliceEnd::Finished)));
    assert_eq!((near.from_socket, near.to_socket), (3_000_001, 2_000_003));
    assert_eq!((far.from_socket, far.to_socket), (2_000_003, 3_000_001));
}

#[tokio::test]
async fn what_was_said_arrives_though_it_is_read_late() {
    let Path { mut caller, mut target, near, .. } = path().await;
    // The response fits in the caller's and the gateway's socket buffers together, but in neither alone.
    let answer = noise(300_000);
    SockRef::from(&caller).set_recv_buffer_size(8 * 1024).unwrap();
    caller.shutdown().await.unwrap();
    target.write_all(&answer).await.unwrap();
    target.shutdown().await.unwrap();
    assert!(matches!(report(near).await.end, SpliceEnd::Finished), "the gateway has closed its socket");
    let mut got = Vec::new();
    caller.read_to_end(&mut got).await.unwrap();
    assert!(got == answer, "{} bytes", got.len());
}

#[tokio::test]
async fn a_targets_reset_resets_the_caller() {
    let Path { mut caller, target, near, far, .. } = path().await;
    target.set_zero_linger().unwrap();
    drop(target);
    let error = caller.read(&mut [0; 8]).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionReset, "a reset must not look like EOF");
    assert!(matches!(report(far).await.end, SpliceEnd::Socket(_)));
    let SpliceEnd::Session(cut) = report(near).await.end else { panic!("expected a session reset") };
    assert_eq!((cut.reason, cut.by_peer), (ResetReason::TargetReset, true));
}

#[tokio::test]
async fn a_callers_reset_after_its_end_reaches_the_target() {
    let Path { mut caller, mut target, near, far, .. } = path().await;
    caller.write_all(b"ask").await.unwrap();
    caller.shutdown().await.unwrap();
    let mut asked = Vec::new();
    target.read_to_end(&mut asked).await.unwrap();
    assert_eq!(asked, b"ask");
    caller.set_zero_linger().unwrap();
    drop(caller);
    let SpliceEnd::Socket(_) = report(near).await.end else { panic!("the socket broke") };
    let SpliceEnd::Session(cut) = report(far).await.end else { panic!("expected a session reset") };
    assert_eq!(cut.reason, ResetReason::CallerGone);
    // The reading direction had ended before, so only a write shows the reset.
    assert!(target.write_all(b"answer").await.is_err());
}

#[tokio::test]
async fn an_answer_survives_a_target_that_stops_listening() {
    let Path { mut caller, mut target, near, .. } = path().await;
    caller.write_all(&noise(10)).await.unwrap();
    target.read_exact(&mut [0; 10]).await.unwrap();
    target.write_all(&noise(100_000)).await.unwrap();
    drop(target);
    // The target is closed; further bytes to it cause a reset.
    let mut got = vec![0; 100_000];
    caller.write_all(&noise(50_000)).await.unwrap();
    caller.read_exact(&mut got).await.unwrap();
    assert_eq!(got, noise(100_000));
    let _ = caller.write_all(&noise(50_000)).await;
    drop(caller);
    report(near).await;
}

#[tokio::test]
async fn a_session_that_is_cut_resets_both_sockets() {
    let Path { mut caller, mut target, near, far, agent, session } = path().await;
    agent.reset(session, ResetReason::Disabled, "disabled");
    for socket in [&mut caller, &mut target] {
        assert_eq!(socket.read(&mut [0; 8]).await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    }
    for task in [near, far] {
        let SpliceEnd::Session(cut) = report(task).await.end else { panic!("expected a session reset") };
        assert_eq!(cut.reason, ResetReason::Disabled);
    }
}

#[tokio::test]
async fn what_follows_an_urgent_byte_is_not_held_back() {
    let Path { mut caller, mut target, .. } = path().await;
    for round in 0..10 {
        let (speaker, listener) =
            if round % 2 == 0 { (&mut caller, &mut target) } else { (&mut target, &mut caller) };
        speaker.write_all(b"before").await.unwrap();
        SockRef::from(&*speaker).send_out_of_band(b"!").unwrap();
        speaker.write_all(b"after").await.unwrap();
        let mut got = [0; 11];
        timeout(Duration::from_secs(5), listener.read_exact(&mut got)).await.expect("held back").unwrap();
        assert_eq!(&got, b"beforeafter");
    }
}

/// Models a server that rejects an upload with an error response and closes the connection.
#[tokio::test]
async fn the_last_words_of_a_target_reach_a_caller_who_still_speaks() {
    for _ in 0..40 {
        let Path { caller, mut target, .. } = path().await;
        let (mut hears, mut speaks) = caller.into_split();
        let speaks = tokio::spawn(async move {
            loop {
                if let Err(error) = speaks.write_all(&noise(30_000)).await {
                    break error;
                }
            }
        });
        target.read_exact(&mut [0; 8]).await.unwrap();
        target.write_all(b"413 too large").await.unwrap();
        drop(target);
        let mut got = Vec::new();
        let end = timeout(Duration::from_secs(5), hears.read_to_end(&mut got))
            .await
            .expect("timed out waiting for the close");
        assert_eq!(got, b"413 too large");
        // The kernel reports a reset only once, to the reader or the writer. After a FIN, the writer would
        // get EPIPE.
        let write_error = speaks.await.unwrap();
        let first_error = end.err().unwrap_or(write_error);
        assert_eq!(first_error.kind(), io::ErrorKind::ConnectionReset, "a reset must not look like EOF");
    }
}

/// A caller that has filled its socket, because the session's peer never reads.
async fn stalled() -> (TcpStream, Arc<Meter>, impl Sized) {
    let (near, far, agent) = session().await;
    let ((mut caller, ingress), meter) = (connected().await, near.meter());
    tokio::spawn(splice(near, ingress, ResetReason::CallerGone));
    let block = noise(1 << 20);
    let fill = async {
        while timeout(Duration::from_millis(200), caller.write_all(&block)).await.is_ok()
            || meter.sent() <= WINDOW
        {}
    };
    timeout(Duration::from_secs(30), fill).await.expect("the session fills its window and stalls");
    (caller, meter, (far, agent))
}

#[tokio::test]
async fn a_stalled_session_reads_once_beyond_its_window() {
    let (_caller, meter, _peer) = stalled().await;
    assert!(meter.sent() <= WINDOW + READ_MAX as u64, "{}", meter.sent());
}

#[tokio::test]
async fn a_stalled_session_reads_on_when_its_socket_breaks() {
    let (caller, meter, _peer) = stalled().await;
    let before = meter.sent();
    caller.set_zero_linger().unwrap();
    drop(caller);
    let reads_on = async {
        while meter.sent() == before {
            sleep(SETTLE_POLL).await;
        }
    };
    timeout(Duration::from_secs(10), reads_on).await.expect("still waiting for the backlog");
}

/// tokio runs a woken task with the remaining coop budget of the task that woke it. The runtime gets its own
/// thread here, since a task that never yields would also block the test's timeout.
#[test]
fn a_splice_yields_when_its_turn_ends_between_two_reads() {
    let carries = async {
        let (near, far, _agent) = session().await;
        let (mut caller, ingress) = connected().await;
        let mut spliced = splice(near, ingress, ResetReason::CallerGone);
        tokio::spawn(poll_fn(move |cx| {
            // The coop budget is 128 units.
            (0..127).for_each(|_| assert!(pin!(consume_budget()).poll(cx).is_ready()));
            spliced.as_mut().poll(cx)
        }));
        // Long enough for the short-read recheck to complete.
        sleep(Duration::from_millis(200)).await;
        caller.write_all(&noise(4 * READ_MIN)).await.unwrap();
        let mut count = 0;
        while count < 4 * READ_MIN {
            count += far.recv_bytes().await.unwrap().unwrap().len();
        }
    };
    let (done, is_done) = mpsc::channel();
    thread::spawn(move || {
        Builder::new_current_thread().enable_all().build().unwrap().block_on(carries);
        done.send(())
    });
    is_done.recv_timeout(Duration::from_secs(20)).expect("the splice never yielded");
}
