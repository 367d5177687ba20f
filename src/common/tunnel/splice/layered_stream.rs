//! Copies data between a session and a stream that is layered on a socket, such as TLS.

use std::{
    future::poll_fn,
    io,
    pin::{Pin, pin},
};

use bytes::Bytes;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf, split},
    time::timeout,
};
use warren_net::tls::SocketStream;

use super::{
    FLUSH_TIMEOUT, MAX_WRITE_SIZE, MIN_READ_SIZE, RESETS_WHEN_KILLED, SpliceOutcome, SpliceReport,
    finish_splice, is_remote_socket_failure, next_read_size, outcome_from_send_error,
    poll_write_all, reset_on_close,
};
use crate::{
    connection::{SessionStream, read_chunk::poll_read_chunk},
    frame::ResetReason,
};

/// Bytes copied before yielding to other tasks.
const YIELD_AFTER_BYTES: usize = 64 * 1024;

/// Like [`splice`](super::splice()), for a stream that wraps a socket, such as TLS. Dropping the
/// future resets both the session and the socket.
pub async fn splice_stream(
    session: SessionStream,
    stream: impl SocketStream,
    on_socket_loss: ResetReason,
) -> SpliceReport {
    if RESETS_WHEN_KILLED {
        reset_on_close(stream.socket(), session.id());
    }
    let (mut read, mut write) = split(stream);
    let end = copy_bidirectional(&session, &mut read, &mut write).await;
    let stream = read.unsplit(write);
    finish_splice(&session, stream.socket(), end, on_socket_loss).await
}

async fn copy_bidirectional<S: SocketStream>(
    session: &SessionStream,
    read: &mut ReadHalf<S>,
    write: &mut WriteHalf<S>,
) -> SpliceOutcome {
    let mut from = pin!(copy_from_stream(session, read));
    let mut to = pin!(copy_to_stream(session, write));
    let mut reset = pin!(session.wait_for_reset());

    let mut read_all = false;
    let mut written_all = false;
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
            reset = &mut reset => {
                if !written_all && reset.by_peer && is_remote_socket_failure(reset.reason) {
                    // All data that preceded the reset has arrived, but some may not have been
                    // written to the stream yet.
                    let _ = timeout(FLUSH_TIMEOUT, to).await;
                }
                return SpliceOutcome::Session(reset);
            }
        }
    }
    SpliceOutcome::Finished
}

async fn copy_from_stream(
    session: &SessionStream,
    read: &mut (impl AsyncRead + Unpin),
) -> Result<(), SpliceOutcome> {
    let mut read_size = MIN_READ_SIZE;
    loop {
        let buffer = poll_fn(|cx| poll_read_chunk(read, cx, read_size))
            .await
            .map_err(SpliceOutcome::Socket)?;
        let count = buffer.len();
        if count == 0 {
            session.finish();
            return Ok(());
        }

        read_size = next_read_size(read_size, count);
        session
            .send_bytes(buffer.freeze())
            .await
            .map_err(outcome_from_send_error)?;
    }
}

async fn copy_to_stream(
    session: &SessionStream,
    write: &mut (impl AsyncWrite + Unpin),
) -> Result<(), SpliceOutcome> {
    let mut since_yield = 0;
    let mut chunks = std::collections::VecDeque::new();
    while session
        .recv_many(MAX_WRITE_SIZE, &mut chunks)
        .await
        .map_err(SpliceOutcome::Session)?
    {
        since_yield += chunks.iter().map(Bytes::len).sum::<usize>();
        let written = poll_fn(|cx| {
            poll_write_all(&mut chunks, |slices| {
                Pin::new(&mut *write).poll_write_vectored(cx, slices)
            })
        });
        written.await.map_err(SpliceOutcome::Socket)?;

        // A layer such as TLS may buffer the data, and no further write may come to push it out.
        write.flush().await.map_err(SpliceOutcome::Socket)?;

        if since_yield >= YIELD_AFTER_BYTES {
            since_yield = 0;
            tokio::task::yield_now().await;
        }
    }

    match write.shutdown().await {
        // An already closed socket is not an error, because all of its data was written.
        Err(error) if error.kind() != io::ErrorKind::NotConnected => {
            Err(SpliceOutcome::Socket(error))
        }
        _ => Ok(()),
    }
}
