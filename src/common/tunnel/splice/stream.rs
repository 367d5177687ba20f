//! Copies data between a session and a stream that is layered on a socket, such as TLS.

use std::{
    future::{Future, poll_fn},
    io::{self, IoSlice},
    pin::{Pin, pin},
    task::{Context, Poll},
};

use bytes::BytesMut;
use socket2::SockRef;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf, split},
    time::timeout,
};
use warren_net::tls::OverSocket;

use super::{
    READ_MAX, READ_MIN, RESETS_WHEN_KILLED, SETTLE_WITHIN, SpliceEnd, SpliceReport, TURN_MAX, WRITE_MAX,
    is_of_a_socket, of_session, reset_on_close, settle, write_all,
};
use crate::{connection::SessionStream, frame::ResetReason};

/// Like [`splice`](super::splice()), for a layered stream. Dropping the future resets both the session and
/// the socket.
pub async fn splice_stream(
    session: SessionStream,
    stream: impl OverSocket,
    on_socket_loss: ResetReason,
) -> SpliceReport {
    let (meter, id) = (session.meter(), session.id());
    if RESETS_WHEN_KILLED {
        reset_on_close(stream.socket(), id);
    }
    let (mut read, mut write) = split(stream);
    let end = carry(&session, &mut read, &mut write).await;
    let stream = read.unsplit(write);
    match &end {
        SpliceEnd::Finished => {
            if RESETS_WHEN_KILLED {
                // Restore a normal close, so that buffered bytes are still delivered. This fails only if the
                // socket is already closed.
                let _ = SockRef::from(stream.socket()).set_linger(None);
            }
        }
        SpliceEnd::Session(_) => reset_on_close(stream.socket(), id),
        SpliceEnd::Socket(error) => {
            let detail = error.to_string();
            settle(&session).await;
            session.reset(on_socket_loss, &detail);
        }
    }
    SpliceReport { to_socket: meter.received(), from_socket: meter.sent(), end }
}

async fn carry<S: OverSocket>(
    session: &SessionStream,
    read: &mut ReadHalf<S>,
    write: &mut WriteHalf<S>,
) -> SpliceEnd {
    let mut from = pin!(from_stream(session, read));
    let mut to = pin!(to_stream(session, write));
    let mut cut = pin!(session.cut());
    let (mut read_all, mut written_all) = (false, false);
    while !(read_all && written_all) {
        tokio::select! {
            read = &mut from, if !read_all => match read {
                Ok(()) => read_all = true,
                Err(end) => return end,
            },
            written = &mut to, if !written_all => match written {
                Ok(()) => written_all = true,
                Err(end) => return end,
            },
            cut = &mut cut => {
                if !written_all && cut.by_peer && is_of_a_socket(cut.reason) {
                    // All data that preceded the reset has arrived, but some may not have been written to the
                    // stream yet.
                    let _ = timeout(SETTLE_WITHIN, to).await;
                }
                return SpliceEnd::Session(cut);
            }
        }
    }
    SpliceEnd::Finished
}

async fn from_stream(session: &SessionStream, read: &mut (impl AsyncRead + Unpin)) -> Result<(), SpliceEnd> {
    let (mut room, mut is_busy) = (READ_MIN, false);
    loop {
        let buffer = read_some(read, room, is_busy).await.map_err(SpliceEnd::Socket)?;
        let count = buffer.len();
        if count == 0 {
            session.finish();
            return Ok(());
        }
        // A large read suggests that more is coming.
        is_busy = count >= READ_MIN;
        if count == room {
            room = (room * 2).min(READ_MAX);
        } else if count < room / 4 {
            room = (room / 2).max(READ_MIN);
        }
        session.send_bytes(buffer.freeze()).await.map_err(of_session)?;
    }
}

/// Reads up to `read_size` bytes, and returns an empty buffer at EOF. Holds no buffer while waiting, unless
/// `is_busy`.
async fn read_some(read: &mut (impl AsyncRead + Unpin), room: usize, is_busy: bool) -> io::Result<BytesMut> {
    let mut kept = None;
    poll_fn(|cx| {
        let mut buffer = kept.take().unwrap_or_else(|| BytesMut::with_capacity(room));
        let read = pin!(read.read_buf(&mut buffer)).poll(cx);
        if read.is_pending() && is_busy {
            kept = Some(buffer);
            return Poll::Pending;
        }
        read.map_ok(|_| buffer)
    })
    .await
}

async fn to_stream(session: &SessionStream, write: &mut (impl AsyncWrite + Unpin)) -> Result<(), SpliceEnd> {
    let (mut turn, mut pieces) = (0, std::collections::VecDeque::new());
    while session.recv_many(WRITE_MAX, &mut pieces).await.map_err(SpliceEnd::Session)? {
        let some = |cx: &mut Context<'_>, slices: &[IoSlice<'_>]| {
            Pin::new(&mut *write).poll_write_vectored(cx, slices)
        };
        turn += write_all(&mut pieces, some).await.map_err(SpliceEnd::Socket)?;
        write.flush().await.map_err(SpliceEnd::Socket)?;
        pieces.shrink_to(0);
        if turn >= TURN_MAX {
            turn = 0;
            tokio::task::yield_now().await;
        }
    }
    match write.shutdown().await {
        // An already closed socket is not an error, because all of its data was written.
        Err(error) if error.kind() != io::ErrorKind::NotConnected => Err(SpliceEnd::Socket(error)),
        _ => Ok(()),
    }
}
