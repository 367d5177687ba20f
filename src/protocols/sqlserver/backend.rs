//! The agent's side of a SQL Server login.

use std::io;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
};
use tokio_util::either::Either;
use warren_core::{destination::Target, secret_policy::AuthMethod};
use warren_net::tls::{self, Handshake, Judgement, TlsStream, describe_tls_error};

use super::{
    ALPN, InRecords, Login, Prelogin,
    answer::{Answer, Elsewhere, server_error},
    login::{VERSION_74, VERSION_80},
    packet::{self, Message},
    prelogin::Encryption,
};
use crate::{
    account::{Account, Fault, LoginError},
    backend::{Backend, BackendContext, LoginOutcome},
    stream::{ProxyStream, TargetStream},
};

/// Maximum size of a server message during a login, in bytes.
const ANSWER_MAX: usize = 256 * 1024;

/// A connection to a server, without or with TLS.
pub(super) type ServerStream = Either<TcpStream, Box<InRecords>>;

#[derive(Debug)]
pub(crate) struct SqlServerBackend;

#[async_trait]
impl Backend for SqlServerBackend {
    fn safest_method(&self) -> AuthMethod {
        AuthMethod::Cleartext
    }

    fn accepts(&self, preface: &[u8]) -> bool {
        preface.first() == Some(&packet::PRELOGIN)
    }

    async fn log_in(
        &self,
        socket: TcpStream,
        preface: &[u8],
        agent: &mut dyn BackendContext,
    ) -> Result<LoginOutcome, LoginError> {
        let Some(request) = Wish::from_preface(preface).await else {
            return Err(LoginError::InvalidPreface("malformed startup packet".to_owned()));
        };
        let (stream, response) = start_session(socket, request, agent).await?;
        let stream = match stream {
            Either::Left(socket) => TargetStream::Plain(socket).into(),
            Either::Right(stream) => ProxyStream::new(*stream),
        };
        Ok(LoginOutcome::LoggedIn { stream, response })
    }

    async fn probe(&self, socket: TcpStream, agent: &mut dyn BackendContext) -> Result<(), LoginError> {
        let (mut stream, _) = start_session(socket, Wish::of_program("warren-probe"), agent).await?;
        let _ = stream.shutdown().await;
        Ok(())
    }
}

/// Logs in, reconnecting if a server requires TDS 8.0, and follows at most one redirect.
async fn start_session(
    mut socket: TcpStream,
    mut request: Wish,
    agent: &mut dyn BackendContext,
) -> Result<(ServerStream, Bytes), LoginError> {
    let mut server = agent.resource().target.host().to_owned();
    let (mut tls_mode, mut is_redirected) = (Way::Packets, false);
    loop {
        let account = agent.account().await?;
        let verification = agent.tls().await?.verification;
        let login = log_in(socket, &request, account.as_account(), &server, verification.as_ref(), tls_mode);
        let outcome = login.await?;
        let target = match outcome {
            Reached::LoggedIn { stream, told } => return Ok((stream, told)),
            Reached::WantsTlsFirst => {
                tls_mode = Way::First;
                agent.resource().target.clone()
            }
            Reached::Elsewhere(_) if is_redirected => {
                return Err(LoginError::Refused("too many redirects (only one is allowed)".to_owned()));
            }
            Reached::Elsewhere(redirect) => {
                let host = redirect.server.split('\\').next().unwrap_or_default();
                let Ok(target) = format!("{host}:{}", redirect.port).parse::<Target>() else {
                    return Err(LoginError::Refused("the server redirected to an invalid host".to_owned()));
                };
                let origin = &agent.resource().target;
                tracing::debug!(target = %origin, redirect = %target, "following a redirect from SQL Server");
                request = request.at(&redirect);
                (server, tls_mode, is_redirected) = (redirect.server, Way::Packets, true);
                target
            }
        };
        socket = agent.connect(target).await?;
    }
}

