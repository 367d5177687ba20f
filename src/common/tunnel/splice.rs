//! Copies data between a session and a TCP socket.

use std::{
    collections::VecDeque,
    future::poll_fn,
    io::{self, IoSlice},
    pin::pin,
    sync::Arc,
    task::{Poll, ready},
    time::Duration,
};

use bytes::{Buf, Bytes};
use futures_util::future::{BoxFuture, select};
use socket2::SockRef;
use tokio::{
    io::Interest,
    net::{TcpStream, tcp::OwnedReadHalf},
    sync::Notify,
    task::coop::consume_budget,
    time::{sleep, timeout},
};

use crate::{
    connection::{
        SessionError, SessionStream,
        read_chunk::{SCRATCH_SIZE, poll_read_chunk},
    },
    frame::ResetReason,
    machine::PACKET_PAYLOAD_SIZE,
};

mod layered_stream;
mod socket_writer;
mod urgent_data_recheck;

pub use layered_stream::splice_stream;
use socket_writer::SocketWriter;
use urgent_data_recheck::{ReadWakeup, ShortReadGuard};

/// The initial and smallest size of a socket read, in bytes. The size adapts to the traffic.
const MIN_READ_SIZE: usize = SCRATCH_SIZE;
const MAX_READ_SIZE: usize = 2 * PACKET_PAYLOAD_SIZE;
/// Maximum size of one write, in bytes.
const MAX_WRITE_SIZE: usize = 4 * PACKET_PAYLOAD_SIZE;
const MAX_WRITE_SLICES: usize = 32;
/// Timeout for each step of delivering a failed socket's last bytes: reading them, sending them to
/// the peer, and writing them to the peer's socket.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Whether a spliced socket is reset on any abnormal close, even if this process is killed. That
/// does not work on macOS, which cannot change the options of a socket after both directions are
/// shut down. There, a socket is reset only when this process sees the failure.
pub const RESETS_WHEN_KILLED: bool = !cfg!(target_vendor = "apple");

/// The byte counts and outcome of a splice.
#[derive(Debug)]
pub struct SpliceReport {
    /// Bytes from the session to the socket.
    pub to_socket: u64,
    /// Bytes from the socket to the session.
    pub from_socket: u64,
    pub end: SpliceOutcome,
}

/// How a splice ended.
#[derive(Debug)]
pub enum SpliceOutcome {
    /// Both directions closed normally, or the peer has retired the session.
    Finished,
    /// The session was reset by either side or by a tunnel failure, and the socket was reset in
    /// turn.
    Session(SessionError),
    /// The socket failed, and the session was reset in turn.
    Socket(io::Error),
}

/// Copies data in both directions until both are closed. A FIN is propagated as a fin, and a reset
/// as a reset. Any other close resets the socket, even if this process is killed
/// ([`RESETS_WHEN_KILLED`]). `on_socket_loss` is the reset reason that the peer receives if the
/// socket fails.
///
/// The future is boxed, so that its code is instantiated once and with this crate's optimization
/// level.
#[inline(never)]
pub fn splice(
    session: SessionStream,
    socket: TcpStream,
    on_socket_loss: ResetReason,
) -> BoxFuture<'static, SpliceReport> {
    if RESETS_WHEN_KILLED {
        reset_on_close(&socket, session.id());
    }
    let (read, write) = socket.into_split();
    let writer = SocketWriter::attach(session, write);
    Box::pin(run_splice(writer, read, on_socket_loss))
}

async fn run_splice(
    writer: Arc<SocketWriter>,
    mut read: OwnedReadHalf,
    on_socket_loss: ResetReason,
) -> SpliceReport {
    let end = match copy_bidirectional(&writer, &mut read).await {
        SpliceOutcome::Session(reset) if reset.reason == ResetReason::Retired => {
            SpliceOutcome::Finished
        }
        end => end,
    };
    writer.detach();
    finish_splice(&writer.session, writer.socket(), end, on_socket_loss).await
}

