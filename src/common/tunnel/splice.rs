//! Copies data between a session and a TCP socket.

use std::{
    collections::VecDeque,
    future::{Future, poll_fn},
    io::{self, IoSlice},
    net::Shutdown,
    pin::pin,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use socket2::SockRef;
use tokio::{
    io::{AsyncReadExt, Interest},
    net::{TcpStream, tcp::ReadHalf},
    sync::Notify,
    task::coop::consume_budget,
    time::{sleep, timeout},
};

use crate::{
    connection::{SessionError, SessionStream},
    frame::ResetReason,
    machine::PACKET,
};

mod doubt;
mod stream;

use doubt::{Doubt, Woken};
pub use stream::splice_stream;

/// Bounds of the read size, in bytes. It starts small and adapts to the traffic.
const READ_MIN: usize = 8 * 1024;
const READ_MAX: usize = 2 * PACKET;
/// Maximum size of one write, in bytes.
const WRITE_MAX: usize = 4 * PACKET;
const PIECES_MAX: usize = 32;
/// Bytes copied before yielding to other tasks.
const TURN_MAX: usize = 64 * 1024;
/// Timeout for each step of delivering a failed socket's last bytes: reading them, sending them to the peer,
/// and writing them to the peer's socket.
const SETTLE_WITHIN: Duration = Duration::from_secs(5);
const SETTLE_POLL: Duration = Duration::from_millis(20);

/// Whether a spliced socket is reset on any abnormal close, even if this process is killed. That does not
/// work on macOS, which cannot change the options of a socket after both directions are shut down. There, a
/// socket is reset only when this process sees the failure.
pub const RESETS_WHEN_KILLED: bool = !cfg!(target_vendor = "apple");

/// The byte counts and outcome of a splice.
#[derive(Debug)]
pub struct SpliceReport {
    /// Bytes from the session to the socket.
    pub to_socket: u64,
    /// Bytes from the socket to the session.
    pub from_socket: u64,
    pub end: SpliceEnd,
}

/// How a splice ended.
#[derive(Debug)]
pub enum SpliceEnd {
    /// Both directions closed normally.
    Finished,
    /// The session was reset by either side or by a tunnel failure, and the socket was reset in turn.
    Session(SessionError),
    /// The socket failed, and the session was reset in turn.
    Socket(io::Error),
}

/// Copies data in both directions until both are closed. A FIN is propagated as a fin, and a reset as a
/// reset. Any other close resets the socket, even if this process is killed ([`RESETS_WHEN_KILLED`]).
/// `on_socket_loss` is the reset reason that the peer receives if the socket fails.
///
/// The future is boxed, so that its code is instantiated once and with this crate's optimization level.
#[inline(never)]
pub fn splice(
    session: SessionStream,
    socket: TcpStream,
    on_socket_loss: ResetReason,
) -> BoxFuture<'static, SpliceReport> {
    Box::pin(run(session, socket, on_socket_loss))
}

async fn run(session: SessionStream, mut socket: TcpStream, on_socket_loss: ResetReason) -> SpliceReport {
    let meter = session.meter();
    if RESETS_WHEN_KILLED {
        reset_on_close(&socket, session.id());
    }
    let end = carry(&session, &mut socket).await;
    match &end {
        SpliceEnd::Finished if RESETS_WHEN_KILLED => {
            // Restore a normal close, so that buffered bytes are still delivered. This fails only if the
            // socket is already closed.
            let _ = SockRef::from(&socket).set_linger(None);
        }
        SpliceEnd::Finished => {}
        SpliceEnd::Session(_) => reset_on_close(&socket, session.id()),
        SpliceEnd::Socket(error) => {
            let detail = error.to_string();
            settle(&session).await;
            session.reset(on_socket_loss, &detail);
        }
    }
    SpliceReport { to_socket: meter.received(), from_socket: meter.sent(), end }
}

/// Makes closing the socket send a TCP reset, so that its peer cannot mistake an abort for EOF.
fn reset_on_close(socket: &TcpStream, session: u64) {
    if let Err(error) = socket.set_zero_linger() {
        tracing::debug!(session, %error, "failed to set SO_LINGER before resetting the connection");
    }
}

