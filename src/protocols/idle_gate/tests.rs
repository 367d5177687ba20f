//! Tests of a gate between a PostgreSQL client and server, over in-memory pipes.

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream, copy_bidirectional, duplex},
    task::JoinHandle,
    time::timeout,
};

use super::*;
use crate::postgres::{PostgresTracker, ReplicationTracker, Startup};

const PING: &[u8] = b"Q\0\0\0\x06;\0";
const QUERY: &[u8] = b"Q\0\0\0\x0binsert\0";
const CLEANUP: &[u8] = b"Q\0\0\0\x0ereset all\0";
const EMPTY_RESULT: &[u8] = b"I\0\0\0\x04Z\0\0\0\x05I";
const BEGUN: &[u8] = b"C\0\0\0\x05\0Z\0\0\0\x05T";
const COMMITTED: &[u8] = b"C\0\0\0\x05\0Z\0\0\0\x05I";

struct GatedPipe {
    client: DuplexStream,
    server: DuplexStream,
    gate: IdleGate,
    copying: JoinHandle<io::Result<(u64, u64)>>,
}

impl GatedPipe {
    fn new() -> Self {
        let mut tracker = PostgresTracker::default();
        tracker.observe_server(b"Z\0\0\0\x05I");
        let gate = IdleGate::new(Box::new(tracker));
        let (client, from_client) = duplex(64);
        let (server, mut to_server) = duplex(64);
        let mut gated = GatedStream::new(from_client, Some(gate.clone()));
        let copying =
            tokio::spawn(async move { copy_bidirectional(&mut gated, &mut to_server).await });
        Self {
            client,
            server,
            gate,
            copying,
        }
    }

    async fn start_retiring(&self, stage: RetirementStage) -> JoinHandle<GateOutcome> {
        let gate = self.gate.clone();
        let retiring = tokio::spawn(async move { gate.retire(stage, "a test").await });
        sleep(Duration::from_millis(1)).await;
        retiring
    }

    async fn exchange(&mut self, request: &[u8], response: &[u8]) {
        assert_forwarded(&mut self.client, &mut self.server, request).await;
        assert_forwarded(&mut self.server, &mut self.client, response).await;
    }

    /// Returns the client's last bytes, which must not wait for the server. The client never closes
    /// its own side.
    async fn finish(mut self) -> String {
        let mut error = String::new();
        let closed = timeout(QUIET_PERIOD * 2, self.client.read_to_string(&mut error));
        closed.await.unwrap().unwrap();
        let mut received = Vec::new();
        self.server.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, b"X\0\0\0\x04");
        self.server.write_all(b"A\0\0\0\x04").await.unwrap();
        drop(self.server);
        self.copying.await.unwrap().unwrap();
        assert_eq!(self.gate.retirement_reason().unwrap(), "a test");
        error
    }
}

async fn assert_forwarded(from: &mut DuplexStream, to: &mut DuplexStream, bytes: &[u8]) {
    from.write_all(bytes).await.unwrap();
    let mut received = vec![0; bytes.len()];
    to.read_exact(&mut received).await.unwrap();
    assert_eq!(received, bytes);
}

#[tokio::test(start_paused = true)]
async fn session_is_closed_without_an_error_once_it_is_quiet() {
    let mut pipe = GatedPipe::new();
    pipe.start_retiring(RetirementStage::Quiet).await;
    pipe.exchange(QUERY, BEGUN).await;
    sleep(QUIET_PERIOD * 10).await;
    for _ in 0..100 {
        pipe.exchange(QUERY, COMMITTED).await;
        sleep(QUIET_PERIOD / 2).await;
    }
    assert_eq!(pipe.finish().await, "");
}

#[tokio::test(start_paused = true)]
async fn session_is_closed_in_place_of_a_ping_unless_that_follows_a_commit() {
    let mut pipe = GatedPipe::new();
    pipe.start_retiring(RetirementStage::Quiet).await;
    pipe.exchange(QUERY, COMMITTED).await;
    pipe.exchange(PING, EMPTY_RESULT).await;
    sleep(MIN_PAUSE_BEFORE_PING).await;
    pipe.client.write_all(PING).await.unwrap();
    assert_eq!(pipe.finish().await, "");
}

#[tokio::test(start_paused = true)]
async fn end_of_a_drain_refuses_new_work_but_not_the_cleanup_after_a_commit() {
    let mut pipe = GatedPipe::new();
    pipe.exchange(QUERY, BEGUN).await;
    pipe.start_retiring(RetirementStage::Urgent).await;
    pipe.exchange(QUERY, COMMITTED).await;
    pipe.exchange(CLEANUP, COMMITTED).await;
    pipe.client.write_all(QUERY).await.unwrap();
    let error = pipe.finish().await;
    assert!(
        error.contains("C57P01") && error.contains("a test"),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn unparsable_stream_passes_unchanged() {
    let mut pipe = GatedPipe::new();
    pipe.exchange(b"GET / HTTP/1.1", b"HTTP/1.1 200 OK").await;
    pipe.start_retiring(RetirementStage::Urgent).await;
    pipe.exchange(QUERY, COMMITTED).await;
    pipe.exchange(QUERY, COMMITTED).await;
    assert_eq!(pipe.gate.retirement_reason(), None);
}

#[tokio::test(start_paused = true)]
async fn canceled_retirement_closes_nothing() {
    let mut pipe = GatedPipe::new();
    pipe.exchange(QUERY, BEGUN).await;
    pipe.start_retiring(RetirementStage::Streams).await.abort();
    pipe.start_retiring(RetirementStage::Keep).await;

    pipe.exchange(QUERY, COMMITTED).await;
    sleep(QUIET_PERIOD * 10).await;
    pipe.exchange(PING, EMPTY_RESULT).await;
}

#[tokio::test(start_paused = true)]
async fn stream_is_reset_only_if_it_can_resume_elsewhere() {
    let mut tracker = ReplicationTracker::new(&Startup::new("app"));
    tracker.observe_server(b"W\0\0\0\x04");
    let gate = IdleGate::new(Box::new(tracker));

    let kept = gate.retire(RetirementStage::Quiet, "a test");
    timeout(QUIET_PERIOD * 10, kept).await.unwrap_err();
    assert_eq!(gate.retirement_reason(), None);

    let outcome = gate.retire(RetirementStage::Streams, "a test").await;
    assert_eq!(outcome, GateOutcome::MustReset);
    assert_eq!(gate.retirement_reason().unwrap(), "a test");
}
