//! Copies bytes in one direction of a relayed connection and applies its faults.

use std::{
    collections::VecDeque,
    io::{self, ErrorKind, Read},
    net::{Shutdown, TcpStream},
    time::{Duration, Instant},
};

use rustix::{
    event::{self, PollFd, PollFlags, Timespec},
    io::Errno,
    net::{self, SendFlags, sockopt},
};

use super::{
    TICK,
    connection::{CloseMode, Direction, RelayConnection},
};
use crate::wait;

/// Bytes that may be delayed in one direction: 100 ms at 640 MB/s.
const MAX_DELAYED_BYTES: usize = 64 << 20;
/// How long a side may still send after it got a FIN.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);

/// Forwards bytes until this direction or the whole connection closes. `sockets` are the agent's
/// and the gateway's, in that order.
pub(super) fn run(sockets: &[TcpStream; 2], connection: &RelayConnection, direction: Direction) {
    let [agent, gateway] = sockets;
    let (from, to) = match direction {
        Direction::ToGateway => (agent, gateway),
        Direction::ToAgent => (gateway, agent),
    };
    if copy_with_faults(from, to, connection, direction).is_err() {
        // One side failed, so reset the other too.
        connection.cut(CloseMode::Reset);
    }
    match connection.close_mode() {
        Some(CloseMode::Reset) => sockets.iter().for_each(reset_on_close),
        Some(CloseMode::Fin) => close_gracefully(from, to),
        None => {}
    }
}

/// Makes closing the socket send a reset.
pub(super) fn reset_on_close(socket: &TcpStream) {
    // If the option cannot be set, the socket is closed already.
    let _ = sockopt::set_socket_linger(socket, Some(Duration::ZERO));
}

fn copy_with_faults(
    mut from: &TcpStream,
    to: &TcpStream,
    connection: &RelayConnection,
    direction: Direction,
) -> io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    let mut delayed: VecDeque<(Instant, Vec<u8>)> = VecDeque::new();
    let mut delayed_bytes = 0;
    let mut at_eof = false;
    while connection.close_mode().is_none() {
        let now = Instant::now();
        if connection.faults(direction).black_holed {
            wait::sleep_until(now + TICK);
            continue;
        }
        if delayed.front().is_some_and(|(due, _)| *due <= now) {
            let (_, bytes) = delayed
                .pop_front()
                .unwrap_or_else(|| unreachable!("the queue is not empty"));
            delayed_bytes -= bytes.len();
            forward_all(&bytes, to, connection, direction)?;
            continue;
        }
        if at_eof && delayed.is_empty() {
            return to.shutdown(Shutdown::Write);
        }
        let next_due = delayed.front().map(|(due, _)| *due);
        if at_eof || delayed_bytes >= MAX_DELAYED_BYTES {
            wait::sleep_until(next_due.unwrap_or(now).min(now + TICK));
            continue;
        }
        let is_readable = connection.wait_readable(from, next_due.map(|due| due - now))?;
        // A black hole that began during the wait must hide a reset too.
        if !is_readable || connection.faults(direction).black_holed {
            continue;
        }
        match from.read(&mut buffer) {
            Ok(0) => at_eof = true,
            Ok(read) => {
                let delay = connection.faults(direction).delay;
                if delay.is_zero() && delayed.is_empty() {
                    forward_all(&buffer[..read], to, connection, direction)?;
                } else {
                    delayed.push_back((Instant::now() + delay, buffer[..read].to_vec()));
                    delayed_bytes += read;
                }
            }
            Err(error) if is_retryable(&error) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

fn forward_all(
    mut bytes: &[u8],
    to: &TcpStream,
    connection: &RelayConnection,
    direction: Direction,
) -> io::Result<()> {
    while !bytes.is_empty() && connection.close_mode().is_none() {
        // Never block while holding the lock, so that other threads can change the faults.
        let write = |allowed| {
            Ok(net::send(
                to,
                &bytes[..allowed],
                SendFlags::DONTWAIT | SendFlags::NOSIGNAL,
            )?)
        };
        match connection.forward(direction, bytes.len(), write) {
            Some(Ok(count)) => bytes = &bytes[count..],
            Some(Err(error)) if is_retryable(&error) => wait_writable(to)?,
            Some(Err(error)) => return Err(error),
            None => wait::sleep_until(Instant::now() + TICK),
        }
    }
    Ok(())
}

/// Waits until the socket is writable or has failed, for at most one tick.
fn wait_writable(socket: &TcpStream) -> io::Result<()> {
    let tick = Timespec::try_from(TICK).unwrap_or_default();
    match event::poll(&mut [PollFd::new(socket, PollFlags::OUT)], Some(&tick)) {
        Ok(_) | Err(Errno::INTR) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Sends a FIN and drains the source socket, because closing it with unread data would send a
/// reset.
fn close_gracefully(mut from: &TcpStream, to: &TcpStream) {
    let _ = to.shutdown(Shutdown::Write);
    let start = Instant::now();
    let mut discarded = [0; 4096];
    while start.elapsed() < LINGER_TIMEOUT {
        match from.read(&mut discarded) {
            Ok(0) => break,
            Ok(_) => {}
            Err(error) if is_retryable(&error) => {}
            Err(_) => break,
        }
    }
}

fn is_retryable(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted
    )
}
