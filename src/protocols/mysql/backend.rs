//! The agent's side of a MySQL login (MySQL protocol documentation, "Connection Phase").

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};
use warren_core::secret_policy::AuthMethod;
use warren_net::tls::{self, TlsPeer};
use warren_tunnel::SessionStream;

use super::{
    CACHING_SHA2_PLUGIN, CLEAR_PASSWORD_PLUGIN, CONNECT_PREFACE, ED25519_PLUGIN, Greeting,
    HandshakeResponse, MAX_PAYLOAD_LEN, NATIVE_PASSWORD_PLUGIN, auth, capability,
    change_user_filter::ChangeUserFilter,
    packet::{self, ERR_MARKER, OK_MARKER},
    writable::check_writable,
};
use crate::{
    backend::{Backend, BackendContext, LoginOutcome, PendingLogin, TlsSettings},
    reader::ByteReader,
    site_account::{Account, ErrorCause, LoginError, ServerError},
    stream::{FramedTls, ProxyStream, TargetStream, write_and_flush},
};

/// How long the frontend has to send the handshake response. Servers wait 10 seconds by default.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(9);
/// Timeout for TLS and authentication with the server.
const AUTHENTICATION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for the server to close the connection after `COM_QUIT`.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(250);

// The first byte of an `AuthSwitchRequest` and of `AuthMoreData`.
const AUTH_SWITCH_MARKER: u8 = 0xfe;
const AUTH_MORE_DATA_MARKER: u8 = 0x01;
// The `AuthMoreData` of `caching_sha2_password`. Full authentication needs the password itself.
const FAST_AUTH_SUCCEEDED: u8 = 3;
const FULL_AUTH_REQUIRED: u8 = 4;

// Nonce lengths, in bytes.
const SCRAMBLE_NONCE_LEN: usize = 20;
const ED25519_NONCE_LEN: usize = 32;
/// The length of an error's SQLSTATE, including the `#` before it.
const SQL_STATE_LEN: usize = 6;

const ACCESS_DENIED_CODES: [u16; 2] = [1045, 1698];
/// The host is blocked or not allowed, the password has expired, or the account is locked or
/// blocked.
const ACCOUNT_ERROR_CODES: [u16; 8] = [1129, 1130, 1820, 1862, 3118, 3955, 4150, 4151];

#[derive(Debug)]
pub(crate) struct MysqlBackend;

/// A connection whose server has sent its greeting and waits for the handshake response.
#[derive(Debug)]
struct GreetedConnection {
    socket: TcpStream,
    greeting: Greeting,
    /// The greeting as the gateway gets it, both in a session and from the agent's cache. A client
    /// answers the cached one, so the two must offer the same capabilities.
    gateway_greeting: Bytes,
}

#[async_trait]
impl Backend for MysqlBackend {
    fn safest_auth_method(&self) -> AuthMethod {
        AuthMethod::ChallengeResponse
    }

    /// See `max_connect_errors` in the MySQL manual.
    fn servers_block_hosts(&self) -> bool {
        true
    }

    fn recognizes_preface(&self, preface: &[u8]) -> bool {
        preface == CONNECT_PREFACE
    }

    async fn log_in(
        &self,
        socket: TcpStream,
        _preface: &[u8],
        agent: &mut dyn BackendContext,
    ) -> Result<LoginOutcome, LoginError> {
        let connection = GreetedConnection::new(socket, agent).await?;
        Ok(LoginOutcome::Pending(Box::new(connection)))
    }

    async fn probe(
        &self,
        socket: TcpStream,
        agent: &mut dyn BackendContext,
    ) -> Result<(), LoginError> {
        let connection = GreetedConnection::new(socket, agent).await?;
        let mut stream = connection.authenticate_without_caller(agent).await?;
        let result = if agent.requires_writable() {
            check_writable(&mut stream).await
        } else {
            Ok(())
        };
        quit(stream).await;
        result
    }
}

