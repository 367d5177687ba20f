//! Tests of a gate between a PostgreSQL client and server, over in-memory pipes.

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream, copy_bidirectional, duplex},
    task::JoinHandle,
};

use super::*;
use crate::postgres::PostgresTracker;

const QUERY: &[u8] = b"Q\0\0\0\x06;\0";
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

    async fn start_retiring(&self) {
        let gate = self.gate.clone();
        tokio::spawn(async move { gate.retire("a test".to_owned()).await });
        sleep(Duration::from_millis(1)).await;
    }

    async fn exchange(&mut self, request: &[u8], response: &[u8]) {
        assert_forwarded(&mut self.client, &mut self.server, request).await;
        assert_forwarded(&mut self.server, &mut self.client, response).await;
    }

    /// Checks the last bytes of both sides. The client never closes its own side.
    async fn assert_retired(mut self) {
        let mut received = Vec::new();
        self.server.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, b"X\0\0\0\x04");
        drop(self.server);
        let mut error = String::new();
        self.client.read_to_string(&mut error).await.unwrap();
        assert!(
            error.starts_with('E') && error.contains("C57P01") && error.contains("a test"),
            "{error}"
        );
        self.copying.await.unwrap().unwrap();
        assert_eq!(self.gate.retirement_reason().unwrap(), "a test");
    }
}

async fn assert_forwarded(from: &mut DuplexStream, to: &mut DuplexStream, bytes: &[u8]) {
    from.write_all(bytes).await.unwrap();
    let mut received = vec![0; bytes.len()];
    to.read_exact(&mut received).await.unwrap();
    assert_eq!(received, bytes);
}

#[tokio::test(start_paused = true)]
async fn transaction_completes_and_the_next_request_is_never_forwarded() {
    let mut pipe = GatedPipe::new();
    pipe.exchange(QUERY, BEGUN).await;
    pipe.gate.retire("a test".to_owned()).await;
    pipe.exchange(QUERY, BEGUN).await;
    pipe.exchange(QUERY, COMMITTED).await;
    pipe.client.write_all(QUERY).await.unwrap();
    pipe.assert_retired().await;
}

#[tokio::test(start_paused = true)]
async fn validated_connection_gets_to_run_its_statement() {
    let mut pipe = GatedPipe::new();
    pipe.exchange(QUERY, EMPTY_RESULT).await;
    pipe.start_retiring().await;
    pipe.exchange(QUERY, COMMITTED).await;
    pipe.assert_retired().await;
}

#[tokio::test(start_paused = true)]
async fn unused_connection_is_retired() {
    let pipe = GatedPipe::new();
    pipe.start_retiring().await;
    pipe.assert_retired().await;
}

#[tokio::test(start_paused = true)]
async fn unparsable_stream_passes_unchanged() {
    let mut pipe = GatedPipe::new();
    pipe.exchange(b"GET / HTTP/1.1", b"HTTP/1.1 200 OK").await;
    pipe.gate.retire("a test".to_owned()).await;
    pipe.exchange(QUERY, COMMITTED).await;
    pipe.exchange(QUERY, COMMITTED).await;
    assert_eq!(pipe.gate.retirement_reason(), None);
}