/// Passes the way in which one side has ended on to the other.
async fn finish_splice(
    session: &SessionStream,
    socket: &TcpStream,
    end: SpliceOutcome,
    on_socket_loss: ResetReason,
) -> SpliceReport {
    match &end {
        SpliceOutcome::Finished if RESETS_WHEN_KILLED => {
            // Restore a normal close, so that buffered bytes are still delivered. This fails only
            // if the socket is already closed.
            let _ = SockRef::from(socket).set_linger(None);
        }
        SpliceOutcome::Finished => {}
        SpliceOutcome::Session(_) => reset_on_close(socket, session.id()),
        SpliceOutcome::Socket(error) => {
            let detail = error.to_string();
            wait_until_delivered(session).await;
            session.reset(on_socket_loss, &detail);
        }
    }

    let meter = session.meter();
    SpliceReport {
        to_socket: meter.received(),
        from_socket: meter.sent(),
        end,
    }
}

/// Makes closing the socket send a TCP reset, so that its peer cannot mistake an abort for EOF.
fn reset_on_close(socket: &TcpStream, session: u64) {
    if let Err(error) = socket.set_zero_linger() {
        tracing::debug!(session, %error, "failed to set SO_LINGER before resetting the connection");
    }
}

/// Whether a session was reset because the socket at the other end of the tunnel failed. The caller
/// or target on that socket may have sent an error message first.
const fn is_remote_socket_failure(reason: ResetReason) -> bool {
    matches!(
        reason,
        ResetReason::TargetReset | ResetReason::CallerDisconnected
    )
}

/// Runs both directions until they have closed or one side fails. Futures that are needed only at
/// the end of a session are boxed, to keep idle sessions small.
async fn copy_bidirectional(writer: &SocketWriter, read: &mut OwnedReadHalf) -> SpliceOutcome {
    let session = &writer.session;
    let eof = Notify::new();
    let mut from = pin!(copy_from_socket(writer, read, &eof));
    let mut to = pin!(writer.copy_all());
    // Until EOF, a read reports the socket's reset after its last bytes. After EOF, only this
    // future does.
    let mut error_after_eof = pin!(async {
        eof.notified().await;
        Box::pin(wait_for_socket_error(writer.socket())).await
    });
    let mut reset = pin!(session.wait_for_reset());

    let mut read_all = false;
    let mut written_all = false;
    let reset = loop {
        if read_all && written_all {
            return SpliceOutcome::Finished;
        }

        tokio::select! {
            read = &mut from, if !read_all => match read {
                Ok(()) => read_all = true,
                Err(SpliceOutcome::Session(reset)) => break reset,
                Err(end) => return end,
            },
            written = &mut to, if !written_all => match written {
                Ok(()) => written_all = true,
                Err(SpliceOutcome::Socket(error)) => {
                    if !read_all {
                        // The socket accepts no more data, but what it already sent, such as an
                        // error message, can still be read.
                        select(from, Box::pin(session.wait_until_stalled(FLUSH_TIMEOUT))).await;
                    }
                    return SpliceOutcome::Socket(error);
                }
                Err(end) => return end,
            },
            error = &mut error_after_eof => return SpliceOutcome::Socket(error),
            reset = &mut reset => break reset,
        }
    };

    if written_all {
        return SpliceOutcome::Session(reset);
    }

    if reset.reason == ResetReason::Retired {
        // All data has been read from the session, but a slow client may not have taken the last
        // of it.
        if let Err(end @ SpliceOutcome::Socket(_)) = to.await {
            return end;
        }
    } else if reset.by_peer && is_remote_socket_failure(reset.reason) {
        // All data that preceded the reset has arrived, but some may not have been written to the
        // socket yet.
        let _ = Box::pin(timeout(FLUSH_TIMEOUT, to)).await;
    }
    SpliceOutcome::Session(reset)
}

/// Copies from the socket to the session until EOF, then notifies `eof`.
async fn copy_from_socket(
    writer: &SocketWriter,
    socket: &mut OwnedReadHalf,
    eof: &Notify,
) -> Result<(), SpliceOutcome> {
    let session = &writer.session;
    let mut read_size = MIN_READ_SIZE;
    let mut short_read = ShortReadGuard::new();
    loop {
        let wakeup = short_read.readable(socket.as_ref()).await;
        match wakeup.map_err(SpliceOutcome::Socket)? {
            ReadWakeup::Readable => {}
            ReadWakeup::Data(bytes) if bytes.is_empty() => return forward_eof(writer, eof),
            ReadWakeup::Data(bytes) => {
                session
                    .send_bytes(bytes)
                    .await
                    .map_err(outcome_from_send_error)?;
                continue;
            }
        }

        if read_size > MIN_READ_SIZE {
            wait_until_backlog_sent(session, socket.as_ref()).await;
        }
        // tokio treats a short read as an empty socket, which saves a system call.
        let try_read = poll_fn(|cx| Poll::Ready(poll_read_chunk(socket, cx, read_size)));
        let Poll::Ready(read) = try_read.await else {
            // The socket was empty or the task's coop budget is exhausted. Waiting for readability
            // alone would never yield (`findings/tokio-readable-without-budget.sh`).
            consume_budget().await;
            continue;
        };

        let buffer = read.map_err(SpliceOutcome::Socket)?;
        let count = buffer.len();
        if count == 0 {
            return forward_eof(writer, eof);
        }

        if count < read_size {
            // The socket is most likely empty.
            short_read.record_short_read();
        }
        read_size = next_read_size(read_size, count);
        session
            .send_bytes(buffer.freeze())
            .await
            .map_err(outcome_from_send_error)?;
    }
}