#[async_trait]
impl PendingLogin for GreetedConnection {
    /// Sends the greeting to the frontend, which needs its connection ID to cancel queries. The
    /// frontend responds with two packets: the caller's name and the client's handshake response.
    ///
    /// Another password needs another connection, whose greeting is then sent too.
    async fn finish(
        self: Box<Self>,
        session: &mut SessionStream,
        agent: &mut dyn BackendContext,
    ) -> Result<LoginOutcome, LoginError> {
        let mut connection = *self;
        let request = async {
            session.write_all(&connection.gateway_greeting).await.ok()?;
            let (_, caller) = packet::read(session, MAX_PAYLOAD_LEN).await.ok()?;
            let (_, response) = packet::read(session, MAX_PAYLOAD_LEN).await.ok()?;
            Some((
                String::from_utf8_lossy(&caller).into_owned(),
                HandshakeResponse::parse(&response)?,
            ))
        };
        let Ok(Some((caller, response))) = timeout(RESPONSE_TIMEOUT, request).await else {
            // Servers block a host after too many aborted handshakes (`max_connect_errors`).
            return connection
                .log_in_and_quit(agent)
                .await
                .map(|()| LoginOutcome::Done);
        };

        loop {
            let flags = response.flags & connection.greeting.flags;
            match connection
                .authenticate(response.clone(), &caller, agent)
                .await
            {
                Ok((stream, ok_packet)) => {
                    let stream = match stream {
                        TargetStream::Plain(_) => {
                            ProxyStream::new(ChangeUserFilter::new(stream, flags))
                        }
                        TargetStream::Tls(stream) => {
                            ProxyStream::new(ChangeUserFilter::new(FramedTls::new(*stream), flags))
                        }
                    };
                    return Ok(LoginOutcome::LoggedIn {
                        stream,
                        response: packet::encode(0, &ok_packet),
                    });
                }
                Err(LoginError::Server(error)) if error.cause == ErrorCause::Password => {
                    let socket = agent.reconnect_after_rejection(error).await?;
                    let greeted = timeout(AUTHENTICATION_TIMEOUT, Self::new(socket, agent)).await;
                    connection =
                        greeted.map_err(|_| LoginError::Timeout(AUTHENTICATION_TIMEOUT))??;
                    // If this fails, so does the copy that follows.
                    let _ = session.write_all(&connection.gateway_greeting).await;
                }
                Err(error) => return Err(error),
            }
        }
    }
}

impl GreetedConnection {
    async fn new(mut socket: TcpStream, agent: &dyn BackendContext) -> Result<Self, LoginError> {
        let greeting = read_greeting(&mut socket)
            .await
            .map_err(|error| match error {
                // If the server blocks this agent's host, the gateway should try another agent.
                LoginError::Server(error) if error.cause != ErrorCause::Other => {
                    LoginError::Other(error.to_string())
                }
                error => error,
            })?;

        let target = agent.resource().target.to_string();
        let gateway_greeting = packet::encode(0, &greeting.for_gateway(&target).to_payload());
        agent.record_greeting(gateway_greeting.clone());
        Ok(Self {
            socket,
            greeting,
            gateway_greeting,
        })
    }

    async fn authenticate(
        self,
        response: HandshakeResponse,
        caller: &str,
        agent: &mut dyn BackendContext,
    ) -> Result<(TargetStream, Bytes), LoginError> {
        let site_account = agent.account().await?;
        let settings = agent.tls().await?;
        let account = Account {
            caller,
            ..site_account.as_account()
        };

        let host = agent.resource().target.host();
        let login = log_in(
            self.socket,
            &self.greeting,
            response,
            account,
            host,
            &settings,
        );
        timeout(AUTHENTICATION_TIMEOUT, login)
            .await
            .unwrap_or(Err(LoginError::Timeout(AUTHENTICATION_TIMEOUT)))
    }

    async fn authenticate_without_caller(
        self,
        agent: &mut dyn BackendContext,
    ) -> Result<TargetStream, LoginError> {
        let (stream, _) = self
            .authenticate(HandshakeResponse::for_probe(), "", agent)
            .await?;
        Ok(stream)
    }