/// Whether a reset was caused by the remote socket failing. That socket may have sent an error message first.
const fn is_of_a_socket(reason: ResetReason) -> bool {
    matches!(reason, ResetReason::TargetReset | ResetReason::CallerGone)
}

/// Futures that are needed only at the end of a session are boxed, to keep idle sessions small.
async fn carry(session: &SessionStream, socket: &mut TcpStream) -> SpliceEnd {
    let (ended, broke) = (Notify::new(), AtomicBool::new(false));
    let (read, write) = socket.split();
    let mut from = pin!(from_socket(session, read, &ended, &broke));
    let mut to = pin!(to_socket(session, write.as_ref()));
    // Until EOF, a read reports the socket's reset after its last bytes. After EOF, only this future does.
    let mut silent = pin!(async {
        ended.notified().await;
        Box::pin(broken(write.as_ref())).await
    });
    let mut cut = pin!(session.cut());
    let (mut read_all, mut written_all) = (false, false);
    while !(read_all && written_all) {
        let cut = tokio::select! {
            read = &mut from, if !read_all => match read {
                Ok(()) => {
                    read_all = true;
                    continue;
                }
                Err(SpliceEnd::Session(cut)) => cut,
                Err(end) => return end,
            },
            written = &mut to, if !written_all => match written {
                Ok(()) => {
                    written_all = true;
                    continue;
                }
                Err(SpliceEnd::Socket(error)) => {
                    broke.store(true, Relaxed);
                    if !read_all {
                        // The socket accepts no more data, but what it already sent, such as an error
                        // message, can still be read.
                        let _ = Box::pin(timeout(SETTLE_WITHIN, from)).await;
                    }
                    return SpliceEnd::Socket(error);
                }
                Err(end) => return end,
            },
            error = &mut silent => return SpliceEnd::Socket(error),
            cut = &mut cut => cut,
        };
        if !written_all && cut.by_peer && is_of_a_socket(cut.reason) {
            // All data that preceded the reset has arrived, but some may not have been written to the socket
            // yet.
            let _ = Box::pin(timeout(SETTLE_WITHIN, to)).await;
        }
        return SpliceEnd::Session(cut);
    }
    SpliceEnd::Finished
}

/// Copies from the socket until EOF, then notifies `eof`. Once `write_failed` is set, an EOF is really a
/// reset whose error the writer has already consumed.
async fn from_socket(
    session: &SessionStream,
    mut socket: ReadHalf<'_>,
    ended: &Notify,
    broke: &AtomicBool,
) -> Result<(), SpliceEnd> {
    let finish = || {
        if broke.load(Relaxed) {
            return Err(SpliceEnd::Socket(io::ErrorKind::ConnectionReset.into()));
        }
        session.finish();
        ended.notify_one();
        Ok(())
    };
    let (mut room, mut doubt) = (READ_MIN, Doubt::new());
    loop {
        match doubt.readable(socket.as_ref()).await.map_err(SpliceEnd::Socket)? {
            Woken::Told => {}
            Woken::Found(bytes) if bytes.is_empty() => return finish(),
            Woken::Found(bytes) => {
                session.send_bytes(bytes).await.map_err(of_session)?;
                continue;
            }
        }
        if room > READ_MIN {
            wait_for_turn(session, socket.as_ref()).await;
        }
        // Allocated only when the socket is readable, so that an idle session holds no buffer.
        let mut buffer = BytesMut::with_capacity(room);
        let Poll::Ready(read) = read_now(&mut socket, &mut buffer).await else {
            // The socket was empty or the task's coop budget is exhausted. Waiting for readability alone
            // would never yield.
            consume_budget().await;
            continue;
        };
        let count = read.map_err(SpliceEnd::Socket)?;
        if count == 0 {
            return finish();
        }
        if count == room {
            room = (room * 2).min(READ_MAX);
        } else {
            // The socket is most likely empty.
            doubt.raise();
            if count < room / 4 {
                room = (room / 2).max(READ_MIN);
            }
        }
        session.send_bytes(buffer.freeze()).await.map_err(of_session)?;
    }
}

