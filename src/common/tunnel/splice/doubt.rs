//! Waiting for a socket whose last read gave less than there was room for.
//!
//! After such a read the runtime takes the socket for empty, and waits for the kernel to report more. There
//! is an exception: the kernel ends a read before an urgent byte, and does not report the bytes after it
//! again. So a silent socket is read once more, a moment after its last read. That is one call for each
//! silence, not for each read.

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

/// The socket is read again after this much silence, and after twice as much at the latest.
const SILENCE: Duration = Duration::from_millis(20);
const LOOK_MAX: usize = 8 * 1024;

/// Whether a socket is really empty.
#[derive(Debug)]
pub(super) struct Doubt {
    /// Absent once the socket was found empty: an idle session holds no timer.
    timer: Option<Pin<Box<Sleep>>>,
    read_since: bool,
}

/// What ended a wait.
#[derive(Debug)]
pub(super) enum Woken {
    /// There is something to read.
    Told,
    /// Bytes that the kernel had not reported. Empty when the peer's direction has ended.
    Found(Bytes),
}

impl Doubt {
    /// Other code may have read the socket before.
    pub(super) fn new() -> Self {
        Self { timer: Some(Box::pin(sleep(SILENCE))), read_since: false }
    }

    /// The last read was short.
    pub(super) fn raise(&mut self) {
        self.read_since = true;
        self.timer.get_or_insert_with(|| Box::pin(sleep(SILENCE)));
    }

    /// Waits for something to read. May be dropped at any time without losing a byte.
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