    async fn log_in_and_quit(self, agent: &mut dyn BackendContext) -> Result<(), LoginError> {
        let stream = self.authenticate_without_caller(agent).await?;
        quit(stream).await;
        Ok(())
    }
}

async fn quit(mut stream: TargetStream) {
    const COM_QUIT: u8 = 1;
    let _ = send_packet(&mut stream, 0, &[COM_QUIT]).await;
    let _ = stream.shutdown().await;
    // The server's connection slot is free only after it has closed the connection.
    let _ = timeout(CLOSE_TIMEOUT, stream.read(&mut [0])).await;
}

/// Reads the server's greeting.
///
/// # Errors
///
/// Fails if the server sends an error or an unsupported greeting, or on an I/O error.
pub async fn read_greeting(socket: &mut TcpStream) -> Result<Greeting, LoginError> {
    let (_, payload) = packet::read(socket, MAX_PAYLOAD_LEN)
        .await
        .map_err(|error| match error.kind() {
            // The text banner of another protocol reads as a huge length.
            std::io::ErrorKind::InvalidData => LoginError::Protocol,
            _ => error.into(),
        })?;
    if payload.first() == Some(&ERR_MARKER) {
        return Err(LoginError::Server(parse_error(&payload)));
    }
    Greeting::parse(&payload).ok_or(LoginError::Protocol)
}

/// Negotiates TLS and sends the client's handshake response with the site's account. Returns the
/// stream and the payload of the server's `OK_Packet`.
///
/// # Errors
///
/// Fails if TLS fails, or the server rejects the login, violates the protocol, or chooses a method
/// that is unsupported or refused by the secret's policy.
pub async fn log_in(
    mut socket: TcpStream,
    greeting: &Greeting,
    mut response: HandshakeResponse,
    account: Account<'_>,
    host: &str,
    settings: &TlsSettings,
) -> Result<(TargetStream, Bytes), LoginError> {
    response.apply_account(account.user, account.database, account.caller);
    response.flags &= !(capability::SSL | capability::ANY_COMPRESSION);

    let mut sequence_id = 1;
    let mut stream = match &settings.verification {
        Some(verification) if greeting.flags & capability::SSL != 0 => {
            response.flags |= capability::SSL;
            socket
                .write_all(&packet::encode(sequence_id, &response.to_ssl_request()))
                .await?;
            sequence_id += 1;
            let connected = tls::connect(socket, host, verification, None).await;
            TargetStream::Tls(Box::new(
                connected.map_err(|error| settings.explain_failure(error))?,
            ))
        }
        _ if settings.required => return Err(LoginError::TlsUnsupported),
        _ => TargetStream::Plain(socket),
    };

    // A server that needs another plugin sends an `AuthSwitchRequest`.
    let plugin = if greeting.plugin == CACHING_SHA2_PLUGIN {
        CACHING_SHA2_PLUGIN
    } else {
        NATIVE_PASSWORD_PLUGIN
    };
    response.plugin = plugin.to_owned();
    let peer = stream.tls_peer();
    let password = account
        .password
        .release(AuthMethod::ChallengeResponse, peer.as_ref())?;

    response.auth_response = compute_auth_response(plugin, password, &greeting.nonce)?;
    send_packet(&mut stream, sequence_id, &response.to_payload()).await?;

    let ok_payload = finish_authentication(&mut stream, &account, password, peer.as_ref()).await?;
    Ok((stream, ok_payload))
}

