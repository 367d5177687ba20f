//! The server's side of the `PRELOGIN`, TLS and `LOGIN7` exchange with a client.

use std::{io, sync::Arc};

use rustls::ServerConfig;
use thiserror::Error;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
};
use warren_net::tls::{Handshake, TlsStream};

use super::{
    Login, Prelogin,
    error::encode_rejection,
    login::Proof,
    packet::{self, Message},
    prelogin::Encryption,
};
use crate::rejection::Rejection;

/// Maximum size of a `PRELOGIN` message, in bytes.
const PRELOGIN_MAX: usize = 4_096;
/// Maximum size of one TLS handshake flight, in bytes. Clients send no certificates.
const HANDSHAKE_MAX: usize = 16_384;
/// Maximum size of a `LOGIN7` message, in bytes. Large enough to read and reject a Kerberos login.
const LOGIN_MAX: usize = 64_000;
/// Maximum size of a `LOGIN7` message that is forwarded, in bytes. It must fit into a session preface.
const KEPT_MAX: usize = 12_000;

/// How a client's stream is secured when its `PRELOGIN` message arrives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stand {
    /// It is not encrypted yet.
    Clear,
    /// It already uses TLS (TDS 8.0).
    Inside,
    /// It arrives through an authenticated tunnel and needs no TLS.
    Known,
}

/// Why a client's login failed before authentication.
#[derive(Debug, Error)]
pub enum FrontError {
    #[error("the client is not using the SQL Server protocol (TDS)")]
    Foreign,
    #[error("malformed login request")]
    Malformed,
    #[error("the client attempted to log in without TLS")]
    Clear,
    #[error(
        "Windows authentication is not supported; use SQL Server authentication with a caller token as the password"
    )]
    Ticket,
    #[error(
        "Microsoft Entra authentication is not supported; use SQL Server authentication with a caller token as the password"
    )]
    Federated,
    #[error("changing the password at login is not supported")]
    NewPassword,
    #[error("connection lost during login")]
    Io(#[from] io::Error),
}

/// Reads the client's `PRELOGIN` message and responds. A cleartext client is required to use TLS for the
/// whole connection, whatever it requested.
///
/// # Errors
///
/// Fails on an I/O error, or if the message is not a valid `PRELOGIN`.
pub async fn greet(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    stand: Stand,
) -> Result<Prelogin, FrontError> {
    let message = Message::read(stream, PRELOGIN_MAX).await?;
    if message.kind != packet::PRELOGIN {
        return Err(FrontError::Foreign);
    }
    let caller = Prelogin::parse(&message.body()).ok_or(FrontError::Malformed)?;
    let wanted = caller.encryption();
    let answer = match (stand, wanted) {
        (Stand::Known, _) => Encryption::Never,
        (_, Encryption::On | Encryption::Required) => Encryption::On,
        (Stand::Clear, Encryption::Login | Encryption::Never) => Encryption::Required,
        // The option has no effect in TDS 8.0, but drivers compare it with their own.
        (Stand::Inside, wanted) => wanted,
    };
    stream.write_all(&packet::write(packet::ANSWER, &caller.answer(answer).to_body())).await?;
    stream.flush().await?;
    Ok(caller)
}

/// Accepts a TLS handshake wrapped in `PRELOGIN` packets. Later TLS records are not wrapped.
///
/// A client that sends `LOGIN7` instead is rejected. It has then exposed its token on the network.
pub(super) async fn secure(mut socket: TcpStream, tls: Arc<ServerConfig>) -> Result<TlsStream, FrontError> {
    let mut handshake = Handshake::server(tls)?;
    loop {
        let message = Message::read(&mut socket, HANDSHAKE_MAX).await?;
        match message.kind {
            packet::PRELOGIN => {}
            packet::LOGIN => {
                socket.write_all(&encode_rejection(&Rejection::tls_required(), true)).await?;
                return Err(FrontError::Clear);
            }
            _ => return Err(FrontError::Foreign),
        }
        let done = handshake.hear(&message.body());
        let told = handshake.told();
        if !told.is_empty() {
            socket.write_all(&packet::write(packet::PRELOGIN, &told)).await?;
        }
        if done? {
            return Ok(handshake.over(socket));
        }
    }
}

/// Reads a `LOGIN7` message whose password is the token.
///
/// # Errors
///
/// Fails on an I/O error, or if the message is malformed or uses another authentication method.
pub async fn read_login(stream: &mut (impl AsyncRead + Unpin)) -> Result<Login, FrontError> {
    let message = Message::read(stream, LOGIN_MAX).await?;
    if message.kind != packet::LOGIN {
        return Err(FrontError::Foreign);
    }
    let login = Login::parse(&message.body()).ok_or(FrontError::Malformed)?;
    match login.proof() {
        Proof::Password if login.to_body().len() > KEPT_MAX => Err(FrontError::Malformed),
        Proof::Password => Ok(login),
        Proof::Ticket => Err(FrontError::Ticket),
        Proof::Federated => Err(FrontError::Federated),
        Proof::OldPassword => Err(FrontError::NewPassword),
    }
}