/// Waits until the previous read has been sent, so that the next one is encrypted while it is still in the
/// CPU cache, and unsent data stays in the kernel. Returns early if the socket has failed, since it reports
/// the reset only after its last bytes are read.
async fn wait_for_turn(session: &SessionStream, socket: &TcpStream) {
    tokio::select! {
        biased;
        () = session.backlog_sent() => {}
        _ = socket.ready(Interest::ERROR) => {}
    }
}

/// Reads what is available without waiting. After a short `read_buf`, tokio knows that the socket is empty,
/// which saves a system call.
async fn read_now(socket: &mut ReadHalf<'_>, buffer: &mut BytesMut) -> Poll<io::Result<usize>> {
    poll_fn(|cx| Poll::Ready(pin!(socket.read_buf(buffer)).poll(cx))).await
}

async fn to_socket(session: &SessionStream, socket: &TcpStream) -> Result<(), SpliceEnd> {
    let mut turn = 0;
    let mut pieces = VecDeque::new();
    while session.recv_many(WRITE_MAX, &mut pieces).await.map_err(SpliceEnd::Session)? {
        turn += write_all(&mut pieces, |cx, slices| poll_write(socket, cx, slices))
            .await
            .map_err(SpliceEnd::Socket)?;
        // An idle session holds no allocation.
        pieces.shrink_to(0);
        if turn >= TURN_MAX {
            turn = 0;
            tokio::task::yield_now().await;
        }
    }
    // An already closed socket is not an error, because all of its data was written.
    match SockRef::from(socket).shutdown(Shutdown::Write) {
        Err(error) if error.kind() != io::ErrorKind::NotConnected => Err(SpliceEnd::Socket(error)),
        _ => Ok(()),
    }
}

fn poll_write(socket: &TcpStream, cx: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
    loop {
        match socket.try_write_vectored(slices) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => ready!(socket.poll_write_ready(cx))?,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            written => return Poll::Ready(written),
        }
    }
}

/// Writes all chunks with vectored writes, and returns the number of bytes.
async fn write_all(
    pieces: &mut VecDeque<Bytes>,
    mut write: impl FnMut(&mut Context<'_>, &[IoSlice<'_>]) -> Poll<io::Result<usize>>,
) -> io::Result<usize> {
    let mut total = 0;
    while !pieces.is_empty() {
        // The slices are rebuilt on each poll, so that they do not enlarge an idle session's future.
        let some = poll_fn(|cx| {
            let mut slices = [IoSlice::new(&[]); PIECES_MAX];
            for (slice, piece) in slices.iter_mut().zip(pieces.iter()) {
                *slice = IoSlice::new(piece);
            }
            write(cx, &slices[..pieces.len().min(PIECES_MAX)])
        });
        let count = some.await?;
        if count == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        total += count;
        let mut left = count;
        while let Some(piece) = pieces.front_mut().filter(|_| left > 0) {
            if piece.len() > left {
                piece.advance(left);
                break;
            }
            left -= piece.len();
            pieces.pop_front();
        }
    }
    Ok(total)
}

/// Resolves when the socket is reset.
async fn broken(socket: &TcpStream) -> io::Error {
    loop {
        if let Err(error) = socket.ready(Interest::ERROR).await {
            return error;
        }
        match socket.take_error() {
            Ok(Some(error)) | Err(error) => return error,
            // A spurious wakeup: clear the readiness and wait again.
            Ok(None) => {
                let _ = socket.try_io(Interest::ERROR, || Err::<(), _>(io::ErrorKind::WouldBlock.into()));
            }
        }
    }
}

/// Waits up to 5 s for the peer to read all sent data. Discards incoming data meanwhile.
pub async fn settle(session: &SessionStream) {
    let discard = async { while let Ok(Some(_)) = session.recv_bytes().await {} };
    let arrive = async {
        while session.unacknowledged() > 0 {
            sleep(SETTLE_POLL).await;
        }
    };
    let both = async {
        tokio::select! {
            () = arrive => {}
            () = async { discard.await; std::future::pending().await } => {}
        }
    };
    let _ = timeout(SETTLE_WITHIN, both).await;
}

fn of_session(error: io::Error) -> SpliceEnd {
    match SessionError::of(&error) {
        Some(cut) => SpliceEnd::Session(cut.clone()),
        None => SpliceEnd::Socket(error),
    }
}

#[cfg(test)]
mod tests;
