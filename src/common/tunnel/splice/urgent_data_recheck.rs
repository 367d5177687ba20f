//! Rechecks a socket after a short read, in case TCP urgent data is hiding more bytes.
//!
//! After a short read, tokio assumes that the socket is empty and waits for the next readiness
//! event. However, the kernel stops a read at an urgent byte, and raises no new event for the bytes
//! behind it. A socket that goes quiet is therefore read once more after a short delay. That costs
//! one system call per idle period, not per read.

use std::{
    future::poll_fn,
    io::{self, Read},
    pin::Pin,
    time::Duration,
};

use bytes::Bytes;
use socket2::SockRef;
use tokio::{
    net::TcpStream,
    time::{Instant, Sleep, sleep},
};

/// Interval of the timer that reads an idle socket once more, in case TCP urgent data is hiding
/// further bytes.
const RECHECK_DELAY: Duration = Duration::from_millis(20);
const RECHECK_READ_SIZE: usize = 8 * 1024;

/// Tracks whether a socket may have data that tokio does not know about.
#[derive(Debug)]
pub(super) struct ShortReadGuard {
    /// `None` once the socket is known to be empty, so that an idle session holds no timer.
    timer: Option<Pin<Box<Sleep>>>,
    read_since_armed: bool,
}

/// Why [`ShortReadGuard::readable`] returned.
#[derive(Debug)]
pub(super) enum ReadWakeup {
    /// The runtime reported the socket as readable.
    Readable,
    /// Reading the idle socket once more returned these bytes. Empty at EOF.
    Data(Bytes),
}

impl ShortReadGuard {
    /// Creates a guard with one extra read already scheduled, because earlier code may have made a
    /// short read.
    pub(super) fn new() -> Self {
        Self {
            timer: Some(Box::pin(sleep(RECHECK_DELAY))),
            read_since_armed: false,
        }
    }

    /// Records a read that did not fill its buffer, and schedules one extra read for when the
    /// socket goes idle.
    pub(super) fn record_short_read(&mut self) {
        self.read_since_armed = true;
        self.timer
            .get_or_insert_with(|| Box::pin(sleep(RECHECK_DELAY)));
    }

    /// Waits until the socket is readable or a recheck finds data. Cancel safe.
    pub(super) async fn readable(&mut self, socket: &TcpStream) -> io::Result<ReadWakeup> {
        while let Some(timer) = &mut self.timer {
            tokio::select! {
                biased;
                ready = poll_fn(|cx| socket.poll_read_ready(cx)) => return ready.map(|()| ReadWakeup::Readable),
                () = timer.as_mut() => {}
            }

            if std::mem::take(&mut self.read_since_armed) {
                timer.as_mut().reset(Instant::now() + RECHECK_DELAY);
                continue;
            }

            // This bypasses tokio, which takes the socket for empty and would not even try to read.
            let mut buffer = vec![0; RECHECK_READ_SIZE];
            match (&*SockRef::from(socket)).read(&mut buffer) {
                Ok(count) => {
                    buffer.truncate(count);
                    return Ok(ReadWakeup::Data(buffer.into()));
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.timer = None,
                Err(error) => return Err(error),
            }
        }
        socket.readable().await.map(|()| ReadWakeup::Readable)
    }
}
