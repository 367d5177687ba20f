//! Rechecks a socket after a short read, in case TCP urgent data is hiding more bytes.
//!
//! After a short read, tokio assumes that the socket is empty and waits for the next readiness event.
//! However, the kernel stops a read at an urgent byte, and raises no new event for the bytes behind it. A
//! socket that goes quiet is therefore read once more after a short delay. That costs one system call per
//! idle period, not per read.

use std::{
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

/// A quiet socket is reread after one to two times this delay.
const SILENCE: Duration = Duration::from_millis(20);
const LOOK_MAX: usize = 8 * 1024;

/// Tracks whether a socket may have data that tokio does not know about.
#[derive(Debug)]
pub(super) struct Doubt {
    /// `None` once the socket is known to be empty, so that an idle session holds no timer.
    timer: Option<Pin<Box<Sleep>>>,
    read_since: bool,
}

/// Why [`ShortReadGuard::readable`] returned.
#[derive(Debug)]
pub(super) enum Woken {
    /// The runtime reported the socket as readable.
    Told,
    /// The recheck found these bytes. Empty at EOF.
    Found(Bytes),
}

impl Doubt {
    /// Starts with a recheck pending, because other code may have read from the socket earlier.
    pub(super) fn new() -> Self {
        Self { timer: Some(Box::pin(sleep(SILENCE))), read_since: false }
    }

    /// Schedules a recheck.
    pub(super) fn raise(&mut self) {
        self.read_since = true;
        self.timer.get_or_insert_with(|| Box::pin(sleep(SILENCE)));
    }

    /// Waits until the socket is readable or a recheck finds data. Cancel safe.
    pub(super) async fn readable(&mut self, socket: &TcpStream) -> io::Result<Woken> {
        while let Some(timer) = &mut self.timer {
            tokio::select! {
                biased;
                told = socket.readable() => return told.map(|()| Woken::Told),
                () = timer.as_mut() => {}
            }
            if std::mem::take(&mut self.read_since) {
                timer.as_mut().reset(Instant::now() + SILENCE);
                continue;
            }
            let mut buffer = vec![0; LOOK_MAX];
            match (&*SockRef::from(socket)).read(&mut buffer) {
                Ok(count) => {
                    buffer.truncate(count);
                    return Ok(Woken::Found(buffer.into()));
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.timer = None,
                Err(error) => return Err(error),
            }
        }
        socket.readable().await.map(|()| Woken::Told)
    }
}