/// A client's `PRELOGIN` and `LOGIN7` messages, without the password.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wish {
    prelogin: Prelogin,
    login: Login,
}

/// When the TLS handshake with a server takes place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    /// TDS 7: after `PRELOGIN`, wrapped in TDS packets.
    Packets,
    /// TDS 8.0 (strict encryption): before anything else.
    First,
}

/// The result of one login attempt.
#[derive(Debug)]
pub enum Reached {
    /// The client receives `response`, and then whatever the server sends on `stream`.
    LoggedIn { stream: ServerStream, told: Bytes },
    /// The server closed the connection, probably because it requires TDS 8.0.
    WantsTlsFirst,
    /// The server redirects the client.
    Elsewhere(Elsewhere),
}

impl Wish {
    pub fn new(prelogin: Prelogin, mut login: Login) -> Self {
        login.take_password();
        Self { prelogin, login }
    }

    /// Creates a request with default settings and this application name, for a health check.
    pub fn of_program(name: &str) -> Self {
        Self { prelogin: Prelogin::new(), login: Login::new(name) }
    }

    /// Encodes the request as a session preface.
    pub fn to_preface(&self) -> Bytes {
        [self.prelogin.to_packet(), self.login.to_packet()].concat().into()
    }

    /// Parses a session preface. Returns `None` if it is malformed or the site's password cannot safely be
    /// added.
    pub async fn from_preface(mut preface: &[u8]) -> Option<Self> {
        let max = preface.len();
        let prelogin = Message::read(&mut preface, max).await.ok()?;
        let login = Message::read(&mut preface, max).await.ok()?;
        let is_whole = (prelogin.kind, login.kind, preface) == (packet::PRELOGIN, packet::LOGIN, &[]);
        let (prelogin, login) = (Prelogin::parse(&prelogin.body())?, Login::parse(&login.body())?);
        (is_whole && login.is_safe_to_adopt()).then_some(Self { prelogin, login })
    }

    /// Applies the database that a redirect specifies, if any.
    pub fn at(mut self, elsewhere: &Elsewhere) -> Self {
        if let Some(database) = &elsewhere.database {
            self.login.set_database(database);
        }
        self
    }
}

