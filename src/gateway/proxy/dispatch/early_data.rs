//! Buffers early data: the bytes that a caller sends before its target is reached.

use std::io::{self, Read};

use bytes::Bytes;
use socket2::SockRef;
use tokio::{io::Interest, net::TcpStream};
use warren_core::net::early_data::is_ssh_identification;
use warren_tunnel::IncomingSession;

use super::early_write_stream::PendingStream;

/// Maximum amount of buffered early data, in bytes. Further bytes wait in the caller's socket.
pub(super) const MAX_EARLY_DATA_BYTES: usize = 64 << 10;
/// Size of the first read, in bytes. Most first messages are short. Later reads use
/// [`MAX_READ_BYTES`].
const FIRST_READ_BYTES: usize = 1 << 10;
const MAX_READ_BYTES: usize = 16 << 10;

/// Where a session's early data comes from.
#[derive(Debug, Clone, Copy)]
pub(super) enum EarlyDataSource<'a> {
    Socket(&'a TcpStream),
    /// A session that a peer gateway forwarded. It has no early data.
    Forwarded(&'a IncomingSession),
    /// A session in the caller's own tunnel to this gateway.
    CallerTunnel(&'a IncomingSession),
    /// An HTTP request that is being written.
    Request(&'a PendingStream),
    /// A caller that sends nothing until it gets a response. The code that opens the session must
    /// detect a disconnect itself.
    Silent,
}

#[derive(Debug, Default)]
pub(super) struct EarlyData {
    chunks: Vec<Bytes>,
    length: usize,
    /// The caller has finished sending.
    ended: bool,
}

impl EarlyData {
    /// Returns all bytes received so far.
    pub(super) fn chunks(&self) -> &[Bytes] {
        &self.chunks
    }

    /// Whether the caller has sent exactly the line with which an SSH client identifies itself.
    pub(super) fn is_ssh_identification(&self) -> bool {
        matches!(&self.chunks[..], [line] if is_ssh_identification(line))
    }

    /// Reads and buffers more early data. Stays pending once the caller has finished sending or the
    /// buffer is full. Cancel safe. An error means that the caller has disconnected.
    pub(super) async fn read_more(&mut self, caller: EarlyDataSource<'_>) -> io::Result<Bytes> {
        match caller {
            EarlyDataSource::Socket(socket) => self.read_from_socket(socket).await,
            EarlyDataSource::CallerTunnel(incoming) => self.read_from_tunnel(incoming).await,
            EarlyDataSource::Request(stream) => Ok(self.push(stream.next_buffered_write().await)),
            EarlyDataSource::Silent => std::future::pending().await,
            EarlyDataSource::Forwarded(incoming) => {
                incoming.canceled().await;
                Err(io::Error::new(
                    io::ErrorKind::ConnectionAborted,
                    "canceled by the peer gateway",
                ))
            }
        }
    }

    /// Buffers `bytes` and returns them.
    fn push(&mut self, bytes: Bytes) -> Bytes {
        self.length += bytes.len();
        self.chunks.push(bytes.clone());
        bytes
    }

    async fn read_from_socket(&mut self, caller: &TcpStream) -> io::Result<Bytes> {
        loop {
            let remaining = MAX_EARLY_DATA_BYTES - self.length;
            if self.ended || remaining == 0 {
                std::future::pending::<()>().await;
            }
            caller.readable().await?;
            let read_size = if self.chunks.is_empty() {
                FIRST_READ_BYTES
            } else {
                MAX_READ_BYTES
            };
            if let Some(bytes) = self.try_read_chunk(caller, remaining.min(read_size))? {
                return Ok(bytes);
            }
        }
    }

    async fn read_from_tunnel(&mut self, caller: &IncomingSession) -> io::Result<Bytes> {
        let remaining = MAX_EARLY_DATA_BYTES - self.length;
        if !self.ended && remaining > 0 {
            let bytes = caller.read_early_data(remaining.min(MAX_READ_BYTES)).await;
            let bytes =
                bytes.map_err(|reset| io::Error::new(io::ErrorKind::ConnectionAborted, reset))?;
            if !bytes.is_empty() {
                return Ok(self.push(bytes));
            }
            self.ended = true;
        }
        caller.canceled().await;
        Err(io::Error::new(
            io::ErrorKind::ConnectionAborted,
            "canceled by the caller",
        ))
    }

    fn try_read_chunk(
        &mut self,
        caller: &TcpStream,
        remaining: usize,
    ) -> io::Result<Option<Bytes>> {
        let mut buffer = vec![0; remaining];
        match read_available_bytes(caller, &mut buffer) {
            Ok(0) => {
                self.ended = true;
                Ok(None)
            }
            Ok(count) => Ok(Some(self.push(Bytes::copy_from_slice(&buffer[..count])))),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Reads the bytes that are available without blocking. A short read means that the socket is
/// empty, so this function then clears tokio's readiness flag, which saves the next read a system
/// call.
fn read_available_bytes(socket: &TcpStream, buffer: &mut [u8]) -> io::Result<usize> {
    let mut all = None;
    let outcome = socket.try_io(Interest::READABLE, || {
        let count = (&*SockRef::from(socket)).read(buffer)?;
        if 0 < count && count < buffer.len() {
            all = Some(count);
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(count)
    });
    all.map_or(outcome, Ok)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::{io::AsyncWriteExt, time::timeout};
    use warren_fleet::testing::tcp_pair;

    use super::*;

    const TEST_TIMEOUT: Duration = Duration::from_secs(5);

    async fn expect_bytes(early: &mut EarlyData, accepted: &TcpStream, expected: usize) {
        let mut received = 0;
        while received < expected {
            received += timeout(
                TEST_TIMEOUT,
                early.read_more(EarlyDataSource::Socket(accepted)),
            )
            .await
            .expect("no data arrived")
            .unwrap()
            .len();
        }
        assert_eq!(received, expected);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn writes_of_any_length_are_read_in_full() {
        for first in [
            1,
            FIRST_READ_BYTES - 1,
            FIRST_READ_BYTES,
            FIRST_READ_BYTES + 1,
            2 * FIRST_READ_BYTES,
            MAX_READ_BYTES + FIRST_READ_BYTES,
        ] {
            let (mut client, accepted) = tcp_pair().await;
            let mut early = EarlyData::default();
            for length in [first, 1, MAX_READ_BYTES, MAX_READ_BYTES - 1, 7] {
                client.write_all(&vec![0; length]).await.unwrap();
                expect_bytes(&mut early, &accepted, length).await;
            }
        }
    }

    /// Data arrives while earlier data is being read, which would expose a lost wakeup.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_wakeup_is_lost_between_reads() {
        for _ in 0..50 {
            let (mut client, accepted) = tcp_pair().await;
            let writer = tokio::spawn(async move {
                for _ in 0..400 {
                    client.write_all(b"word").await.unwrap();
                }
                client.write_all(b"end").await.unwrap();
                client
            });
            expect_bytes(&mut EarlyData::default(), &accepted, 400 * 4 + 3).await;
            drop(writer.await.unwrap());
        }
    }

    #[tokio::test]
    async fn next_reader_sees_later_data_and_eof() {
        let (mut client, accepted) = tcp_pair().await;
        client.write_all(b"first").await.unwrap();
        expect_bytes(&mut EarlyData::default(), &accepted, 5).await;
        for (data, expected) in [(&b"more"[..], 4), (&b""[..], 0)] {
            client.write_all(data).await.unwrap();
            if data.is_empty() {
                client.shutdown().await.unwrap();
            }
            let mut buffer = [0; 16];
            let reading = async {
                loop {
                    accepted.readable().await.unwrap();
                    match accepted.try_read(&mut buffer) {
                        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                        outcome => return outcome.unwrap(),
                    }
                }
            };
            assert_eq!(
                timeout(TEST_TIMEOUT, reading)
                    .await
                    .expect("the read timed out"),
                expected
            );
        }
    }
}