/// Answers the server's authentication requests, and returns the payload of its `OK_Packet`.
/// `password` has been released for challenge-response methods only.
async fn finish_authentication(
    stream: &mut TargetStream,
    account: &Account<'_>,
    password: &[u8],
    peer: Option<&TlsPeer>,
) -> Result<Bytes, LoginError> {
    let mut sent_cleartext = false;
    loop {
        let (received_id, payload) = packet::read(stream, MAX_PAYLOAD_LEN).await?;
        let sequence_id = received_id.wrapping_add(1);

        match payload.split_first() {
            Some((&OK_MARKER, _)) => return Ok(payload),
            Some((&ERR_MARKER, _)) => {
                let error = parse_error(&payload);
                let may_quote = sent_cleartext && error.cause == ErrorCause::Password;
                return Err(LoginError::Server(if may_quote {
                    error.redact_message()
                } else {
                    error
                }));
            }
            _ if sent_cleartext => return Err(LoginError::Protocol),
            Some((&AUTH_SWITCH_MARKER, switch_request)) => {
                let mut reader = ByteReader(switch_request);
                let plugin = String::from_utf8_lossy(reader.read_cstr()).into_owned();
                sent_cleartext = plugin == CLEAR_PASSWORD_PLUGIN;
                let auth_response = if sent_cleartext {
                    release_cleartext_password(account, peer)?
                } else {
                    compute_auth_response(&plugin, password, reader.0)?
                };
                send_packet(stream, sequence_id, &auth_response).await?;
            }
            Some((&AUTH_MORE_DATA_MARKER, [FAST_AUTH_SUCCEEDED])) => {}
            Some((&AUTH_MORE_DATA_MARKER, [FULL_AUTH_REQUIRED])) => {
                let auth_response = release_cleartext_password(account, peer)?;
                sent_cleartext = true;
                send_packet(stream, sequence_id, &auth_response).await?;
            }
            _ => return Err(LoginError::Protocol),
        }
    }
}

/// Returns the password with a terminating NUL, if its policy allows sending it to `peer` as it is.
fn release_cleartext_password(
    account: &Account<'_>,
    peer: Option<&TlsPeer>,
) -> Result<Vec<u8>, LoginError> {
    let password = account.password.release(AuthMethod::Cleartext, peer)?;
    Ok([password, &[0]].concat())
}

async fn send_packet(
    stream: &mut TargetStream,
    sequence_id: u8,
    payload: &[u8],
) -> std::io::Result<()> {
    write_and_flush(stream, &packet::encode(sequence_id, payload)).await
}

pub(super) fn compute_auth_response(
    plugin: &str,
    password: &[u8],
    nonce: &[u8],
) -> Result<Vec<u8>, LoginError> {
    match plugin {
        NATIVE_PASSWORD_PLUGIN => Ok(auth::scramble_native(
            password,
            nonce_prefix(nonce, SCRAMBLE_NONCE_LEN)?,
        )),
        CACHING_SHA2_PLUGIN => Ok(auth::scramble_sha2(
            password,
            nonce_prefix(nonce, SCRAMBLE_NONCE_LEN)?,
        )),
        ED25519_PLUGIN => Ok(auth::sign_ed25519(
            password,
            nonce_prefix(nonce, ED25519_NONCE_LEN)?,
        )),
        other => Err(LoginError::UnsupportedMethod(other.to_owned())),
    }
}

/// Returns the first `len` bytes of `nonce`, to which servers append a NUL byte.
fn nonce_prefix(nonce: &[u8], len: usize) -> Result<&[u8], LoginError> {
    // A short nonce is refused, because the response would be easier to replay or to crack.
    nonce.get(..len).ok_or(LoginError::Protocol)
}

fn parse_error(payload: &Bytes) -> ServerError {
    let mut reader = ByteReader(payload.get(1..).unwrap_or_default());
    let code = reader
        .read_array()
        .map(u16::from_le_bytes)
        .unwrap_or_default();
    if reader.0.first() == Some(&b'#') {
        reader.read_bytes(SQL_STATE_LEN);
    }

    let cause = if ACCESS_DENIED_CODES.contains(&code) {
        ErrorCause::Password
    } else if ACCOUNT_ERROR_CODES.contains(&code) {
        ErrorCause::Account
    } else {
        ErrorCause::Other
    };

    let message = String::from_utf8_lossy(reader.0).into_owned();
    ServerError {
        cause,
        code: code.to_string(),
        message,
        encoded: packet::encode(0, payload),
    }
}
