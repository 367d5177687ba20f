//! The server's side of the `PRELOGIN`, TLS and `LOGIN7` exchange with a client.

use std::{io, sync::Arc};

use rustls::ServerConfig;
use thiserror::Error;
use tokio::{
    io::{AsyncRead, AsyncWriteExt},
    net::TcpStream,
};
use warren_net::tls::{EmbeddedHandshake, TlsStream};

use super::{
    Login7, Prelogin,
    error::encode_rejection,
    login::ClientAuthMethod,
    packet::{self, TdsMessage},
    prelogin::Encryption,
};
use crate::{
    rejection::Rejection,
    stream::{ByteStream, write_and_flush},
};

/// Maximum size of a `PRELOGIN` message, in bytes.
const MAX_PRELOGIN_LEN: usize = 4_096;
/// Maximum size of one TLS handshake flight, in bytes. Clients send no certificates.
const MAX_HANDSHAKE_LEN: usize = 16_384;
/// Maximum size of a `LOGIN7` message, in bytes. Large enough to read and reject a Kerberos login.
const MAX_LOGIN_LEN: usize = 64_000;
/// Maximum size of a `LOGIN7` message that is forwarded, in bytes. It must fit into a session
/// preface.
const MAX_FORWARDED_LOGIN_LEN: usize = 12_000;

/// How a client's stream is secured when its `PRELOGIN` message arrives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientTransport {
    /// It is not encrypted yet.
    Cleartext,
    /// It already uses TLS (TDS 8.0).
    Tls,
    /// It arrives through an authenticated tunnel and needs no TLS.
    Tunneled,
}

/// Why a client's login failed before authentication.
#[derive(Debug, Error)]
pub enum ClientLoginError {
    #[error("the client is not using the SQL Server protocol (TDS)")]
    NotTds,
    #[error("malformed login request")]
    Malformed,
    #[error("the client attempted to log in without TLS")]
    TlsRequired,
    #[error(
        "Windows authentication is not supported; use SQL Server authentication with a caller token as the password"
    )]
    IntegratedAuth,
    #[error(
        "Microsoft Entra authentication is not supported; use SQL Server authentication with a caller token as the password"
    )]
    FederatedAuth,
    #[error("changing the password at login is not supported")]
    PasswordChange,
    #[error("connection lost during login")]
    Io(#[from] io::Error),
}

/// Reads the client's `PRELOGIN` message and responds. A cleartext client is required to use TLS
/// for the whole connection, whatever it requested.
///
/// # Errors
///
/// Fails on an I/O error, or if the message is not a valid `PRELOGIN`.
pub async fn accept_prelogin(
    stream: &mut impl ByteStream,
    transport: ClientTransport,
) -> Result<Prelogin, ClientLoginError> {
    let message = TdsMessage::read(stream, MAX_PRELOGIN_LEN).await?;
    if message.packet_type != packet::PRELOGIN {
        return Err(ClientLoginError::NotTds);
    }
    let client = Prelogin::parse(&message.body()).ok_or(ClientLoginError::Malformed)?;

    let requested = client.encryption();
    let encryption = match (transport, requested) {
        (ClientTransport::Tunneled, _) => Encryption::NotSupported,
        (_, Encryption::On | Encryption::Required) => Encryption::On,
        (ClientTransport::Cleartext, Encryption::Off | Encryption::NotSupported) => {
            Encryption::Required
        }
        // The option has no effect in TDS 8.0, but drivers compare it with their own.
        (ClientTransport::Tls, requested) => requested,
    };

    let response = packet::encode(
        packet::TABULAR_RESULT,
        &client.to_response(encryption).to_body(),
    );
    write_and_flush(stream, &response).await?;
    Ok(client)
}

/// Accepts a TLS handshake wrapped in `PRELOGIN` packets. Later TLS records are not wrapped.
///
/// A client that sends `LOGIN7` instead is rejected. It has then exposed its token on the network.
pub(super) async fn accept_wrapped_tls(
    mut socket: TcpStream,
    tls: Arc<ServerConfig>,
) -> Result<TlsStream, ClientLoginError> {
    let mut handshake = EmbeddedHandshake::server(tls)?;
    loop {
        let message = TdsMessage::read(&mut socket, MAX_HANDSHAKE_LEN).await?;
        match message.packet_type {
            packet::PRELOGIN => {}
            packet::LOGIN7 => {
                socket
                    .write_all(&encode_rejection(&Rejection::tls_required(), true))
                    .await?;
                return Err(ClientLoginError::TlsRequired);
            }
            _ => return Err(ClientLoginError::NotTds),
        }

        let done = handshake.process_input(&message.body());
        let outgoing = handshake.take_output();
        if !outgoing.is_empty() {
            socket
                .write_all(&packet::encode(packet::PRELOGIN, &outgoing))
                .await?;
        }

        if done? {
            return Ok(Box::pin(handshake.into_stream(socket)).await?);
        }
    }
}

/// Reads a `LOGIN7` message whose password is the token.
///
/// # Errors
///
/// Fails on an I/O error, or if the message is malformed or uses another authentication method.
pub async fn read_login(stream: &mut (impl AsyncRead + Unpin)) -> Result<Login7, ClientLoginError> {
    let message = TdsMessage::read(stream, MAX_LOGIN_LEN).await?;
    if message.packet_type != packet::LOGIN7 {
        return Err(ClientLoginError::NotTds);
    }
    let login = Login7::parse(&message.body()).ok_or(ClientLoginError::Malformed)?;
    match login.auth_method() {
        ClientAuthMethod::Password if login.to_body().len() > MAX_FORWARDED_LOGIN_LEN => {
            Err(ClientLoginError::Malformed)
        }
        ClientAuthMethod::Password => Ok(login),
        ClientAuthMethod::Integrated => Err(ClientLoginError::IntegratedAuth),
        ClientAuthMethod::Federated => Err(ClientLoginError::FederatedAuth),
        ClientAuthMethod::PasswordChange => Err(ClientLoginError::PasswordChange),
    }
}
