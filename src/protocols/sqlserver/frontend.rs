//! The gateway's side of a SQL Server login.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::{net::TcpStream, time::timeout};
use warren_net::tls::TlsStream;

use super::{
    ALPN, Login7, LoginRequest, Prelogin, RecordPerPacket,
    client_exchange::{
        ClientLoginError, ClientTransport, accept_prelogin, accept_wrapped_tls, read_login,
    },
    error::encode_rejection,
    packet,
};
use crate::{
    frontend::{
        AgentSession, AuthorizedCaller, ClientConnection, ClientCredential, Established, Frontend,
        FrontendContext, HandshakeError, HandshakeFailure, LOGIN_TIMEOUT, ResourceHint,
        TLS_HANDSHAKE, send_rejection,
    },
    rejection::{Rejection, RejectionKind},
    stream::{ByteStream, DynStream, ProxyStream},
};

/// How long a client has to send its first byte.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct SqlServerFrontend;

#[async_trait]
impl Frontend for SqlServerFrontend {
    fn recognizes_first_byte(&self, first_byte: u8) -> bool {
        first_byte == packet::PRELOGIN
    }

    fn alpn(&self) -> &'static [&'static str] {
        &[ALPN]
    }

    async fn handshake(
        &self,
        client: ClientConnection,
        gateway: &dyn FrontendContext,
    ) -> Result<Option<Established>, HandshakeError> {
        let (mut stream, prelogin) = negotiate_tls(client, gateway).await?;
        let Some(mut login) = read_password_login(&mut stream, gateway).await? else {
            return Ok(None);
        };
        let session = match authenticate(&mut login, gateway).await {
            Ok(caller) => start_session(&mut stream, &*caller, prelogin, login).await,
            Err(rejection) => {
                send_rejection(&mut stream, &encode_rejection(&rejection, login.is_tds72())).await;
                None
            }
        };
        Ok(session.map(|session| Established {
            session,
            client: ProxyStream::new(RecordPerPacket::new(stream)),
        }))
    }

    async fn handshake_tunneled(
        &self,
        mut client: &mut DynStream,
        caller: &dyn AuthorizedCaller,
        gateway: &dyn FrontendContext,
    ) -> Result<Option<Box<dyn AgentSession>>, HandshakeError> {
        let request = async {
            let prelogin = accept_prelogin(&mut client, ClientTransport::Tunneled).await?;
            Ok::<_, ClientLoginError>((prelogin, read_password_login(&mut client, gateway).await?))
        };
        let Ok(request) = timeout(LOGIN_TIMEOUT, request).await else {
            gateway.count_failure(HandshakeFailure::Timeout);
            return Ok(None);
        };
        let (prelogin, Some(login)) = request? else {
            return Ok(None);
        };
        Ok(start_session(&mut client, caller, prelogin, login).await)
    }

    async fn prepare_rejection(
        &self,
        mut client: &mut DynStream,
        rejection: &Rejection,
    ) -> Option<Bytes> {
        accept_prelogin(&mut client, ClientTransport::Tunneled)
            .await
            .ok()?;
        let is_tds72 = match read_login(&mut client).await {
            Ok(login) => login.is_tds72(),
            Err(ClientLoginError::Io(_) | ClientLoginError::NotTds) => return None,
            Err(_) => true,
        };
        Some(encode_rejection(rejection, is_tds72))
    }
}

/// Exchanges `PRELOGIN` messages and accepts TLS. TDS 8.0 starts with TLS, and earlier versions
/// with `PRELOGIN`.
async fn negotiate_tls(
    client: ClientConnection,
    gateway: &dyn FrontendContext,
) -> Result<(TlsStream, Prelogin), ClientLoginError> {
    let mut stream = match client {
        ClientConnection::Tls(stream) => *stream,
        ClientConnection::Tcp(mut socket) => {
            if peek_first_byte(&socket).await? != TLS_HANDSHAKE {
                let prelogin = accept_prelogin(&mut socket, ClientTransport::Cleartext).await?;
                return Ok((
                    accept_wrapped_tls(socket, gateway.tls12_config()).await?,
                    prelogin,
                ));
            }
            gateway.accept_tls(socket).await?
        }
    };
    let prelogin = accept_prelogin(&mut stream, ClientTransport::Tls).await?;
    Ok((stream, prelogin))
}

async fn peek_first_byte(socket: &TcpStream) -> Result<u8, ClientLoginError> {
    let mut first_byte = [0];
    let peeked = timeout(FIRST_BYTE_TIMEOUT, socket.peek(&mut first_byte)).await;
    match peeked.map_err(|_| ClientLoginError::NotTds)?? {
        0 => Err(ClientLoginError::Io(
            std::io::ErrorKind::UnexpectedEof.into(),
        )),
        _ => Ok(first_byte[0]),
    }
}

/// Reads the `LOGIN7` message. Rejects the client and returns `None` if it is not a valid login
/// with a password.
async fn read_password_login(
    client: &mut impl ByteStream,
    gateway: &dyn FrontendContext,
) -> Result<Option<Login7>, ClientLoginError> {
    match read_login(client).await {
        Ok(login) => Ok(Some(login)),
        Err(error @ (ClientLoginError::Io(_) | ClientLoginError::NotTds)) => Err(error),
        Err(error) => {
            gateway.count_failure(HandshakeFailure::Protocol);
            let rejection = Rejection::new(RejectionKind::Forbidden, error.to_string());
            send_rejection(client, &encode_rejection(&rejection, true)).await;
            Ok(None)
        }
    }
}

/// Takes the token out of `login` and verifies it.
async fn authenticate(
    login: &mut Login7,
    gateway: &dyn FrontendContext,
) -> Result<Box<dyn AuthorizedCaller>, Rejection> {
    let token = login.take_password();
    let host = parse_host(&login.server());
    let database = login.database();
    let user = login.user();
    let hint = ResourceHint {
        user: &user,
        host: &host,
        database: &database,
    };

    if token.is_empty() {
        // Some clients send an empty password instead of one that is too long for them.
        let message = "empty password; use a caller token as the password".to_owned();
        let result = gateway.authenticate(ClientCredential::Missing, hint).await;
        return result.map_err(|rejection| Rejection {
            message,
            ..rejection
        });
    }

    let caller = gateway
        .authenticate(ClientCredential::Token(&token), hint)
        .await?;
    if caller.is_routed_by_database() {
        login.clear_database();
    }
    Ok(caller)
}

/// Opens a session, or else sends the client a rejection. The server's response is the session's
/// first data.
async fn start_session(
    client: &mut impl ByteStream,
    caller: &dyn AuthorizedCaller,
    prelogin: Prelogin,
    login: Login7,
) -> Option<Box<dyn AgentSession>> {
    let is_tds72 = login.is_tds72();
    match caller
        .open_session(LoginRequest::new(prelogin, login).to_preface())
        .await
    {
        Ok(session) => Some(session),
        Err(rejection) => {
            send_rejection(client, &encode_rejection(&rejection, is_tds72)).await;
            None
        }
    }
}

/// Extracts the host from a server name of the form `[tcp:]HOST[\INSTANCE][,PORT]`.
fn parse_host(server: &str) -> String {
    let host = server.split([',', '\\']).next().unwrap_or_default();
    host.strip_prefix("tcp:")
        .unwrap_or(host)
        .trim()
        .to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_is_extracted_from_every_form_of_server_name() {
        for name in [
            "DB--site.example.com",
            "tcp:db--site.example.com,443",
            "db--site.example.com\\SQLEXPRESS",
        ] {
            assert_eq!(parse_host(name), "db--site.example.com");
        }
    }
}
