//! The tests of the link to a gateway that `warren doctor` runs. Both are requests for the tunnel
//! path with an additional header, so they take the same route as a tunnel.
//!
//! A throughput test is an upgraded connection on which no hello is sent:
//!
//! ```text
//! agent   ── zeros, then 0x01 ──▶
//!         ◀── bytes (u64), microseconds (u64), zeros, then 0x01 ──   gateway
//! ```

use std::{io, time::Duration};

use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    time::{Instant, timeout},
};

/// A request with this header is rejected with the same header, which tests full-size packets in
/// both directions. Requires no authentication, and the response is no larger than the request.
pub const PADDING_HEADER: &str = "warren-padding";
/// The reason code of that rejection.
pub const PADDING_REASON: &str = "padding";
/// In bytes. Two full Ethernet packets, and less than the header limit of common proxies.
pub const PADDING_SIZE: usize = 3_000;
/// Turns an agent's tunnel request into a throughput test.
pub const THROUGHPUT_HEADER: &str = "warren-throughput-test";
/// The limit for a whole throughput test, including the time that a slow link takes to drain its
/// buffers.
pub const THROUGHPUT_TIMEOUT: Duration = Duration::from_secs(40);

/// Each direction stops after this time, or after [`MAX_BYTES`].
const SEND_DURATION: Duration = Duration::from_secs(3);
const MAX_BYTES: u64 = 64 << 20;
const CHUNK_SIZE: usize = 32 << 10;
const END_MARKER: u8 = 1;

/// What the receiver of one direction measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TransferMeasurement {
    pub bytes: u64,
    pub elapsed: Duration,
}

impl TransferMeasurement {
    /// The payload rate in Mbit/s.
    pub fn megabits_per_second(&self) -> f64 {
        self.bytes as f64 * 8e-6 / self.elapsed.as_secs_f64().max(1e-6)
    }
}

/// The result of a throughput test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LinkThroughput {
    /// From the agent to the gateway.
    pub outbound: TransferMeasurement,
    pub inbound: TransferMeasurement,
}

/// Agent: sends and then receives for 3 s each, and at most 64 MiB each.
///
/// # Errors
///
/// Fails on an I/O error, if the peer sends too much, or after [`THROUGHPUT_TIMEOUT`].
pub async fn measure_throughput(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
) -> io::Result<LinkThroughput> {
    let test = async {
        send_zeros(&mut stream).await?;
        let bytes = stream.read_u64().await?;
        let micros = stream.read_u64().await?;
        let outbound = TransferMeasurement {
            bytes,
            elapsed: Duration::from_micros(micros),
        };
        Ok::<_, io::Error>(LinkThroughput {
            outbound,
            inbound: receive_zeros(&mut stream).await?,
        })
    };
    timeout(THROUGHPUT_TIMEOUT, test).await?
}

/// Gateway: answers [`measure_throughput`]. The stream's first bytes may already be in `read_buf`.
///
/// # Errors
///
/// Fails like [`measure_throughput`].
pub async fn serve_throughput(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    read_buf: &[u8],
) -> io::Result<()> {
    let test = async {
        let received = receive_zeros(&mut AsyncReadExt::chain(read_buf, &mut stream)).await?;
        stream.write_u64(received.bytes).await?;
        stream
            .write_u64(received.elapsed.as_micros() as u64)
            .await?;
        send_zeros(&mut stream).await?;
        stream.shutdown().await
    };
    timeout(THROUGHPUT_TIMEOUT, test).await?
}

async fn send_zeros(stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    let start = Instant::now();
    let chunk = vec![0; CHUNK_SIZE];
    let mut sent = 0;
    while sent < MAX_BYTES && start.elapsed() < SEND_DURATION {
        stream.write_all(&chunk).await?;
        sent += CHUNK_SIZE as u64;
    }
    stream.write_u8(END_MARKER).await?;
    stream.flush().await
}

async fn receive_zeros(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<TransferMeasurement> {
    let mut start = None;
    let mut buffer = vec![0; CHUNK_SIZE];
    let mut bytes = 0;
    while bytes <= MAX_BYTES {
        let length = stream.read(&mut buffer).await?;
        let last = *buffer[..length]
            .last()
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        let start = start.get_or_insert_with(Instant::now);
        bytes += length as u64;
        if last == END_MARKER {
            return Ok(TransferMeasurement {
                bytes: bytes - 1,
                elapsed: start.elapsed(),
            });
        }
    }
    Err(io::Error::new(
        io::ErrorKind::InvalidData,
        "the peer sent more than 64 MiB",
    ))
}

#[cfg(test)]
mod tests {
    use tokio::io::{duplex, join, repeat, sink};

    use super::*;

    #[tokio::test]
    async fn both_directions_are_measured_and_bounded() {
        let (agent, gateway) = duplex(1 << 20);
        let (measured, served) =
            tokio::join!(measure_throughput(agent), serve_throughput(gateway, &[]));
        served.unwrap();
        let LinkThroughput { outbound, inbound } = measured.unwrap();
        assert!(
            [outbound, inbound]
                .iter()
                .all(|one| (1..=MAX_BYTES).contains(&one.bytes)),
            "{outbound:?} {inbound:?}"
        );

        let endless = serve_throughput(join(repeat(0), sink()), &[]).await;
        assert_eq!(endless.unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}
