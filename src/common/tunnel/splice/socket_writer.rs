//! Copies a session's data to its socket, from the tunnel's driver or from the session's task.
//!
//! The driver writes what it has just decrypted, while that is still in the CPU cache. It does so
//! with the task's waker, so the task takes over when the socket would block, a bandwidth limit
//! applies, or the session ends.

use std::{
    collections::VecDeque,
    future::poll_fn,
    io::{self, IoSlice},
    net::Shutdown,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
};

use bytes::Bytes;
use parking_lot::Mutex;
use socket2::SockRef;
use tokio::net::{TcpStream, tcp::OwnedWriteHalf};

use super::{MAX_WRITE_SIZE, SpliceOutcome, poll_write_all};
use crate::connection::{SessionSink, SessionStream};

#[derive(Debug)]
pub(super) struct SocketWriter {
    pub(super) session: SessionStream,
    /// `None` only while it is dropped.
    socket: Option<OwnedWriteHalf>,
    /// Held from each read until its write, which keeps the bytes in order.
    state: Mutex<WriterState>,
}

#[derive(Debug, Default)]
struct WriterState {
    unwritten: VecDeque<Bytes>,
    has_write_failed: bool,
    /// Set if the driver has reached the end before the task.
    end: Option<Box<Result<(), SpliceOutcome>>>,
}

impl SocketWriter {
    /// Makes the writer the session's sink.
    pub(super) fn attach(session: SessionStream, socket: OwnedWriteHalf) -> Arc<Self> {
        let writer = Arc::new(Self {
            session,
            socket: Some(socket),
            state: Mutex::default(),
        });
        let sink = Arc::downgrade(&writer);
        writer.session.set_sink(Some(sink));
        writer
    }

    /// Lets the task read from the session by itself again.
    pub(super) fn detach(&self) {
        self.session.set_sink(None);
    }

    pub(super) fn socket(&self) -> &TcpStream {
        self.socket.as_ref().expect("taken only by drop").as_ref()
    }

    /// Whether a write has consumed the socket's error, after which a read returns EOF instead.
    pub(super) fn has_failed(&self) -> bool {
        self.state.lock().has_write_failed
    }

    /// Copies until EOF, and then closes the socket's sending direction.
    pub(super) async fn copy_all(&self) -> Result<(), SpliceOutcome> {
        poll_fn(|cx| {
            let mut state = self.state.lock();
            match state.end.take() {
                Some(end) => Poll::Ready(*end),
                None => self.poll_copy(&mut state, cx),
            }
        })
        .await?;
        // An already closed socket is not an error, because all of its data was written.
        match SockRef::from(self.socket()).shutdown(Shutdown::Write) {
            Err(error) if error.kind() != io::ErrorKind::NotConnected => {
                Err(SpliceOutcome::Socket(error))
            }
            _ => Ok(()),
        }
    }

    fn poll_copy(
        &self,
        state: &mut WriterState,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), SpliceOutcome>> {
        let unwritten = &mut state.unwritten;
        let mut copied = 0;
        loop {
            copied += unwritten.iter().map(Bytes::len).sum::<usize>();
            let written = poll_write_all(unwritten, |slices| poll_write(self.socket(), cx, slices));
            if let Err(error) = ready!(written) {
                state.has_write_failed = true;
                return Poll::Ready(Err(SpliceOutcome::Socket(error)));
            }

            if copied > MAX_WRITE_SIZE {
                // Give other sessions a turn.
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }

            let read = self.session.poll_recv_many(cx, MAX_WRITE_SIZE, unwritten);
            if !ready!(read).map_err(SpliceOutcome::Session)? {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

impl SessionSink for SocketWriter {
    fn read_for(&self, reader: Waker) {
        let mut state = self.state.lock();
        if state.end.is_none()
            && let Poll::Ready(end) = self.poll_copy(&mut state, &mut Context::from_waker(&reader))
        {
            state.end = Some(Box::new(end));
            reader.wake();
        }
    }
}

impl Drop for SocketWriter {
    fn drop(&mut self) {
        // Dropping the half would send a FIN, and the peer would mistake an abort for EOF.
        if let Some(socket) = self.socket.take() {
            socket.forget();
        }
    }
}

fn poll_write(
    socket: &TcpStream,
    cx: &mut Context<'_>,
    slices: &[IoSlice<'_>],
) -> Poll<io::Result<usize>> {
    loop {
        match socket.try_write_vectored(slices) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                ready!(socket.poll_write_ready(cx))?
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            written => return Poll::Ready(written),
        }
    }
}
