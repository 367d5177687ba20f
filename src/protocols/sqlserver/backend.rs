//! The agent's side of a SQL Server login.

use std::io;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::{io::AsyncWriteExt, net::TcpStream};
use tokio_util::either::Either;
use warren_core::{net::destination::Target, secret_policy::AuthMethod};
use warren_net::tls::{self, CertVerification, EmbeddedHandshake, TlsFailure, TlsStream};

use super::{
    ALPN, Login7, Prelogin, RecordPerPacket,
    login::{VERSION_74, VERSION_80},
    login_response::{LoginResponse, Redirect, to_server_error},
    packet::{self, TdsMessage},
    prelogin::Encryption,
};
use crate::{
    backend::{Backend, BackendContext, LoginOutcome},
    site_account::{Account, ErrorCause, LoginError},
    stream::{ByteStream, ProxyStream, TargetStream, write_and_flush},
};

/// Maximum size of a server message during a login, in bytes.
const MAX_RESPONSE_LEN: usize = 256 * 1024;

/// A connection to a server, without or with TLS.
pub(super) type ServerStream = Either<TcpStream, Box<RecordPerPacket>>;

#[derive(Debug)]
pub(crate) struct SqlServerBackend;

#[async_trait]
impl Backend for SqlServerBackend {
    fn safest_auth_method(&self) -> AuthMethod {
        AuthMethod::Cleartext
    }

    fn recognizes_preface(&self, preface: &[u8]) -> bool {
        preface.first() == Some(&packet::PRELOGIN)
    }

    async fn log_in(
        &self,
        socket: TcpStream,
        preface: &[u8],
        agent: &mut dyn BackendContext,
    ) -> Result<LoginOutcome, LoginError> {
        let Some(request) = LoginRequest::from_preface(preface).await else {
            return Err(LoginError::InvalidPreface(
                "malformed startup packet".to_owned(),
            ));
        };
        let (stream, response) = start_session(socket, request, agent).await?;
        let stream = match stream {
            Either::Left(socket) => TargetStream::Plain(socket).into(),
            Either::Right(stream) => ProxyStream::new(*stream),
        };
        Ok(LoginOutcome::LoggedIn { stream, response })
    }

    async fn probe(
        &self,
        socket: TcpStream,
        agent: &mut dyn BackendContext,
    ) -> Result<(), LoginError> {
        let (mut stream, _) =
            start_session(socket, LoginRequest::for_application("warren-probe"), agent).await?;
        let _ = stream.shutdown().await;
        Ok(())
    }
}

/// Logs in, reconnecting if a server requires TDS 8.0, and follows at most one redirect.
async fn start_session(
    mut socket: TcpStream,
    mut request: LoginRequest,
    agent: &mut dyn BackendContext,
) -> Result<(ServerStream, Bytes), LoginError> {
    // A contained database has its own users and passwords.
    agent.record_requested_database(request.login.database().as_bytes());

    let mut server = agent.resource().target.server_name().to_owned();
    let mut tls_mode = TlsMode::AfterPrelogin;
    let mut is_redirected = false;
    loop {
        let account = agent.account().await?;
        let verification = agent.tls().await?.verification;
        let outcome = log_in(
            socket,
            &request,
            account.as_account(),
            &server,
            verification.as_ref(),
            tls_mode,
        )
        .await?;

        let target = match outcome {
            AttemptOutcome::LoggedIn { stream, response } => return Ok((stream, response)),
            AttemptOutcome::StrictTlsRequired => {
                tls_mode = TlsMode::Strict;
                agent.resource().target.clone()
            }
            AttemptOutcome::Redirected(_) if is_redirected => {
                return Err(LoginError::Other(
                    "too many redirects (only one is allowed)".to_owned(),
                ));
            }
            AttemptOutcome::Redirected(redirect) => {
                let host = host_of(&redirect.server);
                let Ok(target) = format!("{host}:{}", redirect.port).parse::<Target>() else {
                    return Err(LoginError::Other(
                        "the server redirected to an invalid host".to_owned(),
                    ));
                };

                let origin = &agent.resource().target;
                tracing::debug!(target = %origin, redirect = %target, "following a redirect from SQL Server");
                request = request.with_redirect(&redirect);
                server = redirect.server;
                tls_mode = TlsMode::AfterPrelogin;
                is_redirected = true;
                target
            }
        };

        socket = agent.connect(target).await?;
    }
}

/// A client's `PRELOGIN` and `LOGIN7` messages, without the password.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoginRequest {
    prelogin: Prelogin,
    login: Login7,
}

/// When the TLS handshake with a server takes place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsMode {
    /// TDS 7: after `PRELOGIN`, wrapped in TDS packets.
    AfterPrelogin,
    /// TDS 8.0 (strict encryption): before anything else.
    Strict,
}

