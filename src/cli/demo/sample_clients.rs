//! Plain TCP clients for the sample services.
//!
//! The clients have no timeout, so a slow response does not count as a failure. The gateway resets
//! any connection that it cannot serve.

use std::{io, net::SocketAddr};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::sample_services::PAGE;

const MESSAGE_BYTES: usize = 256;

/// An open connection to the echo service.
#[derive(Debug)]
pub(super) struct EchoSession {
    stream: TcpStream,
    /// Makes each message unique, so that duplicated data is detected.
    messages_sent: u64,
}

/// A failed session, as seen by the client.
#[derive(Debug)]
pub(super) struct SessionFailure {
    /// The client's local address, which identifies the session in the gateway's records. `None` if
    /// the client never connected.
    pub(super) caller: Option<SocketAddr>,
    pub(super) error: io::Error,
}

impl EchoSession {
    /// Connects and echoes one message, which proves that the session reached the target.
    pub(super) async fn open(address: &str) -> Result<Self, SessionFailure> {
        let stream = connect(address).await.map_err(|error| SessionFailure {
            caller: None,
            error,
        })?;
        let mut session = Self {
            stream,
            messages_sent: 0,
        };
        session.echo_once().await?;
        Ok(session)
    }

    /// Sends one message and checks that it comes back unchanged.
    pub(super) async fn echo_once(&mut self) -> Result<(), SessionFailure> {
        self.messages_sent += 1;
        let caller = self.stream.local_addr().ok();
        round_trip(&mut self.stream, self.messages_sent)
            .await
            .map_err(|error| SessionFailure { caller, error })
    }
}

/// Fetches the sample web page over a new connection.
pub(super) async fn fetch_page(address: &str) -> Result<(), SessionFailure> {
    let mut stream = connect(address).await.map_err(|error| SessionFailure {
        caller: None,
        error,
    })?;
    let caller = stream.local_addr().ok();
    http_get(&mut stream, address)
        .await
        .map_err(|error| SessionFailure { caller, error })
}

async fn connect(address: &str) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

async fn round_trip(stream: &mut TcpStream, number: u64) -> io::Result<()> {
    let message: Vec<u8> = number
        .to_le_bytes()
        .into_iter()
        .cycle()
        .take(MESSAGE_BYTES)
        .collect();
    stream.write_all(&message).await?;

    let mut response = vec![0; MESSAGE_BYTES];
    stream.read_exact(&mut response).await?;
    if response == message {
        Ok(())
    } else {
        Err(io::Error::other(
            "the echo response did not match the request",
        ))
    }
}

async fn http_get(stream: &mut TcpStream, address: &str) -> io::Result<()> {
    let request = format!("GET / HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;

    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    if response.starts_with("HTTP/1.1 200") && response.ends_with(PAGE) {
        return Ok(());
    }

    let kind = if response.is_empty() {
        io::ErrorKind::UnexpectedEof
    } else {
        io::ErrorKind::InvalidData
    };
    Err(io::Error::new(
        kind,
        "the HTTP response was missing or incomplete",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sample_services::SampleServices;

    #[tokio::test]
    async fn sample_services_respond() {
        let targets = SampleServices::start().await.unwrap();
        let mut session = EchoSession::open(&targets.echo.to_string()).await.unwrap();
        session.echo_once().await.unwrap();
        fetch_page(&targets.web.to_string()).await.unwrap();
        // The web server does not echo.
        assert!(EchoSession::open(&targets.web.to_string()).await.is_err());
    }
}
