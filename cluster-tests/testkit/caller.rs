//! Blocking TCP client helpers that open sessions and verify the bytes they receive.

use std::{
    io::{self, Read, Write},
    net::{SocketAddr, TcpStream},
    time::{Duration, Instant},
};

use crate::uninterrupted;

const IO_TIMEOUT: Duration = Duration::from_secs(15);

/// Connects to a resource's port, with a 15 s timeout for connecting, reading and writing.
///
/// # Errors
///
/// Fails if the connection cannot be established.
pub fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let socket = TcpStream::connect_timeout(&address, IO_TIMEOUT)?;
    socket.set_read_timeout(Some(IO_TIMEOUT))?;
    socket.set_write_timeout(Some(IO_TIMEOUT))?;
    socket.set_nodelay(true)?;
    Ok(socket)
}

/// Opens a session to an echo target and completes one round trip. Returns the socket and the
/// elapsed time.
///
/// # Errors
///
/// Fails if the connection or the round trip fails.
pub fn open_echo(address: SocketAddr) -> io::Result<(TcpStream, Duration)> {
    let start = Instant::now();
    let mut socket = connect(address)?;
    round_trip(&mut socket, b"are you there?")?;
    Ok((socket, start.elapsed()))
}

/// Sends `message` and reads its echo.
///
/// # Errors
///
/// Fails on an I/O error, or if the echo differs from `message`.
pub fn round_trip(socket: &mut (impl Read + Write), message: &[u8]) -> io::Result<()> {
    socket.write_all(message)?;
    let mut echoed = vec![0; message.len()];
    socket.read_exact(&mut echoed)?;
    if echoed == message {
        Ok(())
    } else {
        Err(io::Error::other("the echo differs from what was sent"))
    }
}

/// Sends `length` bytes through an echo session, closes the sending side, and checks that exactly
/// these bytes return.
///
/// # Errors
///
/// Fails on an I/O error, or if the echoed bytes differ.
pub fn verify_echo(address: SocketAddr, length: usize) -> io::Result<()> {
    let mut socket = connect(address)?;
    let mut writer = socket.try_clone()?;
    let sent: Vec<u8> = pattern(length);
    let expected = sent.clone();
    let sender = std::thread::spawn(move || {
        writer.write_all(&sent)?;
        writer.shutdown(std::net::Shutdown::Write)
    });
    let mut received = Vec::with_capacity(length);
    socket.read_to_end(&mut received)?;
    sender
        .join()
        .map_err(|_| io::Error::other("the sender panicked"))??;
    if received == expected {
        Ok(())
    } else {
        Err(io::Error::other(format!(
            "{} bytes echoed of {length}, or the data differs",
            received.len()
        )))
    }
}

/// Opens a session and returns all text that the target sends before it closes.
///
/// # Errors
///
/// Fails if the session cannot be opened or is reset.
pub fn read_text(address: SocketAddr) -> io::Result<String> {
    io::read_to_string(connect(address)?)
}

/// Returns whether a new session is refused, closed or reset without any data, as expected when no
/// target was reached.
pub fn closes_without_data(address: SocketAddr) -> bool {
    connect(address).map_or(true, |mut socket| {
        wait_for_close(&mut socket, IO_TIMEOUT).is_ok()
    })
}

/// Waits until the peer closes or resets the connection.
///
/// # Errors
///
/// Fails if data arrives, or if the connection is still open after `timeout`.
pub fn wait_for_close(socket: &mut TcpStream, timeout: Duration) -> Result<(), String> {
    // A zero timeout would mean "no timeout".
    socket
        .set_read_timeout(Some(timeout.max(Duration::from_millis(1))))
        .map_err(|error| error.to_string())?;
    match uninterrupted(|| socket.read(&mut [0])) {
        Ok(1) => Err("received unexpected data".to_owned()),
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut
            ) =>
        {
            Err(format!("connection still open after {timeout:.1?}"))
        }
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Asserts that the peer resets the connection without sending more data.
pub fn expect_reset(mut socket: TcpStream, timeout: Duration) {
    let end = socket
        .set_read_timeout(Some(timeout))
        .and_then(|()| uninterrupted(|| socket.read(&mut [0])));
    assert_eq!(
        end.map_err(|error| error.kind()),
        Err(io::ErrorKind::ConnectionReset)
    );
}

/// Returns non-repeating test data, so that lost, duplicated or reordered chunks are detected.
pub fn pattern(length: usize) -> Vec<u8> {
    (0..length as u64)
        .map(|index| (index.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 56) as u8)
        .collect()
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use rustix::net::sockopt;

    use super::*;

    /// Returns both ends of a TCP connection.
    fn socket_pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = connect(listener.local_addr().unwrap()).unwrap();
        (client, listener.accept().unwrap().0)
    }

    #[test]
    fn wait_for_close_accepts_only_fin_or_reset() {
        const SHORT: Duration = Duration::from_millis(20);
        let (mut client, mut server) = socket_pair();
        assert!(
            wait_for_close(&mut client, SHORT)
                .unwrap_err()
                .contains("still open")
        );
        server.write_all(b"x").unwrap();
        assert!(
            wait_for_close(&mut client, IO_TIMEOUT)
                .unwrap_err()
                .contains("unexpected data")
        );
        drop(server);
        wait_for_close(&mut client, IO_TIMEOUT).unwrap();
        let (mut client, server) = socket_pair();
        sockopt::set_socket_linger(&server, Some(Duration::ZERO)).unwrap();
        drop(server);
        wait_for_close(&mut client, IO_TIMEOUT).unwrap();
    }
}
