//! Tests of the tokio driver and session streams over in-memory pipes.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll},
    time::Duration,
};

use bytes::BytesMut;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadBuf, duplex},
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};
use warren_core::limits::retirement::RetirementStage;

use super::*;
use crate::{
    echo::{check_echo, serve_echo},
    frame::{CloseReason, Frame, OpenRequest, OpenResult, ResetReason, encode},
    machine::Liveness,
    websocket::{self, Opcode, WebSocketSide},
};

mod compression;

const SECOND: Duration = Duration::from_secs(1);

struct TunnelPair {
    gateway: TunnelHandle,
    agent: TunnelHandle,
    drivers: [JoinHandle<TunnelClosed>; 2],
    budget: Budget,
}

/// Connects a gateway and an agent over a pipe that buffers `buffer` bytes.
fn tunnel_pair(buffer: usize) -> TunnelPair {
    let (left, right) = duplex(buffer);
    tunnel_pair_over(left, right)
}

fn tunnel_pair_over<A, B>(left: A, right: B) -> TunnelPair
where
    A: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    B: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let budget = Budget::default();
    let (gateway, driver) = start_tunnel(left, TunnelRole::Gateway, &budget);
    let (agent, other) = start_tunnel(right, TunnelRole::Agent, &budget);
    TunnelPair {
        gateway,
        agent,
        drivers: [tokio::spawn(driver), tokio::spawn(other)],
        budget,
    }
}

fn start_tunnel<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    role: TunnelRole,
    budget: &Budget,
) -> (TunnelHandle, Driver<S>) {
    run(
        stream,
        Bytes::new(),
        role,
        Config::default(),
        Hello::new(1, 1, 0),
        budget,
    )
}

impl TunnelPair {
    async fn open(&self) -> (SessionStream, SessionStream) {
        let accept = async { self.agent.accept().await.unwrap().accept() };
        let (gateway_stream, agent_stream) =
            tokio::join!(self.gateway.open(OpenRequest::resource("db")), accept);
        (gateway_stream.unwrap(), agent_stream)
    }
}

fn test_bytes(len: usize) -> Vec<u8> {
    (0..len)
        .map(|i| (i.wrapping_mul(31) ^ (i >> 7)) as u8)
        .collect()
}

#[tokio::test]
async fn session_opens_transfers_and_half_closes() {
    let pair = tunnel_pair(64 * 1024);
    let (mut gateway_stream, mut agent_stream) = pair.open().await;
    assert_eq!(gateway_stream.id(), agent_stream.id());
    gateway_stream.write_all(b"question").await.unwrap();
    gateway_stream.shutdown().await.unwrap();
    let mut text = String::new();
    agent_stream.read_to_string(&mut text).await.unwrap();
    assert_eq!(text, "question");
    agent_stream.write_all(b"answer").await.unwrap();
    agent_stream.shutdown().await.unwrap();
    text.clear();
    gateway_stream.read_to_string(&mut text).await.unwrap();
    assert_eq!(text, "answer");
    assert_eq!(
        (
            gateway_stream.meter().sent(),
            gateway_stream.meter().received()
        ),
        (8, 6)
    );
    let error = gateway_stream.write_all(b"more").await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::BrokenPipe);
}