/// The result of one login attempt.
#[derive(Debug)]
pub enum AttemptOutcome {
    /// The client receives `response`, and then whatever the server sends on `stream`.
    LoggedIn {
        stream: ServerStream,
        response: Bytes,
    },
    /// The server closed the connection, probably because it requires TDS 8.0.
    StrictTlsRequired,
    /// The server redirects the client.
    Redirected(Redirect),
}

impl LoginRequest {
    pub fn new(prelogin: Prelogin, mut login: Login7) -> Self {
        login.take_password();
        Self { prelogin, login }
    }

    /// Creates a request with default settings and this application name, for a health check.
    pub fn for_application(name: &str) -> Self {
        Self {
            prelogin: Prelogin::new(),
            login: Login7::new(name),
        }
    }

    /// Encodes the request as a session preface.
    pub fn to_preface(&self) -> Bytes {
        [self.prelogin.to_packet(), self.login.to_packet()]
            .concat()
            .into()
    }

    /// Parses a session preface. Returns `None` if it is malformed or the site's password cannot
    /// safely be added.
    pub async fn from_preface(mut preface: &[u8]) -> Option<Self> {
        let max_len = preface.len();
        let prelogin = TdsMessage::read(&mut preface, max_len).await.ok()?;
        let login = TdsMessage::read(&mut preface, max_len).await.ok()?;
        let is_well_formed = (prelogin.packet_type, login.packet_type, preface)
            == (packet::PRELOGIN, packet::LOGIN7, &[]);
        let prelogin = Prelogin::parse(&prelogin.body())?;
        let login = Login7::parse(&login.body())?;
        (is_well_formed && login.is_safe_for_site_password()).then_some(Self { prelogin, login })
    }

    /// Applies the database that a redirect specifies, if any.
    pub fn with_redirect(mut self, redirect: &Redirect) -> Self {
        if let Some(database) = &redirect.database {
            self.login.set_database(database);
        }
        self
    }
}

/// Sends the client's request with the site's account. `server` is the host, optionally followed by
/// a backslash and an instance name. TLS is disabled if `verification` is `None`.
///
/// # Errors
///
/// Fails if TLS fails, the secret's policy refuses to send the password on this connection, or the
/// server rejects the login or violates the protocol.
pub async fn log_in(
    socket: TcpStream,
    request: &LoginRequest,
    account: Account<'_>,
    server: &str,
    verification: Option<&CertVerification>,
    tls_mode: TlsMode,
) -> Result<AttemptOutcome, LoginError> {
    let host = host_of(server);
    let Some(mut stream) = negotiate_tls(socket, request, host, verification, tls_mode).await?
    else {
        return Ok(AttemptOutcome::StrictTlsRequired);
    };

    let mut login = request.login.clone();
    let peer = match &stream {
        Either::Left(_) => None,
        Either::Right(stream) => Some(stream.tls_peer()),
    };
    // LOGIN7 only obfuscates the password (MS-TDS, section 2.2.6.4).
    let password = account
        .password
        .release(AuthMethod::Cleartext, peer.as_ref())?;
    let password = str::from_utf8(password).map_err(|_| {
        LoginError::Other("the password is not valid UTF-8, which SQL Server requires".to_owned())
    })?;
    login.apply_account(account, password, server);

    let client_version = login.version();
    match tls_mode {
        TlsMode::AfterPrelogin if client_version == VERSION_80 => login.set_version(VERSION_74),
        TlsMode::Strict if client_version == VERSION_74 => login.set_version(VERSION_80),
        _ => {}
    }

    write_and_flush(&mut stream, &login.to_packet()).await?;
    let mut message = TdsMessage::read(&mut stream, MAX_RESPONSE_LEN).await?;
    if message.packet_type != packet::TABULAR_RESULT {
        return Err(LoginError::Protocol);
    }

    let body = message.body();
    let login_response =
        LoginResponse::parse(&body, login.is_tds72()).ok_or(LoginError::Protocol)?;
    let Some(version_offset) = login_response.version_offset else {
        // The server has not acknowledged the login.
        let error = to_server_error(login_response.error.ok_or(LoginError::Protocol)?, message);
        let may_quote_password = error.cause == ErrorCause::Password;
        return Err(LoginError::Server(if may_quote_password {
            error.redact_message()
        } else {
            error
        }));
    };
    if let Some(redirect) = login_response.redirect {
        return Ok(AttemptOutcome::Redirected(redirect));
    }

    // The client used another TDS version with the gateway, and its driver checks the acknowledged
    // version.
    if client_version != login.version()
        && body.get(version_offset..version_offset + 4) == Some(&login.version().to_be_bytes())
    {
        message.patch(version_offset, &client_version.to_be_bytes());
    }
    Ok(AttemptOutcome::LoggedIn {
        stream,
        response: message.into_packets(),
    })
}

