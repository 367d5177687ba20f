//! The protocol between the bench's callers and its target.
//!
//! A session starts with one request of fixed size. Bulk data is sent in numbered blocks, and the
//! last one is marked. So the protocol does not depend on a half-close, and a lost, repeated or
//! swapped piece fails the measurement.

use std::{io, time::Duration};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{Instant, sleep_until},
};

pub(crate) const REQUEST_SIZE: usize = 13;
/// Sent by the target once it has read the request, so that session setup is excluded from bulk
/// measurements.
pub(crate) const READY: u8 = b'r';
/// Sent by the caller to start a download.
pub(crate) const GO: u8 = b'g';

const BLOCK_SIZE: usize = 64 << 10;
/// The header holds the block number (8 bytes) and a last-block flag.
const BLOCK_HEADER_SIZE: usize = 9;
/// Every header is verified, but only one body in this many, because verifying all would slow the
/// measurement.
const BODY_CHECK_STRIDE: u64 = 16;
/// How many blocks fit into the receiver's buffer.
const RECEIVE_BUFFER_BLOCKS: usize = 8;

/// What happens in the session after the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SessionRequest {
    /// The target sends back what it receives.
    Echo,
    /// The target sends READY, the caller sends blocks, and the target answers with the number of
    /// received bytes.
    Upload,
    /// The target sends READY, the caller sends GO, and the target sends blocks for `millis` at
    /// `rate` bytes per second at most (0: no limit).
    Download { millis: u32, rate: u64 },
}

impl SessionRequest {
    pub(crate) fn encode(self) -> [u8; REQUEST_SIZE] {
        let (kind, millis, rate) = match self {
            Self::Echo => (b'e', 0, 0),
            Self::Upload => (b't', 0, 0),
            Self::Download { millis, rate } => (b'g', millis, rate),
        };
        let mut bytes = [kind; REQUEST_SIZE];
        bytes[1..5].copy_from_slice(&millis.to_be_bytes());
        bytes[5..].copy_from_slice(&rate.to_be_bytes());
        bytes
    }

    pub(crate) fn decode(bytes: [u8; REQUEST_SIZE]) -> io::Result<Self> {
        let [kind, a, b, c, d, rate @ ..] = bytes;
        match kind {
            b'e' => Ok(Self::Echo),
            b't' => Ok(Self::Upload),
            b'g' => Ok(Self::Download {
                millis: u32::from_be_bytes([a, b, c, d]),
                rate: u64::from_be_bytes(rate),
            }),
            other => Err(invalid_data(format!("a request starts with {other:#04x}"))),
        }
    }
}

/// Sends blocks for `time` at `rate` bytes per second at most (0: no limit). Returns the number of
/// bytes.
pub(crate) async fn send_blocks(
    socket: &mut TcpStream,
    duration: Duration,
    rate: u64,
) -> io::Result<u64> {
    let mut block = incompressible_block();
    let start = Instant::now();
    let end = start + duration;
    for number in 0_u64.. {
        if rate > 0 {
            let due = Duration::from_secs_f64((number * BLOCK_SIZE as u64) as f64 / rate as f64);
            sleep_until((start + due).min(end)).await;
        }
        let last = Instant::now() >= end;
        block[..BLOCK_HEADER_SIZE].copy_from_slice(&block_header(number, last));
        socket.write_all(&block).await?;
        if last {
            return Ok((number + 1) * BLOCK_SIZE as u64);
        }
    }
    unreachable!("blocks are numbered with 64 bits")
}