/// Closes the session for writing, after a read from the socket has returned nothing.
fn forward_eof(writer: &SocketWriter, eof: &Notify) -> Result<(), SpliceOutcome> {
    // A write may have consumed the socket's error, and a reset must not pass for a clean close.
    if writer.has_failed() {
        return Err(SpliceOutcome::Socket(io::ErrorKind::ConnectionReset.into()));
    }

    writer.session.finish();
    eof.notify_one();
    Ok(())
}

/// Adapts the size of reads after one of `read_size` has returned `count` bytes.
fn next_read_size(read_size: usize, count: usize) -> usize {
    if count == read_size {
        (read_size * 2).min(MAX_READ_SIZE)
    } else if count < read_size / 4 {
        (read_size / 2).max(MIN_READ_SIZE)
    } else {
        read_size
    }
}

/// Waits until the session has sent its queued data, or the socket has failed. Delaying the next
/// read until then leaves unsent data in the kernel, and lets each read be encrypted while it is
/// still in the CPU cache.
async fn wait_until_backlog_sent(session: &SessionStream, socket: &TcpStream) {
    tokio::select! {
        biased;
        () = session.wait_until_backlog_sent() => {}
        _ = socket.ready(Interest::ERROR) => {}
    }
}

/// Writes all chunks with vectored writes.
fn poll_write_all(
    chunks: &mut VecDeque<Bytes>,
    mut write: impl FnMut(&[IoSlice<'_>]) -> Poll<io::Result<usize>>,
) -> Poll<io::Result<()>> {
    while !chunks.is_empty() {
        let mut slices = [IoSlice::new(&[]); MAX_WRITE_SLICES];
        for (slice, chunk) in slices.iter_mut().zip(chunks.iter()) {
            *slice = IoSlice::new(chunk);
        }
        let mut left = ready!(write(&slices[..chunks.len().min(MAX_WRITE_SLICES)]))?;
        if left == 0 {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }

        while left > 0
            && let Some(chunk) = chunks.front_mut()
        {
            if chunk.len() > left {
                chunk.advance(left);
                break;
            }
            left -= chunk.len();
            chunks.pop_front();
        }
    }
    // An idle session holds no allocation.
    chunks.shrink_to(0);
    Poll::Ready(Ok(()))
}

/// Resolves when the socket is reset.
async fn wait_for_socket_error(socket: &TcpStream) -> io::Error {
    loop {
        if let Err(error) = socket.ready(Interest::ERROR).await {
            return error;
        }
        match socket.take_error() {
            Ok(Some(error)) | Err(error) => return error,
            // A spurious wakeup: clear the readiness and wait again.
            Ok(None) => {
                let _ = socket.try_io(Interest::ERROR, || {
                    Err::<(), _>(io::ErrorKind::WouldBlock.into())
                });
            }
        }
    }
}

/// Waits until the peer has read all sent data, or reads nothing for 5 s.
/// Discards incoming data meanwhile.
pub async fn wait_until_delivered(session: &SessionStream) {
    let discard = session.discard_input();
    let delivered = async {
        while session.unacknowledged() > 0 {
            sleep(FLUSH_POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        () = delivered => {}
        () = async { discard.await; std::future::pending().await } => {}
        () = Box::pin(session.wait_until_stalled(FLUSH_TIMEOUT)) => {}
    }
}

fn outcome_from_send_error(error: io::Error) -> SpliceOutcome {
    match SessionError::from_io_error(&error) {
        Some(reset) => SpliceOutcome::Session(reset.clone()),
        None => SpliceOutcome::Socket(error),
    }
}

#[cfg(test)]
mod tests;