/// Removes the instance name from `HOST\INSTANCE`.
fn host_of(server: &str) -> &str {
    server.split_once('\\').map_or(server, |(host, _)| host)
}

/// Exchanges `PRELOGIN` messages, with TLS before or after them. Returns `None` if the server does
/// not answer a cleartext `PRELOGIN`, which suggests that it requires TDS 8.0.
async fn negotiate_tls(
    mut socket: TcpStream,
    request: &LoginRequest,
    host: &str,
    verification: Option<&CertVerification>,
    tls_mode: TlsMode,
) -> Result<Option<ServerStream>, LoginError> {
    if matches!(tls_mode, TlsMode::Strict) {
        let Some(verification) = verification else {
            return Err(LoginError::Other(TLS_REQUIRED_MESSAGE.to_owned()));
        };
        let mut stream = tls::connect(socket, host, verification, Some(ALPN)).await?;
        send_prelogin(&mut stream, &request.prelogin, Encryption::On).await?;
        return Ok(Some(Either::Right(Box::new(RecordPerPacket::new(stream)))));
    }

    let encryption = if verification.is_some() {
        Encryption::On
    } else {
        Encryption::NotSupported
    };
    let server_encryption = match send_prelogin(&mut socket, &request.prelogin, encryption).await {
        Err(LoginError::Io(error)) if is_closed_or_not_tds(&error) => return Ok(None),
        server_encryption => server_encryption?,
    };

    match (verification, server_encryption) {
        (Some(verification), Encryption::On | Encryption::Required) => {
            let stream = connect_wrapped_tls(socket, host, verification).await?;
            Ok(Some(Either::Right(Box::new(RecordPerPacket::new(stream)))))
        }
        (Some(_), _) => Err(LoginError::TlsUnsupported),
        (None, Encryption::NotSupported) => Ok(Some(Either::Left(socket))),
        (None, _) => Err(LoginError::Other(TLS_REQUIRED_MESSAGE.to_owned())),
    }
}

const TLS_REQUIRED_MESSAGE: &str = "the server requires TLS, but TLS is disabled for this resource";

/// Forwards the client's `PRELOGIN` options and returns the server's encryption setting.
async fn send_prelogin(
    stream: &mut impl ByteStream,
    client: &Prelogin,
    encryption: Encryption,
) -> Result<Encryption, LoginError> {
    write_and_flush(stream, &client.to_forwarded(encryption).to_packet()).await?;
    let message = TdsMessage::read(stream, MAX_RESPONSE_LEN).await?;
    let server = Some(message).filter(|message| message.packet_type == packet::TABULAR_RESULT);
    let server = server
        .and_then(|message| Prelogin::parse(&message.body()))
        .ok_or(LoginError::Protocol)?;
    if client.is_mars_enabled() && !server.is_mars_enabled() {
        let reason = "the client requested Multiple Active Result Sets (MARS), which the server does not support";
        return Err(LoginError::Other(reason.to_owned()));
    }
    Ok(server.encryption())
}

/// Performs a TLS 1.2 handshake wrapped in `PRELOGIN` packets.
async fn connect_wrapped_tls(
    mut socket: TcpStream,
    host: &str,
    verification: &CertVerification,
) -> Result<TlsStream, LoginError> {
    let (config, name) = tls::tls12_client_config(host, verification)?;
    let mut handshake = EmbeddedHandshake::client(config, name).map_err(tls_error)?;

    let mut incoming = Vec::new();
    loop {
        let done = handshake.process_input(&incoming);
        let outgoing = handshake.take_output();
        if !outgoing.is_empty() {
            socket
                .write_all(&packet::encode(packet::PRELOGIN, &outgoing))
                .await?;
        }

        if done.map_err(tls_error)? {
            return Box::pin(handshake.into_stream(socket))
                .await
                .map_err(tls_error);
        }

        // The packet type is not checked, because some servers use `TABULAR_RESULT` here.
        incoming = TdsMessage::read(&mut socket, MAX_RESPONSE_LEN)
            .await
            .map_err(tls_error)?
            .body();
    }
}

fn tls_error(error: io::Error) -> LoginError {
    LoginError::Tls(tls::TargetTlsError::Handshake(
        TlsFailure::from_handshake_error(&error),
    ))
}

/// Returns whether the server closed the connection or responded with something other than TDS,
/// such as a TLS alert.
fn is_closed_or_not_tds(error: &io::Error) -> bool {
    use io::ErrorKind::{
        BrokenPipe, ConnectionAborted, ConnectionReset, InvalidData, UnexpectedEof,
    };
    matches!(
        error.kind(),
        BrokenPipe | ConnectionAborted | ConnectionReset | InvalidData | UnexpectedEof
    )
}
