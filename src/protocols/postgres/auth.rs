//! Reads a client's first packet and its cleartext password (PostgreSQL manual, "Start-up").

use std::io;

use bytes::Bytes;
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::{First, StartupError, message, startup::PACKET_MAX};

/// Maximum size of a password or SASL message, in bytes.
const PASSWORD_MAX: usize = 4_096;
const CLEAR_PASSWORD: u32 = 3;

/// Why a client's login failed before authentication.
#[derive(Debug, Error)]
pub enum FrontError {
    #[error(transparent)]
    Startup(#[from] StartupError),
    #[error("expected a password message from the client")]
    NoPassword,
    #[error("expected a SCRAM-SHA-256 response from the client")]
    NoProof,
    #[error(
        "SCRAM channel binding check failed; a proxy may be intercepting TLS between the client and the gateway"
    )]
    OtherEnd,
    #[error("connection lost during login")]
    Io(#[from] io::Error),
}

/// Reads exactly one startup-phase packet.
///
/// # Errors
///
/// Fails on an I/O error, or if the packet is malformed or too large.
pub async fn read_first(stream: &mut (impl AsyncRead + Unpin)) -> Result<First, FrontError> {
    let length = stream.read_u32().await?;
    let rest = usize::try_from(length).ok().filter(|length| (8..=PACKET_MAX).contains(length));
    let mut packet = vec![0; rest.ok_or(StartupError::Foreign)?];
    let (head, body) = packet.split_at_mut(4);
    head.copy_from_slice(&length.to_be_bytes());
    stream.read_exact(body).await?;
    Ok(First::parse(&packet)?)
}

/// Requests the password in cleartext, so the stream must use TLS. Returns `None` if the client disconnects
/// instead, as `psql` does to prompt the user.
///
/// # Errors
///
/// Fails on an I/O error, or if the client sends another type of message.
pub async fn ask_token(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
) -> Result<Option<String>, FrontError> {
    stream.write_all(&message::write(b'R', &[&CLEAR_PASSWORD.to_be_bytes()])).await?;
    stream.flush().await?;
    let Some(body) = hear(stream).await? else { return Ok(None) };
    let password = body.strip_suffix(&[0]).ok_or(FrontError::NoPassword)?;
    Ok(Some(String::from_utf8_lossy(password).into_owned()))
}

/// Reads the body of a password or SASL message. Returns `None` if the client disconnects instead.
pub(super) async fn hear(stream: &mut (impl AsyncRead + Unpin)) -> Result<Option<Bytes>, FrontError> {
    match message::read(stream, PASSWORD_MAX).await {
        Ok((b'p', body)) => Ok(Some(body)),
        // Terminate.
        Ok((b'X', _)) => Ok(None),
        Ok(_) => Err(FrontError::NoPassword),
        Err(error) if is_end(&error) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn is_end(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset)
}