/// Receives and checks blocks up to the last one. Returns the number of bytes.
pub(crate) async fn receive_blocks(socket: &mut TcpStream) -> io::Result<u64> {
    let mut verifier = BlockVerifier {
        expected_body: incompressible_block(),
        blocks: 0,
        ended: false,
    };
    let mut window = vec![0; RECEIVE_BUFFER_BLOCKS * BLOCK_SIZE];
    let mut filled = 0;
    let mut checked = 0;
    while !verifier.ended {
        let read = socket.read(&mut window[filled..]).await?;
        if read == 0 {
            return Err(invalid_data(format!(
                "the stream ends after {} blocks, before the last one",
                verifier.blocks
            )));
        }
        filled += read;
        while filled - checked >= BLOCK_SIZE {
            verifier.check(&window[checked..checked + BLOCK_SIZE])?;
            checked += BLOCK_SIZE;
        }
        if verifier.ended && checked < filled {
            return Err(invalid_data(format!(
                "{} bytes come after the last block",
                filled - checked
            )));
        }
        if filled == window.len() {
            filled = 0;
            checked = 0;
        }
    }
    Ok(verifier.blocks * BLOCK_SIZE as u64)
}

struct BlockVerifier {
    expected_body: Vec<u8>,
    blocks: u64,
    ended: bool,
}

impl BlockVerifier {
    fn check(&mut self, block: &[u8]) -> io::Result<()> {
        let number = self.blocks;
        let ended = block.starts_with(&block_header(number, true));
        if self.ended || !(ended || block.starts_with(&block_header(number, false))) {
            return Err(invalid_data(format!("block {number} is not what was sent")));
        }
        if number.is_multiple_of(BODY_CHECK_STRIDE)
            && block[BLOCK_HEADER_SIZE..] != self.expected_body[BLOCK_HEADER_SIZE..]
        {
            return Err(invalid_data(format!(
                "the body of block {number} is not what was sent"
            )));
        }
        self.blocks += 1;
        self.ended = ended;
        Ok(())
    }
}

fn block_header(number: u64, last: bool) -> [u8; BLOCK_HEADER_SIZE] {
    let mut header = [u8::from(last); BLOCK_HEADER_SIZE];
    header[..8].copy_from_slice(&number.to_be_bytes());
    header
}

/// Returns a block of pseudorandom bytes, so that compression gives no peer an advantage.
fn incompressible_block() -> Vec<u8> {
    let mut state = 1_u64;
    let mut block = Vec::with_capacity(BLOCK_SIZE);
    while block.len() < BLOCK_SIZE {
        // xorshift64
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        block.extend(state.to_le_bytes());
    }
    block
}

pub(crate) fn invalid_data(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_encoding_round_trips() {
        for request in [
            SessionRequest::Echo,
            SessionRequest::Upload,
            SessionRequest::Download {
                millis: 3_000_000,
                rate: 1 << 40,
            },
        ] {
            assert_eq!(SessionRequest::decode(request.encode()).unwrap(), request);
        }
        assert!(SessionRequest::decode([0; REQUEST_SIZE]).is_err());
    }

    #[test]
    fn reordered_or_corrupt_blocks_are_rejected() {
        let block = |number, last| {
            let mut block = incompressible_block();
            block[..BLOCK_HEADER_SIZE].copy_from_slice(&block_header(number, last));
            block
        };
        let new = || BlockVerifier {
            expected_body: incompressible_block(),
            blocks: 0,
            ended: false,
        };

        let mut good = new();
        good.check(&block(0, false)).unwrap();
        good.check(&block(1, true)).unwrap();
        assert_eq!((good.blocks, good.ended), (2, true));
        assert!(
            good.check(&block(2, false)).is_err(),
            "nothing follows the last block"
        );

        let mut lost = new();
        lost.check(&block(0, false)).unwrap();
        assert!(lost.check(&block(2, false)).is_err());

        let mut damaged = block(0, false);
        damaged[BLOCK_SIZE / 2] ^= 1;
        assert!(new().check(&damaged).is_err());
    }

    #[tokio::test]
    async fn received_byte_count_matches_sent() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut sender = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let (mut receiver, _) = listener.accept().await.unwrap();
        let both = tokio::join!(
            send_blocks(&mut sender, Duration::from_millis(50), 0),
            receive_blocks(&mut receiver)
        );
        assert_eq!(both.0.unwrap(), both.1.unwrap());
    }
}
