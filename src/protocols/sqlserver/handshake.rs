//! The gateway's side: what a caller says of itself, TLS, and its token.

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

/// The longest message of a caller before its login, bytes.
const PRELOGIN_MAX: usize = 4_096;
/// The longest part of a TLS handshake, bytes: no client has a certificate.
const HANDSHAKE_MAX: usize = 16_384;
/// The longest login, bytes. Those of Windows accounts are long, and get an answer, too.
const LOGIN_MAX: usize = 64_000;
/// The longest login that is passed on, bytes. It has to fit into a session's preface.
const KEPT_MAX: usize = 12_000;

/// How a caller's stream is encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stand {
    /// Not yet.
    Clear,
    /// The protocol is inside of TLS.
    Inside,
    /// Not at all, and it need not be: the caller is known, and its stream comes to the gateway by a tunnel.
    Known,
}

/// Why a caller's login comes to nothing before anybody knows who it is.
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

/// Reads what a caller says first, and answers. Where the stream is still clear, the caller is asked for TLS, whether it wants TLS for
/// nothing but its login or not at all.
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
        // The word has no meaning any more, but drivers compare it with theirs.
        (Stand::Inside, wanted) => wanted,
    };
    stream.write_all(&packet::write(packet::ANSWER, &caller.answer(answer).to_body())).await?;
    stream.flush().await?;
    Ok(caller)
}

/// Shakes hands inside of packets. The stream goes on without packets around its TLS.
///
/// The caller gets told why if it logs in without TLS instead. Its token was on the network in clear text then.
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

/// Reads the login, with the token as its password.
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
