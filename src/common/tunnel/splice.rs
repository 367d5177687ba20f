//! Joins a session to a TCP connection.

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

/// Buffer size for one read: starts small, adapts to what the socket gives.
const READ_MIN: usize = 8 * 1024;
const READ_MAX: usize = 2 * PACKET;
/// Most bytes and pieces in one write.
const WRITE_MAX: usize = 4 * PACKET;
const PIECES_MAX: usize = 32;
/// Bytes copied before other tasks get their turn.
const TURN_MAX: usize = 64 * 1024;
/// How long the last bytes of a broken socket may take for each step: out of that socket, to the peer, and
/// into the peer's socket.
const SETTLE_WITHIN: Duration = Duration::from_secs(5);
const SETTLE_POLL: Duration = Duration::from_millis(20);

/// Whether any close of a spliced socket resets it, until the splice has finished normally. Not on macOS,
/// which sets no options of a socket that was shut down both ways. There, a socket is reset only when this
/// process sees the reason for it.
pub const RESETS_WHEN_KILLED: bool = !cfg!(target_vendor = "apple");

/// What a splice carried and how it ended.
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
    /// Both directions have ended.
    Finished,
    /// The session was cut, by the peer, by the tunnel or on this side; the socket was reset.
    Session(SessionError),
    /// The socket broke; the session was cut.
    Socket(io::Error),
}

/// Copies both ways until each direction has ended. A normal end is passed on as an end, and a reset as a
/// reset. Anything else that closes the socket resets it, even when this process is killed
/// ([`RESETS_WHEN_KILLED`]). `on_socket_loss` is the reason that the peer gets when the socket breaks.
///
/// The future is boxed, so that its code is made once and with this crate's optimization.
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
            // All is written, so the last bytes may still arrive. An error here means that the socket is
            // closed already.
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

/// The peer of the socket must not take a cut for a normal end.
fn reset_on_close(socket: &TcpStream, session: u64) {
    if let Err(error) = socket.set_zero_linger() {
        tracing::debug!(session, %error, "failed to set SO_LINGER before resetting the connection");
    }
}

/// Whether a cut comes from a broken socket on the other side. Its peer may have sent the reason before.
const fn is_of_a_socket(reason: ResetReason) -> bool {
    matches!(reason, ResetReason::TargetReset | ResetReason::CallerGone)
}

/// What only the end of a session needs is boxed: an idle session has no room for it.
async fn carry(session: &SessionStream, socket: &mut TcpStream) -> SpliceEnd {
    let (ended, broke) = (Notify::new(), AtomicBool::new(false));
    let (read, write) = socket.split();
    let mut from = pin!(from_socket(session, read, (&ended, &broke)));
    let mut to = pin!(to_socket(session, write.as_ref()));
    // While it is read, a socket reports its reset after its last bytes. Afterwards only this future reports
    // it.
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
                        // The socket takes nothing more. Bytes that it sent before, such as a reason, can
                        // still be read.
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
            // All bytes from before the cut are here. Some may still have to be written to the socket.
            let _ = Box::pin(timeout(SETTLE_WITHIN, to)).await;
        }
        return SpliceEnd::Session(cut);
    }
    SpliceEnd::Finished
}

/// Reads until the socket's end, then notifies `ended`. After the socket `broke`, an end is in truth a reset:
/// the writer has already received the error for it.
async fn from_socket(
    session: &SessionStream,
    mut socket: ReadHalf<'_>,
    (ended, broke): (&Notify, &AtomicBool),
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
        // Allocated when there is something to read, so that an idle session holds no buffer.
        let mut buffer = BytesMut::with_capacity(room);
        let Poll::Ready(read) = read_now(&mut socket, &mut buffer).await else {
            // The socket was empty, or this task has used up its turn. Waiting for a readable socket does not end a turn.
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

/// Waits until the bytes of the last read are sent. So those of the next one are enciphered while they are in the processor's cache,
/// and what cannot be sent yet stays in the kernel. A broken socket does not wait: it reports its reset only after its last bytes.
async fn wait_for_turn(session: &SessionStream, socket: &TcpStream) {
    tokio::select! {
        biased;
        () = session.backlog_sent() => {}
        _ = socket.ready(Interest::ERROR) => {}
    }
}

/// Reads the available bytes, without waiting. When this way of reading gives less than there was room for,
/// the runtime knows that the socket is empty. That saves a system call.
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
        // An idle session holds no list.
        pieces.shrink_to(0);
        if turn >= TURN_MAX {
            turn = 0;
            tokio::task::yield_now().await;
        }
    }
    // A socket that is closed already is no error: all bytes for it were written.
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

/// Writes all pieces, many at once; gives the count of bytes.
async fn write_all(
    pieces: &mut VecDeque<Bytes>,
    mut write: impl FnMut(&mut Context<'_>, &[IoSlice<'_>]) -> Poll<io::Result<usize>>,
) -> io::Result<usize> {
    let mut total = 0;
    while !pieces.is_empty() {
        // The slices are made for each try, so that they are no part of an idle session's future.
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

/// Completes when the socket is reset.
async fn broken(socket: &TcpStream) -> io::Error {
    loop {
        if let Err(error) = socket.ready(Interest::ERROR).await {
            return error;
        }
        match socket.take_error() {
            Ok(Some(error)) | Err(error) => return error,
            // Not an error yet: forget the readiness and wait for the next.
            Ok(None) => {
                let _ = socket.try_io(Interest::ERROR, || Err::<(), _>(io::ErrorKind::WouldBlock.into()));
            }
        }
    }
}

/// Waits until the peer has read all sent bytes, 5 s at most. Drops received bytes meanwhile.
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
