//! Buffers early data: the bytes that a caller sends before its target is reached.

use std::io::{self, Read};

use bytes::Bytes;
use socket2::SockRef;
use tokio::{io::Interest, net::TcpStream};
use warren_tunnel::Incoming;

use super::leg::Leg;

/// Maximum amount of buffered early data, in bytes. Further bytes wait in the caller's socket.
pub(super) const EARLY_MAX: usize = 64 << 10;
/// Size of the first read, in bytes. Most first messages are short. Later reads use [`MAX_READ_BYTES`].
const READ_MIN: usize = 1 << 10;
const READ_MAX: usize = 16 << 10;

/// Where a session's early data comes from.
#[derive(Debug, Clone, Copy)]
pub(super) enum Caller<'a> {
    Socket(&'a TcpStream),
    /// A session that a peer gateway forwarded. It has no early data.
    Guest(&'a Incoming),
    /// A session in the caller's own tunnel to this gateway.
    Own(&'a Incoming),
    /// An HTTP request that is being written.
    Request(&'a Leg),
    /// A caller that sends nothing until it gets a response. The code that opens the session must detect a
    /// disconnect itself.
    Waits,
}

#[derive(Debug, Default)]
pub(super) struct Early {
    kept: Vec<Bytes>,
    length: usize,
    /// The caller has finished sending.
    ended: bool,
}

impl Early {
    /// Returns all bytes received so far.
    pub(super) fn kept(&self) -> &[Bytes] {
        &self.kept
    }

    /// Reads and buffers more early data. Stays pending once the caller has finished sending or the buffer is
    /// full. Cancel safe. An error means that the caller has disconnected.
    pub(super) async fn more(&mut self, caller: Caller<'_>) -> io::Result<Bytes> {
        match caller {
            Caller::Socket(socket) => self.more_of(socket).await,
            Caller::Own(incoming) => self.more_of_own(incoming).await,
            Caller::Request(leg) => {
                let bytes = leg.said().await;
                self.length += bytes.len();
                self.kept.push(bytes.clone());
                Ok(bytes)
            }
            Caller::Waits => std::future::pending().await,
            Caller::Guest(incoming) => {
                incoming.cancelled().await;
                Err(io::Error::new(io::ErrorKind::ConnectionAborted, "canceled by the peer gateway"))
            }
        }
    }

    async fn more_of(&mut self, caller: &TcpStream) -> io::Result<Bytes> {
        loop {
            let room = EARLY_MAX - self.length;
            if self.ended || room == 0 {
                std::future::pending::<()>().await;
            }
            caller.readable().await?;
            let at_once = if self.kept.is_empty() { READ_MIN } else { READ_MAX };
            if let Some(bytes) = self.take(caller, room.min(at_once))? {
                return Ok(bytes);
            }
        }
    }

    async fn more_of_own(&mut self, caller: &Incoming) -> io::Result<Bytes> {
        let room = EARLY_MAX - self.length;
        if !self.ended && room > 0 {
            let bytes = caller.early(room.min(READ_MAX)).await;
            let bytes = bytes.map_err(|cut| io::Error::new(io::ErrorKind::ConnectionAborted, cut))?;
            if !bytes.is_empty() {
                self.length += bytes.len();
                self.kept.push(bytes.clone());
                return Ok(bytes);
            }
            self.ended = true;
        }
        caller.cancelled().await;
        Err(io::Error::new(io::ErrorKind::ConnectionAborted, "canceled by the caller"))
    }

    fn take(&mut self, caller: &TcpStream, room: usize) -> io::Result<Option<Bytes>> {
        let mut buffer = vec![0; room];
        match read(caller, &mut buffer) {
            Ok(0) => {
                self.ended = true;
                Ok(None)
            }
            Ok(count) => {
                self.length += count;
                let bytes = Bytes::copy_from_slice(&buffer[..count]);
                self.kept.push(bytes.clone());
                Ok(Some(bytes))
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Reads the available bytes. A short read has drained the socket, so it clears tokio's readiness flag to
/// save the next read a system call.
fn read(socket: &TcpStream, buffer: &mut [u8]) -> io::Result<usize> {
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

    use super::*;
    use crate::testing::caller;

    const SOON: Duration = Duration::from_secs(5);

    async fn hear(early: &mut Early, accepted: &TcpStream, expected: usize) {
        let mut heard = 0;
        while heard < expected {
            heard += timeout(SOON, early.more(Caller::Socket(accepted)))
                .await
                .expect("no data arrived")
                .unwrap()
                .len();
        }
        assert_eq!(heard, expected);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn words_of_any_length_are_heard_one_after_the_other() {
        for first in [1, READ_MIN - 1, READ_MIN, READ_MIN + 1, 2 * READ_MIN, READ_MAX + READ_MIN] {
            let (mut near, accepted) = caller().await;
            let mut early = Early::default();
            for length in [first, 1, READ_MAX, READ_MAX - 1, 7] {
                near.write_all(&vec![0; length]).await.unwrap();
                hear(&mut early, &accepted, length).await;
            }
        }
    }

    /// Data arrives while earlier data is being read, which would expose a lost wakeup.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_word_is_missed_between_a_read_and_the_next_wait() {
        for _ in 0..50 {
            let (mut near, accepted) = caller().await;
            let talk = tokio::spawn(async move {
                for _ in 0..400 {
                    near.write_all(b"word").await.unwrap();
                }
                near.write_all(b"end").await.unwrap();
                near
            });
            hear(&mut Early::default(), &accepted, 400 * 4 + 3).await;
            drop(talk.await.unwrap());
        }
    }

    #[tokio::test]
    async fn whoever_reads_next_hears_of_more_and_of_the_end() {
        let (mut near, accepted) = caller().await;
        near.write_all(b"first").await.unwrap();
        hear(&mut Early::default(), &accepted, 5).await;
        for (said, expected) in [(&b"more"[..], 4), (&b""[..], 0)] {
            near.write_all(said).await.unwrap();
            if said.is_empty() {
                near.shutdown().await.unwrap();
            }
            let mut buffer = [0; 16];
            let read = async {
                loop {
                    accepted.readable().await.unwrap();
                    match accepted.try_read(&mut buffer) {
                        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                        outcome => return outcome.unwrap(),
                    }
                }
            };
            assert_eq!(timeout(SOON, read).await.expect("the read timed out"), expected);
        }
    }
}
