//! Reads a client's first packet and its cleartext password (PostgreSQL manual, "Start-up").

use std::io;

use bytes::Bytes;
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncReadExt};
use warren_net::listen::is_disconnect;

use super::{
    FirstPacket, StartupError,
    message::{self, AUTH_CLEARTEXT_PASSWORD},
    startup::MAX_PACKET_LEN,
};
use crate::stream::{ByteStream, write_and_flush};

/// Maximum size of a password or SASL message, in bytes.
const MAX_PASSWORD_LEN: usize = 4_096;

/// Why a client's login failed before authentication.
#[derive(Debug, Error)]
pub enum ClientLoginError {
    #[error(transparent)]
    Startup(#[from] StartupError),
    #[error("expected a password message from the client")]
    ExpectedPassword,
    #[error("expected a SCRAM-SHA-256 response from the client")]
    ExpectedScram,
    #[error(
        "SCRAM channel binding check failed; a proxy may be intercepting TLS between the client and the gateway"
    )]
    ChannelBindingMismatch,
    #[error("connection lost during login")]
    Io(#[from] io::Error),
}

/// Reads exactly one startup-phase packet.
///
/// # Errors
///
/// Fails on an I/O error, or if the packet is malformed or too large.
pub async fn read_first_packet(
    stream: &mut (impl AsyncRead + Unpin),
) -> Result<FirstPacket, ClientLoginError> {
    let length = stream.read_u32().await?;
    let valid_length = usize::try_from(length)
        .ok()
        .filter(|length| (8..=MAX_PACKET_LEN).contains(length));
    let mut packet = vec![0; valid_length.ok_or(StartupError::NotPostgres)?];
    let (head, body) = packet.split_at_mut(4);
    head.copy_from_slice(&length.to_be_bytes());
    stream.read_exact(body).await?;
    Ok(FirstPacket::parse(&packet)?)
}

/// Requests the password in cleartext, so the stream must use TLS. Returns `None` if the client
/// disconnects instead, as `psql` does to prompt the user.
///
/// # Errors
///
/// Fails on an I/O error, or if the client sends another type of message.
pub async fn request_password(
    stream: &mut impl ByteStream,
) -> Result<Option<String>, ClientLoginError> {
    send_auth_message(stream, AUTH_CLEARTEXT_PASSWORD, "").await?;
    let Some(body) = read_password_message(stream).await? else {
        return Ok(None);
    };
    let password = body
        .strip_suffix(&[0])
        .ok_or(ClientLoginError::ExpectedPassword)?;
    Ok(Some(String::from_utf8_lossy(password).into_owned()))
}

/// Sends an authentication request.
pub(super) async fn send_auth_message(
    stream: &mut impl ByteStream,
    auth_code: u32,
    text: &str,
) -> io::Result<()> {
    let request = message::encode(b'R', &[&auth_code.to_be_bytes(), text.as_bytes()]);
    write_and_flush(stream, &request).await
}

/// Reads the body of a password or SASL message. Returns `None` if the client disconnects instead.
pub(super) async fn read_password_message(
    stream: &mut (impl AsyncRead + Unpin),
) -> Result<Option<Bytes>, ClientLoginError> {
    match message::read(stream, MAX_PASSWORD_LEN).await {
        Ok((b'p', body)) => Ok(Some(body)),
        // Terminate.
        Ok((b'X', _)) => Ok(None),
        Ok(_) => Err(ClientLoginError::ExpectedPassword),
        Err(error) if is_disconnect(&error) => Ok(None),
        Err(error) => Err(error.into()),
    }
}