#[tokio::test]
async fn bulk_transfer_survives_odd_buffer_size() {
    let pair = tunnel_pair(7001);
    let (gateway_stream, agent_stream) = pair.open().await;
    let bytes = test_bytes(5 << 20);
    let pump = |stream: SessionStream, bytes: Vec<u8>| async move {
        let (mut read, mut write) = tokio::io::split(stream);
        let mut received = Vec::new();
        let send = async {
            write.write_all(&bytes).await.unwrap();
            write.shutdown().await.unwrap();
        };
        let (_, count) = tokio::join!(send, read.read_to_end(&mut received));
        count.unwrap();
        received
    };
    let (a, b) = tokio::join!(
        pump(gateway_stream, bytes.clone()),
        pump(agent_stream, bytes.clone())
    );
    assert!(a == bytes && b == bytes);
    let released = async {
        while pair.budget.held_bytes() + pair.budget.window_growth() > 0 {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(5 * SECOND, released).await.unwrap();
    assert!(pair.gateway.stats().bytes_in > 5 << 20);
}

#[tokio::test]
async fn first_bytes_arrive_with_the_open() {
    let pair = tunnel_pair(64 * 1024);
    let (mut gateway_stream, response) = pair
        .gateway
        .open_early(OpenRequest::resource("db"))
        .await
        .unwrap();
    gateway_stream.write_all(b"early").await.unwrap();
    let incoming = pair.agent.accept().await.unwrap();
    assert_eq!(incoming.request().name, "db");
    sleep(Duration::from_millis(10)).await;
    let mut agent_stream = incoming.accept();
    let mut text = [0; 5];
    agent_stream.read_exact(&mut text).await.unwrap();
    assert_eq!(&text, b"early");
    response.await.unwrap();
}

#[tokio::test]
async fn rejected_open_returns_its_result_code() {
    let pair = tunnel_pair(64 * 1024);
    let refuse = async {
        pair.agent
            .accept()
            .await
            .unwrap()
            .reject(OpenResult::DnsFailed, "no such name");
        drop(pair.agent.accept().await.unwrap());
    };
    let open = async {
        let refused = pair
            .gateway
            .open(OpenRequest::resource("db"))
            .await
            .unwrap_err();
        let detail = "no such name".to_owned();
        assert_eq!(
            refused,
            OpenError::Rejected {
                result: OpenResult::DnsFailed,
                detail
            }
        );
        let dropped = pair
            .gateway
            .open(OpenRequest::resource("db"))
            .await
            .unwrap_err();
        assert_eq!(dropped.result(), Some(OpenResult::Internal));
    };
    tokio::join!(refuse, open);
    assert_eq!(pair.gateway.stats().sessions, 0);
}

#[tokio::test(start_paused = true)]
async fn dropped_open_cancels_the_incoming_session() {
    let pair = tunnel_pair(64 * 1024);
    let gateway = pair.gateway.clone();
    let open = tokio::spawn(async move { gateway.open(OpenRequest::resource("db")).await });
    let incoming = pair.agent.accept().await.unwrap();
    open.abort();
    timeout(SECOND, incoming.canceled()).await.unwrap();
    let mut agent_stream = incoming.accept();
    let error = agent_stream.read_u8().await.unwrap_err();
    assert_eq!(
        SessionError::from_io_error(&error).unwrap().reason,
        ResetReason::CallerDisconnected
    );
}

#[tokio::test]
async fn reset_surfaces_as_error_with_reason() {
    let pair = tunnel_pair(64 * 1024);
    let (mut gateway_stream, agent_stream) = pair.open().await;
    agent_stream.reset(ResetReason::TargetReset, "connection reset by target");
    let error = gateway_stream.read_u8().await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    let cut = SessionError::from_io_error(&error).unwrap();
    assert_eq!(
        (cut.reason, cut.detail.as_str(), cut.by_peer),
        (ResetReason::TargetReset, "connection reset by target", true)
    );
    assert_eq!(
        gateway_stream.write(b"x").await.unwrap_err().kind(),
        io::ErrorKind::ConnectionReset
    );
    assert_eq!(gateway_stream.wait_for_reset().await, *cut);
}

#[tokio::test]
async fn dropped_stream_resets_instead_of_eof() {
    let pair = tunnel_pair(64 * 1024);
    let (gateway_stream, mut agent_stream) = pair.open().await;
    drop(gateway_stream);
    let error = agent_stream.read_u8().await.unwrap_err();
    assert_eq!(
        SessionError::from_io_error(&error).unwrap().reason,
        ResetReason::CallerDisconnected
    );
}

#[tokio::test]
async fn handle_resets_session_in_use_by_another_task() {
    let pair = tunnel_pair(64 * 1024);
    let (mut gateway_stream, mut agent_stream) = pair.open().await;
    let reading = tokio::spawn(async move { gateway_stream.read_u8().await });
    tokio::task::yield_now().await;
    pair.gateway.reset(
        agent_stream.id(),
        ResetReason::Disabled,
        "disabled by the operator",
    );
    for error in [
        reading.await.unwrap().unwrap_err(),
        agent_stream.read_u8().await.unwrap_err(),
    ] {
        assert_eq!(
            SessionError::from_io_error(&error).unwrap().reason,
            ResetReason::Disabled
        );
    }
}

#[tokio::test]
async fn drain_rejects_new_sessions_and_waits_for_open_ones() {
    let pair = tunnel_pair(64 * 1024);
    let (mut gateway_stream, mut agent_stream) = pair.open().await;
    let agent = pair.agent.clone();
    let drain = tokio::spawn(async move { agent.drain(10 * SECOND, "upgrade").await });
    let mut status = pair.gateway.status();
    status
        .wait_for(|status| status.peer_drain.is_some())
        .await
        .unwrap();
    let refused = pair
        .gateway
        .open(OpenRequest::resource("db"))
        .await
        .unwrap_err();
    assert_eq!(refused.result(), Some(OpenResult::Draining));
    assert!(!drain.is_finished());
    for stream in [&mut gateway_stream, &mut agent_stream] {
        stream.shutdown().await.unwrap();
    }
    for stream in [&mut gateway_stream, &mut agent_stream] {
        assert_eq!(stream.read(&mut [0; 10]).await.unwrap(), 0);
    }
    drop((gateway_stream, agent_stream));
    assert_eq!(drain.await.unwrap(), 0);
}

/// Adds a tunnel from the gateway with `gateway_id` to an agent's bundles.
async fn join_gateway(bundles: &Bundles, gateway_id: u64) -> TunnelPair {
    let (left, right) = duplex(64 * 1024);
    let budget = Budget::default();
    let (gateway, driver) = start_tunnel(left, TunnelRole::Gateway, &budget);
    let gateway_driver = tokio::spawn(driver);
    let negotiated = bundles.handshake(right, Bytes::new(), Hello::new(2, gateway_id, 0));
    let (agent, driver) = bundles.join(gateway_id, negotiated.await.unwrap());
    TunnelPair {
        gateway,
        agent,
        drivers: [gateway_driver, tokio::spawn(driver)],
        budget,
    }
}

#[tokio::test(start_paused = true)]
async fn tunnel_that_joins_during_drain_is_drained_and_closed() {
    let bundles = Bundles::new(TunnelRole::Agent, Config::default(), Budget::default());
    let first = join_gateway(&bundles, 1).await;
    let _session = first.open().await;
    let mut drain = Box::pin(bundles.drain(10 * SECOND, "upgrade"));
    timeout(SECOND, &mut drain).await.unwrap_err();

    let late = join_gateway(&bundles, 2).await;
    let opened = timeout(SECOND, late.gateway.open(OpenRequest::resource("db"))).await;
    let rejection = opened.expect("the open is answered").unwrap_err();
    assert_eq!(rejection.result(), Some(OpenResult::Draining));
    let notice = |pair: &TunnelPair| pair.gateway.status().borrow().peer_drain.clone();
    assert_eq!(notice(&late), notice(&first));
    assert_eq!(drain.await, 1);

    bundles.close("upgrade");
    for pair in [first, late] {
        assert_eq!(pair.gateway.closed().await.reason, CloseReason::Shutdown);
    }
}

#[tokio::test(start_paused = true)]
async fn drain_waits_until_peer_of_late_tunnel_knows_of_it() {
    let bundles = Bundles::new(TunnelRole::Agent, Config::default(), Budget::default());
    let first = join_gateway(&bundles, 1).await;
    let session = first.open().await;
    let mut drain = Box::pin(bundles.drain(10 * SECOND, "upgrade"));
    timeout(SECOND, &mut drain).await.unwrap_err();
    drop(session);
    first.agent.drained().await;

    let late = join_gateway(&bundles, 2).await;
    assert_eq!(drain.await, 0);
    assert!(late.gateway.status().borrow().peer_drain.is_some());
}

#[tokio::test(start_paused = true)]
async fn drain_waits_for_a_parked_session_only_while_it_exists() {
    let bundles = Bundles::new(TunnelRole::Agent, Config::default(), Budget::default());
    let pair = join_gateway(&bundles, 1).await;
    let session = pair.open().await;
    pair.drivers[0].abort();
    pair.agent.closed().await;
    let mut drain = Box::pin(bundles.drain(600 * SECOND, "upgrade"));
    timeout(SECOND, &mut drain).await.unwrap_err();
    drop(session);
    assert_eq!(timeout(SECOND, drain).await, Ok(0));
}

#[tokio::test(start_paused = true)]
async fn both_ends_see_a_drain_whose_start_stays_when_its_deadline_is_moved_up() {
    let pair = tunnel_pair(64 * 1024);
    let (gateway_stream, agent_stream) = pair.open().await;
    let distant = pair.agent.drain(3_600 * SECOND, "upgrade");
    timeout(600 * SECOND, distant).await.unwrap_err();
    let near = pair.agent.drain(30 * SECOND, "shutdown");
    timeout(SECOND, near).await.unwrap_err();

    for stream in [gateway_stream, agent_stream] {
        let handle = stream.retirement_handle();
        handle.changed(&RetirementSignals::default()).await;
        let ProcessDrain { period, detail } = handle.signals().drain.unwrap();
        assert_eq!(
            (period.deadline - period.started).as_secs_f32().round(),
            630.0
        );
        assert_eq!(detail, "shutdown");
    }
}

#[tokio::test(start_paused = true)]
async fn retire_frame_applies_to_one_session_and_replaces_the_last() {
    let pair = tunnel_pair(64 * 1024);
    let (first, first_at_agent) = pair.open().await;
    let (second, _second_at_agent) = pair.open().await;
    let handle = first.retirement_handle();

    for stage in [RetirementStage::Streams, RetirementStage::Keep] {
        let seen = handle.signals();
        first_at_agent
            .retirement_handle()
            .request_from_peer(stage, "why");
        timeout(SECOND, handle.changed(&seen)).await.unwrap();
        assert_eq!(handle.signals().request.unwrap().stage, stage);
    }
    assert_eq!(second.retirement_handle().signals().request, None);
}

#[tokio::test(start_paused = true)]
async fn retired_session_ends_only_after_a_slow_reader_has_read_everything() {
    let pair = tunnel_pair(64 * 1024);
    let (mut gateway_stream, agent_stream) = pair.open().await;
    agent_stream
        .send_bytes(test_bytes(1_000).into())
        .await
        .unwrap();
    let closing = tokio::spawn(async move { agent_stream.close_retired().await });
    sleep(60 * SECOND).await;
    gateway_stream.read_exact(&mut [0; 1_000]).await.unwrap();
    assert_eq!(
        gateway_stream.wait_for_reset().await.reason,
        ResetReason::Retired
    );
    closing.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn delivery_is_awaited_until_the_reader_stops() {
    let pair = tunnel_pair(64 * 1024);
    let (mut sender, mut reader) = pair.open().await;
    sender.write_all(&[0; 100]).await.unwrap();
    let mut delivered = Box::pin(crate::splice::wait_until_delivered(&sender));
    for _ in 0..60 {
        reader.read_u8().await.unwrap();
        timeout(SECOND, &mut delivered).await.unwrap_err();
    }
    timeout(20 * SECOND, delivered).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn drain_returns_count_of_reset_sessions() {
    let pair = tunnel_pair(64 * 1024);
    let (mut gateway_stream, _far) = pair.open().await;
    assert_eq!(pair.agent.drain(SECOND, "").await, 1);
    let error = gateway_stream.read_u8().await.unwrap_err();
    assert_eq!(
        SessionError::from_io_error(&error).unwrap().reason,
        ResetReason::Draining
    );
}

#[tokio::test(start_paused = true)]
async fn close_reaches_peer_and_stops_both_drivers() {
    let pair = tunnel_pair(64 * 1024);
    let (mut gateway_stream, _far) = pair.open().await;
    pair.agent.close(CloseReason::Shutdown, "bye");
    let expected = TunnelClosed {
        reason: CloseReason::Shutdown,
        detail: "bye".into(),
        by_peer: true,
    };
    assert_eq!(
        timeout(SECOND, pair.gateway.closed()).await.unwrap(),
        expected
    );
    let error = gateway_stream.read_u8().await.unwrap_err();
    assert_eq!(
        SessionError::from_io_error(&error).unwrap().reason,
        ResetReason::TunnelLost
    );
    assert!(pair.agent.accept().await.is_none() && pair.agent.accept().await.is_none());
    let lost = pair
        .gateway
        .open(OpenRequest::resource("db"))
        .await
        .unwrap_err();
    assert_eq!(lost, OpenError::TunnelLost(expected));
    for driver in pair.drivers {
        timeout(SECOND, driver).await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn connection_loss_closes_tunnel_immediately() {
    let pair = tunnel_pair(64 * 1024);
    let (mut gateway_stream, _far) = pair.open().await;
    pair.drivers[1].abort();
    let closed = timeout(SECOND, pair.gateway.closed()).await.unwrap();
    assert_eq!(
        (closed.reason, closed.by_peer),
        (CloseReason::ConnectionLost, false)
    );
    assert!(gateway_stream.read_u8().await.is_err());
    assert_eq!(
        timeout(SECOND, pair.agent.closed()).await.unwrap().reason,
        CloseReason::ConnectionLost
    );
}

#[tokio::test(start_paused = true)]
async fn echo_check_passes_and_oversized_echo_is_reset() {
    let pair = tunnel_pair(64 * 1024);
    let agent = pair.agent.clone();
    tokio::spawn(async move {
        while let Some(incoming) = agent.accept().await {
            tokio::spawn(serve_echo(incoming.accept()));
        }
    });
    check_echo(&pair.gateway, SECOND).await.unwrap();
    let unlimited = test_bytes(100_000);
    let mut stream = pair.gateway.open(OpenRequest::echo()).await.unwrap();
    let _ = stream.write_all(&unlimited).await;
    let error = stream.read_to_end(&mut Vec::new()).await.unwrap_err();
    assert_eq!(
        SessionError::from_io_error(&error).unwrap().reason,
        ResetReason::Overflow
    );
}

#[tokio::test(start_paused = true)]
async fn idle_tunnel_stays_alive_and_silent_peer_times_out() {
    let cut = Arc::new(AtomicBool::new(false));
    let (left, right) = duplex(64 * 1024);
    let pair = tunnel_pair_over(
        StallableStream {
            inner: left,
            stalled: cut.clone(),
        },
        right,
    );
    pair.gateway.ready().await.unwrap();
    sleep(60 * SECOND).await;
    assert_eq!(pair.gateway.stats().liveness, Liveness::Alive);
    cut.store(true, Relaxed);
    let started_at = Instant::now();
    let mut status = pair.agent.status();
    status
        .wait_for(|status| status.liveness == Liveness::Suspect)
        .await
        .unwrap();
    let silence = started_at.elapsed();
    assert!(
        silence >= 2 * SECOND && silence <= 4 * SECOND,
        "{silence:?} of silence"
    );
    let closed = pair.agent.closed().await;
    assert_eq!(closed.reason, CloseReason::ConnectionLost);
    assert!(started_at.elapsed() <= 8 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn blocked_write_does_not_stop_reading() {
    let shut = Arc::new(AtomicBool::new(false));
    let (left, right) = duplex(64 * 1024);
    let pair = tunnel_pair_over(
        StallableStream {
            inner: left,
            stalled: shut.clone(),
        },
        right,
    );
    let (mut gateway_stream, mut agent_stream) = pair.open().await;
    // Raises the agent's in-flight limit while it still gets pongs.
    agent_stream.write_all(&test_bytes(200_000)).await.unwrap();
    gateway_stream
        .read_exact(&mut vec![0; 200_000])
        .await
        .unwrap();
    sleep(SECOND).await;
    shut.store(true, Relaxed);
    gateway_stream
        .send_bytes(Bytes::from(test_bytes(100_000)))
        .await
        .unwrap();
    agent_stream.write_all(&test_bytes(200_000)).await.unwrap();
    let mut received = Vec::new();
    let mut reader = gateway_stream.take(200_000);
    timeout(SECOND, reader.read_to_end(&mut received))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(received, test_bytes(200_000));
}

/// A pipe whose writes can be made to block forever.
struct StallableStream {
    inner: DuplexStream,
    stalled: Arc<AtomicBool>,
}

impl AsyncRead for StallableStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(cx, buf)
    }
}

impl AsyncWrite for StallableStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.stalled.load(Relaxed) {
            Poll::Pending
        } else {
            Pin::new(&mut self.inner).poll_write(cx, buf)
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

/// Starts a gateway, and returns the other end of its pipe for the test to write raw bytes to.
fn gateway_with_raw_peer() -> (DuplexStream, TunnelHandle, JoinHandle<TunnelClosed>) {
    let (left, right) = duplex(64 * 1024);
    let (gateway, driver) = start_tunnel(left, TunnelRole::Gateway, &Budget::default());
    (right, gateway, tokio::spawn(driver))
}

fn websocket_message(opcode: Opcode, payload: &[u8]) -> BytesMut {
    let mut out = BytesMut::new();
    websocket::encode_header(WebSocketSide::Client, opcode, payload.len(), &mut out);
    out.extend_from_slice(payload);
    out
}

#[tokio::test(start_paused = true)]
async fn malformed_input_closes_tunnel_with_protocol_error() {
    let mut hello = BytesMut::new();
    encode(&Frame::Hello(Hello::new(1, 1, 0)), &mut hello);
    let mut unknown = hello.clone();
    unknown.extend_from_slice(&[77; 16]);
    let cases = [
        (BytesMut::from(&b"GET / HTTP/1.1\r\n\r\n"[..]), "WebSocket"),
        (
            websocket_message(Opcode::Binary, &[9; 16]),
            "pong frame: flags",
        ),
        (
            websocket_message(Opcode::Binary, &unknown),
            "unknown mandatory frame type 77",
        ),
    ];
    for (bytes, expected) in cases {
        let (mut peer, gateway, driver) = gateway_with_raw_peer();
        peer.write_all(&bytes).await.unwrap();
        let closed = timeout(SECOND, gateway.closed()).await.unwrap();
        assert_eq!(
            (closed.reason, closed.by_peer),
            (CloseReason::ProtocolError, false)
        );
        assert!(closed.detail.contains(expected), "{}", closed.detail);
        let mut received = Vec::new();
        peer.read_to_end(&mut received).await.unwrap();
        assert!(
            String::from_utf8_lossy(&received).contains(expected),
            "the peer receives the reason"
        );
        drop(peer);
        timeout(SECOND, driver).await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn missing_hello_times_out() {
    let (_peer, gateway, driver) = gateway_with_raw_peer();
    let started_at = Instant::now();
    assert!(gateway.ready().await.is_err());
    assert_eq!(started_at.elapsed().as_secs(), 5);
    driver.await.unwrap();
    assert_eq!(
        started_at.elapsed().as_secs(),
        6,
        "the driver stops after the close timeout"
    );
}

#[tokio::test(start_paused = true)]
async fn websocket_pings_are_answered() {
    let (mut peer, _gateway, _driver) = gateway_with_raw_peer();
    peer.write_all(&websocket_message(Opcode::Ping, b"are you there"))
        .await
        .unwrap();
    let mut received = vec![0; 2048];
    let answered = async {
        let mut len = 0;
        while !received[..len]
            .windows(15)
            .any(|window| window == b"\x8a\x0dare you there")
        {
            len += peer.read(&mut received[len..]).await.unwrap();
        }
    };
    timeout(SECOND, answered).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn bytes_buffered_during_upgrade_are_decoded() {
    let (mut left, right) = duplex(64 * 1024);
    let mut hello = BytesMut::new();
    encode(&Frame::Hello(Hello::new(5, 6, 1)), &mut hello);
    let early = websocket_message(Opcode::Binary, &hello);
    let (head, tail) = early.split_at(9);
    left.write_all(tail).await.unwrap();
    let read_buf = Bytes::copy_from_slice(head);
    let (gateway, driver) = run(
        right,
        read_buf,
        TunnelRole::Gateway,
        Config::default(),
        Hello::new(1, 1, 0),
        &Budget::default(),
    );
    tokio::spawn(driver);
    assert_eq!(
        timeout(SECOND, gateway.ready())
            .await
            .unwrap()
            .unwrap()
            .boot_id,
        5
    );
}

/// A stream whose peer has closed without the runtime having noticed.
struct SilentlyClosedStream {
    ended: Arc<AtomicBool>,
    stream: DuplexStream,
}

impl AsyncRead for SilentlyClosedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.ended.load(Relaxed) {
            return Poll::Pending;
        }
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for SilentlyClosedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[tokio::test(start_paused = true)]
async fn open_is_not_sent_on_connection_closed_by_peer() {
    let (left, right) = duplex(64 * 1024);
    let ended = Arc::new(AtomicBool::new(false));
    let budget = Budget::default();
    let (agent, driver) = start_tunnel(right, TunnelRole::Agent, &budget);
    tokio::spawn(driver);
    let bundles = Bundles::new(TunnelRole::Gateway, Config::default(), budget);
    let stream = SilentlyClosedStream {
        ended: ended.clone(),
        stream: left,
    };
    let mut negotiated = bundles
        .handshake(stream, Bytes::new(), Hello::new(2, 1, 0))
        .await
        .unwrap();
    negotiated
        .wire
        .set_close_check(|stream| stream.ended.load(Relaxed));
    let (gateway, driver) = bundles.join(1, negotiated);
    let driving = tokio::spawn(driver);
    gateway.ready().await.unwrap();
    ended.store(true, Relaxed);

    let (stream, response) = gateway
        .open_early(OpenRequest::resource("db"))
        .await
        .unwrap();
    stream
        .send_bytes(Bytes::from_static(b"hello"))
        .await
        .unwrap();
    let error = timeout(SECOND, response).await.unwrap().unwrap_err();
    assert_eq!(
        error.result(),
        Some(OpenResult::TunnelLost),
        "reported as a rejection: {error}"
    );
    assert_eq!(driving.await.unwrap().reason, CloseReason::ConnectionLost);
    assert!(
        agent.accept().await.is_none(),
        "the agent never received the open"
    );
}

/// Returns the gateway's and the agent's end of a tunnel that has not joined a bundle yet.
async fn handshake_both(
    gateway: &Bundles,
    agent: &Bundles,
    connection_seq: u64,
) -> [NegotiatedTunnel<DuplexStream>; 2] {
    let (left, right) = duplex(64 * 1024);
    let hello = Hello::new(1, connection_seq, 0);
    let (left, right) = tokio::join!(
        gateway.handshake(left, Bytes::new(), hello),
        agent.handshake(right, Bytes::new(), hello),
    );
    [left.unwrap(), right.unwrap()]
}

/// Adds a tunnel to the bundles of a gateway and an agent. Neither driver runs yet.
async fn join_both(
    gateway: &Bundles,
    agent: &Bundles,
    peer_id: u64,
    connection_seq: u64,
) -> [(TunnelHandle, Driver<DuplexStream>); 2] {
    let [left, right] = handshake_both(gateway, agent, connection_seq).await;
    [gateway.join(1, left), agent.join(peer_id, right)]
}

/// Loses a tunnel and the accepting end's bundle, and reconnects as `next_peer_id`. Returns the errors
/// of an open that was delivered, and of one that was not.
async fn lose_bundle(gateways: Bundles, agents: Bundles, next_peer_id: u64) -> [OpenError; 2] {
    let [(gateway, driver), (agent, mut agent_driver)] = join_both(&gateways, &agents, 1, 1).await;
    tokio::spawn(driver);
    let open = async || {
        let opened = gateway.open_early(OpenRequest::resource("db")).await;
        let (stream, response) = opened.unwrap();
        stream.send_bytes("pay 100".into()).await.unwrap();
        (stream, response)
    };

    // The first request reaches the target. The agent's driver then stops, so its response and the
    // second request are lost.
    let (_first, delivered) = open().await;
    let incoming = tokio::select! {
        incoming = agent.accept() => incoming.unwrap(),
        closed = &mut agent_driver => panic!("{closed:?}"),
    };
    let mut stream = incoming.accept();
    assert_eq!(stream.read(&mut [0; 7]).await.unwrap(), 7);
    let (_second, undelivered) = open().await;
    sleep(SECOND / 10).await;
    drop((stream, agent_driver, agent));
    sleep(SECOND).await;
    let process = Hello::new(1, 1, 0).process();
    assert!(agents.find(1, process).is_none(), "the bundle is gone");

    for (_, driver) in join_both(&gateways, &agents, next_peer_id, 2).await {
        tokio::spawn(driver);
    }
    [delivered.await.unwrap_err(), undelivered.await.unwrap_err()]
}

#[tokio::test(start_paused = true)]
async fn new_bundle_denies_only_the_opens_that_no_earlier_one_received() {
    let bundles = |role| Bundles::new(role, Config::default(), Budget::default());
    let gateway = bundles(TunnelRole::Gateway);
    let agent = bundles(TunnelRole::Agent);
    let [delivered, undelivered] = lose_bundle(gateway, agent, 1).await;
    assert!(matches!(delivered, OpenError::Reset(_)), "{delivered:?}");
    assert_eq!(undelivered.result(), Some(OpenResult::TunnelLost));
}

#[tokio::test(start_paused = true)]
async fn gateway_does_not_deny_the_opens_of_a_caller_that_it_has_forgotten() {
    let bundles = |side, role| Bundles::with_side(side, role, Config::default(), Budget::default());
    let caller = bundles(WebSocketSide::Client, TunnelRole::Gateway);
    let gateway = bundles(WebSocketSide::Server, TunnelRole::Agent);
    let [delivered, _] = lose_bundle(caller, gateway, 2).await;
    assert!(matches!(delivered, OpenError::Reset(_)), "{delivered:?}");
}

#[tokio::test(start_paused = true)]
async fn denied_open_is_not_delivered_by_a_tunnel_that_joins_a_later_bundle() {
    let bundles = |role| Bundles::new(role, Config::default(), Budget::default());
    let (gateways, agents) = (bundles(TunnelRole::Gateway), bundles(TunnelRole::Agent));

    // The gateway sends a request and gives up on a tunnel that has not joined at the agent yet.
    let [first, late] = handshake_both(&gateways, &agents, 1).await;
    let (gateway, mut driver) = gateways.join(1, first);
    let send = async {
        let opened = gateway.open_early(OpenRequest::resource("db")).await;
        let (stream, response) = opened.unwrap();
        stream.send_bytes("pay 100".into()).await.unwrap();
        sleep(SECOND / 10).await;
        (stream, response)
    };
    let (_stream, response) = tokio::select! {
        sent = send => sent,
        closed = &mut driver => panic!("{closed:?}"),
    };
    drop(driver);

    // The agent denies the request on a second tunnel, and drops its bundle with that tunnel.
    let [(_, driver), (agent, agent_driver)] = join_both(&gateways, &agents, 1, 2).await;
    tokio::spawn(driver);
    let error = tokio::select! {
        denied = response => denied.unwrap_err(),
        closed = agent_driver => panic!("{closed:?}"),
    };
    assert_eq!(error.result(), Some(OpenResult::TunnelLost));
    drop(agent);
    sleep(SECOND).await;
    let process = Hello::new(1, 1, 0).process();
    assert!(agents.find(1, process).is_none(), "the bundle is gone");

    let (agent, driver) = agents.join(1, late);
    tokio::spawn(driver);
    assert!(agent.accept().await.is_none(), "the request was delivered");

    // The agent's next tunnel is not affected.
    let [(gateway, driver), (agent, agent_driver)] = join_both(&gateways, &agents, 1, 3).await;
    tokio::spawn(driver);
    tokio::spawn(agent_driver);
    let _opening = gateway
        .open_early(OpenRequest::resource("db"))
        .await
        .unwrap();
    assert!(agent.accept().await.is_some());
}

#[tokio::test]
async fn agent_can_read_preface_before_accepting() {
    for reads in [true, false] {
        let pair = tunnel_pair(64 * 1024);
        let request = OpenRequest {
            preface: 7,
            ..OpenRequest::resource("db")
        };
        let (gateway_stream, response) = pair.gateway.open_early(request).await.unwrap();
        let incoming = pair.agent.accept().await.unwrap();
        let send = async {
            for chunk in ["pre", "face", "caller"] {
                gateway_stream.send_bytes(chunk.into()).await.unwrap();
                sleep(Duration::from_millis(1)).await;
            }
            gateway_stream.finish();
        };
        let accept = async {
            if reads {
                assert_eq!(incoming.read_preface().await.unwrap(), "preface");
            }
            let mut text = String::new();
            incoming.accept().read_to_string(&mut text).await.unwrap();
            assert_eq!(text, if reads { "caller" } else { "prefacecaller" });
        };
        tokio::join!(send, accept);
        response.await.unwrap();
    }
}

#[tokio::test]
async fn version_mismatch_closes_with_upgrade_hint() {
    let (mut peer, gateway_stream) = duplex(64 * 1024);
    let bundles = Bundles::new(TunnelRole::Agent, Config::default(), Budget::default());
    let greet = tokio::spawn(async move {
        bundles
            .handshake(gateway_stream, Bytes::new(), Hello::new(1, 1, 0))
            .await
            .unwrap_err()
    });
    // A hello from a version 3 gateway, followed by a frame that is invalid in this version.
    let mut hello = vec![1, 0, 0, 0, 0, 0, 0, 13, 0, 0, 0, 0, 0, 0, 0, 0];
    hello.extend([0, 3, 0, 3, 0, 0, 0, 0, 0, 0, 0, 7, 0xff]);
    hello.extend([66; 16]);
    let mut wire = BytesMut::new();
    websocket::encode_header(
        WebSocketSide::Server,
        Opcode::Binary,
        hello.len(),
        &mut wire,
    );
    wire.extend_from_slice(&hello);
    peer.write_all(&wire).await.unwrap();
    let closed = greet.await.unwrap();
    let detail =
        "the gateway supports protocol version 3 and the agent supports version 1; upgrade the agent"
            .to_owned();
    assert_eq!(
        closed,
        TunnelClosed {
            reason: CloseReason::VersionMismatch,
            detail: detail.clone(),
            by_peer: false
        }
    );
    let mut received = Vec::new();
    peer.read_to_end(&mut received).await.unwrap();
    assert!(
        String::from_utf8_lossy(&received).contains(&detail),
        "the gateway receives the reason"
    );
}

#[tokio::test(start_paused = true)]
async fn shaper_paces_each_direction_until_its_limit_is_lifted() {
    const RATE: u64 = 1_000_000;
    let pair = tunnel_pair(64 * 1024);
    let (gateway_stream, agent_stream) = pair.open().await;
    let limits = crate::shaper::ShaperPair::default();
    let meter = gateway_stream.meter();
    let agent_stream = agent_stream.with_shapers(Default::default(), limits.clone());
    [&limits.send, &limits.recv]
        .into_iter()
        .for_each(|shaper| shaper.set_rate(Some(RATE)));
    let bytes = test_bytes(3 << 20);
    let exchange = async |stream: SessionStream| {
        let (mut reader, mut writer) = tokio::io::split(stream);
        let mut received = Vec::new();
        let write = async { writer.write_all(&bytes).await.and(writer.shutdown().await) };
        tokio::try_join!(write, reader.read_to_end(&mut received)).unwrap();
        assert!(received == bytes);
    };
    let observe = async {
        sleep(SECOND).await;
        assert!(
            (RATE * 90 / 100..RATE * 96 / 100).contains(&meter.received()),
            "{meter:?}"
        );
        let mut previous = pair.gateway.stats().bytes_out;
        let start = pair.gateway.stats().bytes_out;
        for _ in 0..100 {
            sleep(SECOND / 100).await;
            let sent = pair.gateway.stats().bytes_out;
            assert!(
                sent - std::mem::replace(&mut previous, sent) < RATE / 50,
                "the peer sent a burst"
            );
        }
        assert!(previous - start > RATE * 90 / 100);
        [&limits.send, &limits.recv]
            .into_iter()
            .for_each(|shaper| shaper.set_rate(None));
        Instant::now()
    };
    let ((), (), lifted_at) =
        tokio::join!(exchange(gateway_stream), exchange(agent_stream), observe);
    assert!(lifted_at.elapsed() < SECOND / 2);
}
