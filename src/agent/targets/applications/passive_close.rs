//! Keeps connections to applications from exhausting the agent's ephemeral ports.
//!
//! The side that closes a TCP connection first holds its port in TIME-WAIT for a minute or two (RFC
//! 9293, section 3.6.1). Some requests cannot share a connection, so pooling alone does not limit
//! how many ports that takes. Above a safe rate of new connections, the agent therefore never sends
//! the first FIN. It gives the server time to close, and then resets the connection, unless that
//! would discard the end of an upload.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use socket2::{SockRef, Socket};
use tokio::{
    io::{AsyncRead, ReadBuf},
    net::TcpStream,
    time::{Sleep, sleep},
};
use warren_core::limits::keyed_rate_limit::RateLimit;
use warren_net::tcp_info::TcpEndpoints;

/// Connections per second that the agent may close first. They hold at most 6,000 ports, of 16,384
/// on Windows and 28,232 on Linux.
const MAX_ACTIVE_CLOSE_RATE: u32 = 50;
/// How long the server has to close a connection that the agent no longer needs.
const SERVER_CLOSE_TIMEOUT: Duration = Duration::from_millis(200);

/// Limits the number of connections that can end in TIME-WAIT. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct TimeWaitBudget(Arc<Mutex<RateLimit<()>>>);

/// Closes one connection without entering TIME-WAIT.
#[derive(Debug)]
pub(super) struct PassiveClose {
    /// A second handle for setting options.
    socket: Socket,
    endpoints: Option<TcpEndpoints>,
    has_server_closed: bool,
    /// Set once the agent is waiting for the server to close.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl Default for TimeWaitBudget {
    fn default() -> Self {
        let limit = RateLimit::per_second(MAX_ACTIVE_CLOSE_RATE);
        Self(Arc::new(Mutex::new(limit)))
    }
}

impl TimeWaitBudget {
    /// Counts a new connection. Returns `None` if it may be closed as usual.
    pub(super) fn admit(&self, stream: &TcpStream) -> io::Result<Option<PassiveClose>> {
        if self.0.lock().admit((), Instant::now()) {
            return Ok(None);
        }
        Ok(Some(PassiveClose {
            socket: SockRef::from(stream).try_clone()?,
            endpoints: TcpEndpoints::of(stream),
            has_server_closed: false,
            deadline: None,
        }))
    }
}

impl PassiveClose {
    /// Waits until the server closes `stream`, sends data that nobody wants, or runs out of time.
    pub(super) fn poll_server_close(
        &mut self,
        stream: Pin<&mut impl AsyncRead>,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        let mut byte = [0];
        let mut input = ReadBuf::new(&mut byte);
        if stream.poll_read(cx, &mut input).is_ready() {
            self.has_server_closed = input.filled().is_empty();
            return Poll::Ready(());
        }
        self.deadline
            .get_or_insert_with(|| Box::pin(sleep(SERVER_CLOSE_TIMEOUT)))
            .as_mut()
            .poll(cx)
    }

    /// Makes closing the socket send a reset, if the server has closed or is known to have received
    /// everything. This is needed even after the end of a TLS stream, because the server's FIN may
    /// not have arrived yet.
    pub(super) fn reset_on_close(&self) {
        if !self.has_server_closed && !self.is_delivered() {
            return;
        }

        if let Err(error) = self.socket.set_linger(Some(Duration::ZERO)) {
            tracing::debug!(%error, "failed to set SO_LINGER on application socket");
        }
    }

    /// Returns whether the server is known to have received all that was written.
    fn is_delivered(&self) -> bool {
        self.endpoints
            .is_some_and(|ends| ends.info().is_ok_and(|tcp| tcp.bytes_queued == 0))
    }
}
