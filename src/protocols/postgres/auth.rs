//! The gateway's side: what a caller wants, and its token.

use std::io;

use bytes::Bytes;
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::{First, StartupError, message, startup::PACKET_MAX};

/// The longest answer to the question for a password, bytes.
const PASSWORD_MAX: usize = 4_096;
const CLEAR_PASSWORD: u32 = 3;

/// Why a caller's login comes to nothing before anybody knows who it is.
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

/// Reads the first packet, and nothing beyond it.
pub async fn read_first(stream: &mut (impl AsyncRead + Unpin)) -> Result<First, FrontError> {
    let length = stream.read_u32().await?;
    let rest = usize::try_from(length).ok().filter(|length| (8..=PACKET_MAX).contains(length));
    let mut packet = vec![0; rest.ok_or(StartupError::Foreign)?];
    let (head, body) = packet.split_at_mut(4);
    head.copy_from_slice(&length.to_be_bytes());
    stream.read_exact(body).await?;
    Ok(First::parse(&packet)?)
}

/// Asks for a password in clear text, which only belongs into TLS. `None` when the caller hangs up instead, as clients do that have
/// to ask a person first.
pub async fn ask_token(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
) -> Result<Option<String>, FrontError> {
    stream.write_all(&message::write(b'R', &[&CLEAR_PASSWORD.to_be_bytes()])).await?;
    stream.flush().await?;
    let Some(body) = hear(stream).await? else { return Ok(None) };
    let password = body.strip_suffix(&[0]).ok_or(FrontError::NoPassword)?;
    Ok(Some(String::from_utf8_lossy(password).into_owned()))
}

/// What the caller answers to a question for a password or a proof. `None` when it hangs up instead.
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