/// Sends the client's request with the site's account. `server` is the host, optionally followed by a
/// backslash and an instance name. TLS is disabled if `verification` is `None`.
///
/// # Errors
///
/// Fails if TLS fails, the secret's policy refuses to send the password on this connection, or the server
/// rejects the login or violates the protocol.
pub async fn log_in(
    socket: TcpStream,
    wish: &Wish,
    account: Account<'_>,
    server: &str,
    judgement: Option<&Judgement>,
    way: Way,
) -> Result<Reached, LoginError> {
    let host = server.split('\\').next().unwrap_or_default();
    let mut stream = match (way, judgement) {
        (Way::First, Some(judgement)) => {
            let mut stream = tls::connect(socket, host, judgement, Some(ALPN)).await?;
            hear_prelogin(&mut stream, &wish.prelogin, Encryption::On).await?;
            Either::Right(Box::new(InRecords::new(stream)))
        }
        (Way::First, None) => return Err(LoginError::Refused(ONLY_TLS.to_owned())),
        (Way::Packets, judgement) => {
            let mut socket = socket;
            let wanted = if judgement.is_some() { Encryption::On } else { Encryption::Never };
            let told = match hear_prelogin(&mut socket, &wish.prelogin, wanted).await {
                Err(LoginError::Io(error)) if is_end(&error) => return Ok(Reached::WantsTlsFirst),
                told => told?,
            };
            match (judgement, told) {
                (Some(judgement), Encryption::On | Encryption::Required) => {
                    let stream = secure(socket, host, judgement).await?;
                    Either::Right(Box::new(InRecords::new(stream)))
                }
                (Some(_), _) => return Err(LoginError::NoTls),
                (None, Encryption::Never) => Either::Left(socket),
                (None, _) => return Err(LoginError::Refused(ONLY_TLS.to_owned())),
            }
        }
    };
    let mut login = wish.login.clone();
    let peer = match &stream {
        Either::Left(_) => None,
        Either::Right(stream) => Some(stream.peer()),
    };
    // LOGIN7 only obfuscates the password (MS-TDS, section 2.2.6.4).
    let password = account.password.release(AuthMethod::Cleartext, peer.as_ref())?;
    login.adopt(account, password, server);
    let asked = login.version();
    match way {
        Way::Packets if asked == VERSION_80 => login.set_version(VERSION_74),
        Way::First if asked == VERSION_74 => login.set_version(VERSION_80),
        _ => {}
    }
    stream.write_all(&login.to_packet()).await?;
    stream.flush().await?;
    let mut message = Message::read(&mut stream, ANSWER_MAX).await?;
    if message.kind != packet::ANSWER {
        return Err(LoginError::Protocol);
    }
    let body = message.body();
    let answer = Answer::parse(&body, login.is_long()).ok_or(LoginError::Protocol)?;
    match (answer.version_at, answer.elsewhere, answer.error) {
        (Some(_), Some(elsewhere), _) => Ok(Reached::Elsewhere(elsewhere)),
        (Some(at), None, _) => {
            // The client used another TDS version with the gateway, and its driver checks the acknowledged
            // version.
            if asked != login.version() && body.get(at..at + 4) == Some(&login.version().to_be_bytes()) {
                message.patch(at, &asked.to_be_bytes());
            }
            Ok(Reached::LoggedIn { stream, told: message.into_packets() })
        }
        (None, _, Some(error)) => {
            let error = server_error(error, message);
            Err(LoginError::Server(if error.fault == Fault::Password {
                error.without_message()
            } else {
                error
            }))
        }
        (None, _, None) => Err(LoginError::Protocol),
    }
}

const ONLY_TLS: &str = "the server requires TLS, but TLS is disabled for this resource";

/// Forwards the client's `PRELOGIN` options and returns the server's encryption setting.
async fn hear_prelogin(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    caller: &Prelogin,
    encryption: Encryption,
) -> Result<Encryption, LoginError> {
    stream.write_all(&caller.passed_on(encryption).to_packet()).await?;
    stream.flush().await?;
    let message = Message::read(stream, ANSWER_MAX).await?;
    let server = Some(message).filter(|message| message.kind == packet::ANSWER);
    let server = server.and_then(|message| Prelogin::parse(&message.body())).ok_or(LoginError::Protocol)?;
    if caller.has_several_results() && !server.has_several_results() {
        let told =
            "the client requested Multiple Active Result Sets (MARS), which the server does not support";
        return Err(LoginError::Refused(told.to_owned()));
    }
    Ok(server.encryption())
}

/// Performs a TLS 1.2 handshake wrapped in `PRELOGIN` packets.
async fn secure(mut socket: TcpStream, host: &str, judgement: &Judgement) -> Result<TlsStream, LoginError> {
    let (config, name) = tls::older(host, judgement)?;
    let failed = |error| LoginError::Tls(tls::TargetTlsError::Handshake(describe_tls_error(error)));
    let mut handshake = Handshake::client(config, name).map_err(failed)?;
    let mut heard = Vec::new();
    loop {
        let done = handshake.hear(&heard);
        let told = handshake.told();
        if !told.is_empty() {
            socket.write_all(&packet::write(packet::PRELOGIN, &told)).await?;
        }
        if done.map_err(failed)? {
            return Ok(handshake.over(socket));
        }
        // The packet type is not checked, because some servers use `TABULAR_RESULT` here.
        heard = Message::read(&mut socket, ANSWER_MAX).await?.body();
    }
}

/// Returns whether the server closed the connection or responded with something other than TDS, such as a TLS
/// alert.
fn is_end(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, InvalidData, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionAborted | ConnectionReset | InvalidData | UnexpectedEof)
}
