//! A TCP relay that adds latency between the two ends of a tunnel.
//!
//! The relay terminates TCP on both sides, so the delay affects a tunnel's own flow control and
//! round trips, but not the kernel's.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{Semaphore, mpsc},
    time::{Instant, sleep_until},
};

const CHUNK_SIZE: usize = 64 << 10;
/// Bytes that may be delayed in one direction of a connection: enough for 2.5 GB/s at 25 ms.
const MAX_BYTES_IN_FLIGHT: usize = 64 << 20;
/// Bounds the queue when chunks are small. Further data waits in the socket buffer.
const MAX_QUEUED_CHUNKS: usize = 64 << 10;

/// Listens on a free loopback port, passes its address to `on_listening`, and relays connections to
/// `to`.
pub(crate) async fn serve(
    to: SocketAddr,
    delay: Duration,
    on_listening: impl FnOnce(SocketAddr),
) -> io::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    on_listening(listener.local_addr()?);
    loop {
        let (downstream, _) = listener.accept().await?;
        // Errors need no handling: both connections close, which the peers notice.
        tokio::spawn(relay(downstream, to, delay));
    }
}

async fn relay(downstream: TcpStream, to: SocketAddr, delay: Duration) -> io::Result<()> {
    let upstream = TcpStream::connect(to).await?;
    downstream.set_nodelay(true)?;
    upstream.set_nodelay(true)?;
    let (downstream_read, downstream_write) = downstream.into_split();
    let (upstream_read, upstream_write) = upstream.into_split();
    tokio::try_join!(
        copy_with_delay(downstream_read, upstream_write, delay),
        copy_with_delay(upstream_read, downstream_write, delay)
    )?;
    Ok(())
}

/// Copies one direction, delaying each chunk. An empty chunk marks EOF and is delayed too.
async fn copy_with_delay(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    delay: Duration,
) -> io::Result<()> {
    let (sender, mut chunks) = mpsc::channel::<(Instant, Vec<u8>)>(MAX_QUEUED_CHUNKS);
    let budget = Arc::new(Semaphore::new(MAX_BYTES_IN_FLIGHT));
    let writer_budget = budget.clone();
    let reader = async move {
        loop {
            let mut chunk = Vec::with_capacity(CHUNK_SIZE);
            let read = from.read_buf(&mut chunk).await?;
            let permit = budget
                .acquire_many(read as u32)
                .await
                .map_err(io::Error::other)?;
            permit.forget();
            let sent = sender.send((Instant::now() + delay, chunk)).await;
            if read == 0 || sent.is_err() {
                return Ok::<_, io::Error>(());
            }
        }
    };
    let writer = async move {
        while let Some((due, chunk)) = chunks.recv().await {
            sleep_until(due).await;
            if chunk.is_empty() {
                return to.shutdown().await;
            }
            to.write_all(&chunk).await?;
            writer_budget.add_permits(chunk.len());
        }
        Ok(())
    };
    tokio::try_join!(reader, writer)?;
    Ok(())
}
