//! The agent's side of a PostgreSQL login (PostgreSQL manual, "Start-up" and "SASL
//! Authentication").

use std::io;

use async_trait::async_trait;
use aws_lc_rs::constant_time;
use bytes::{Bytes, BytesMut};
use postgres_protocol::{
    authentication::{
        md5_hash,
        sasl::{SCRAM_SHA_256, SCRAM_SHA_256_PLUS},
    },
    escape::escape_literal,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use warren_core::{
    config::{TargetTls, resource_in_user},
    secret_policy::AuthMethod,
};
use warren_net::tls;

use super::{
    ALPN, FirstPacket, SCRAM_USER_PREFIX, Startup, StartupError, TERMINATE,
    error::{encode_fatal, encode_notice},
    keepalives,
    message::{
        self, AUTH_CLEARTEXT_PASSWORD, AUTH_MD5_PASSWORD, AUTH_OK, AUTH_SASL, AUTH_SASL_CONTINUE,
        AUTH_SASL_FINAL,
    },
    scram_client::ScramChallenge,
    startup_response::find_cancel_key,
    writable,
};
use crate::{
    backend::{Backend, BackendContext, LoginOutcome},
    site_account::{Account, ErrorCause, LoginError, Password, ServerError, ServerRequirements},
    stream::{TargetStream, write_and_flush},
};

/// Maximum size of a server message during a login, in bytes. Fits an error with all of its fields.
const MAX_MESSAGE_LEN: usize = 30_000;
/// The server truncates a longer `application_name`, in bytes (`NAMEDATALEN` - 1).
const MAX_APPLICATION_NAME_LEN: usize = 63;
/// SCRAM with fewer iterations counts as a weak method. RFC 7677, section 4, recommends this
/// minimum.
const MIN_SCRAM_ITERATIONS: u32 = 4_096;
/// The generic SQLSTATEs with which connection poolers report every error.
const POOLER_ERROR_CODES: [&str; 2] = ["08P01", "XX000"];
/// How PgBouncer and Pgpool-II report a wrong password. Their other messages can quote a database
/// name that the caller chose, so only a whole message counts.
const POOLER_PASSWORD_MESSAGES: [&str; 6] = [
    "authentication failed",
    "password authentication failed",
    "SASL authentication failed",
    "md5 authentication failed",
    "PAM authentication failed",
    "LDAP authentication failed",
];
/// An `SSLRequest`: its length, and the code 80877103.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];

// SQLSTATEs (PostgreSQL manual, "PostgreSQL Error Codes").
const INVALID_AUTHORIZATION_CLASS: &str = "28";
const INVALID_AUTHORIZATION: &str = "28000";
const INVALID_PASSWORD: &str = "28P01";
const INVALID_CATALOG_NAME: &str = "3D000";

#[derive(Debug)]
pub(crate) struct PostgresBackend;

/// A session at the end of its start-up phase.
struct StartedSession {
    stream: TargetStream,
    /// The messages to forward to the client.
    response: Bytes,
    /// Set if the server has ended the session after authentication.
    error: Option<ServerError>,
}

impl StartedSession {
    /// Adds an encoded notice before the final `ReadyForQuery`, unless the session has failed.
    fn with_notice(mut self, notice: &[u8]) -> Self {
        const READY_FOR_QUERY_LEN: usize = 6;
        if self.error.is_none() {
            let at = self.response.len().saturating_sub(READY_FOR_QUERY_LEN);
            let (head, ready) = self.response.split_at(at);
            self.response = [head, notice, ready].concat().into();
        }
        self
    }
}

#[async_trait]
impl Backend for PostgresBackend {
    fn safest_auth_method(&self) -> AuthMethod {
        AuthMethod::ChallengeResponse
    }

    fn recognizes_preface(&self, preface: &[u8]) -> bool {
        preface.first() == Some(&0)
    }

    fn is_cancel_request(&self, preface: &[u8]) -> bool {
        matches!(
            FirstPacket::parse(preface),
            Ok(FirstPacket::CancelRequest(_))
        )
    }

    async fn log_in(
        &self,
        socket: TcpStream,
        preface: &[u8],
        agent: &mut dyn BackendContext,
    ) -> Result<LoginOutcome, LoginError> {
        let packet = FirstPacket::parse(preface)
            .map_err(|error| LoginError::InvalidPreface(error.to_string()))?;

        match packet {
            FirstPacket::Startup(startup) => {
                // A physical replication connection cannot run queries.
                let needs_primary = agent.requires_writable() && !startup.is_replication();
                let mut session = start_in_intended_database(socket, startup, agent).await?;
                if needs_primary && session.error.is_none() {
                    session.stream = refuse_standby(session.stream).await?;
                }
                Ok(LoginOutcome::LoggedIn {
                    stream: session.stream.into(),
                    response: session.response,
                })
            }
            FirstPacket::CancelRequest(packet) => {
                let mut stream = negotiate_tls(socket, agent).await?;
                send_cancel_request(&mut stream, &packet).await?;
                Ok(LoginOutcome::Done)
            }
            FirstPacket::SslRequest | FirstPacket::GssEncRequest => Err(
                LoginError::InvalidPreface(StartupError::Malformed.to_string()),
            ),
        }
    }

    async fn probe(
        &self,
        socket: TcpStream,
        agent: &mut dyn BackendContext,
    ) -> Result<(), LoginError> {
        let mut startup = Startup::new("warren");
        startup.set("application_name", "warren-probe");
        let (mut stream, _) = authenticate(socket, startup, agent).await?;
        let result = if agent.requires_writable() {
            check_writable(&mut stream).await
        } else if agent.requires_session() {
            check_session_starts(&mut stream).await
        } else {
            Ok(())
        };
        terminate(stream).await;
        result
    }
}

/// Completes the start-up phase. Only then does the server open the database and apply its limits.
async fn check_session_starts(stream: &mut TargetStream) -> Result<(), LoginError> {
    match writable::read_response(stream).await?.error {
        // The password has been accepted, whatever the error's code says.
        Some(error) => Err(LoginError::Server(ServerError {
            cause: ErrorCause::Other,
            ..parse_error(&error)
        })),
        None => Ok(()),
    }
}

/// Completes the start-up phase, and fails unless the server accepts writes.
async fn check_writable(stream: &mut TargetStream) -> Result<(), LoginError> {
    if let Some(error) = writable::read_response(stream).await?.error {
        // The password has been accepted, and the server's text could quote it.
        let code = message::error_field(&error, b'C');
        return Err(LoginError::Other(format!(
            "the server refused the session ({code:.5})"
        )));
    }
    if writable::query_boolean(stream, writable::IS_READ_ONLY).await? {
        return Err(LoginError::NotWritable);
    }
    Ok(())
}

/// Fails if the server is a standby. A server can restart as one between two health checks.
async fn refuse_standby(mut stream: TargetStream) -> Result<TargetStream, LoginError> {
    match writable::query_boolean(&mut stream, writable::IS_STANDBY).await {
        Ok(true) => {
            terminate(stream).await;
            Err(LoginError::NotWritable)
        }
        // The caller's own settings can make the query fail, which must not count against the
        // server.
        Ok(false) | Err(LoginError::Other(_)) => Ok(stream),
        Err(error) => Err(error),
    }
}

/// Ends a session. The server logs connections that close without `Terminate`.
async fn terminate(mut stream: TargetStream) {
    let _ = stream.write_all(&TERMINATE).await;
    let _ = stream.shutdown().await;
}

/// Starts a caller's session. A client that is given no database sends its user name instead, so
/// `user=billing dbname=billing` may or may not mean that database. It does if the server has one.
async fn start_in_intended_database(
    socket: TcpStream,
    startup: Startup,
    agent: &mut dyn BackendContext,
) -> Result<StartedSession, LoginError> {
    let default = agent
        .resource()
        .default_database()
        .unwrap_or_default()
        .to_owned();
    let name = match ambiguous_database(&startup) {
        Some(name) if name != default => name.to_owned(),
        _ => return start_with_keepalives(socket, startup, agent).await,
    };

    let notice = encode_notice(&format!(
        "there is no database \"{name}\", so this session uses the resource's default, \"{default}\""
    ));

    // Most such clients mean the default. Trying the name first would log an error at the server for
    // each of their connections.
    let mut session = start_with_keepalives(socket, startup.clone(), agent).await?;
    let failed_session = if session.error.is_some() {
        Some(session)
    } else if lacks_database(&mut session, &name).await {
        return Ok(session.with_notice(&notice));
    } else {
        terminate(session.stream).await;
        None
    };

    // The site's account replaces the user anyway. Without it, the database is no longer ambiguous.
    let mut literal = startup.clone();
    literal.set("user", "");
    let socket = agent.reconnect_after_login().await?;
    let started = start_with_keepalives(socket, literal, agent).await;
    if !refusal_in(&started).is_some_and(is_unknown_database) {
        return started;
    }
    drop(started);

    // The client has meant the default after all.
    if let Some(session) = failed_session {
        return Ok(session);
    }
    let socket = agent.connect(agent.resource().target.clone()).await?;
    let session = start_with_keepalives(socket, startup, agent).await?;
    Ok(session.with_notice(&notice))
}

/// Returns whether a login to the database `name` is sure to fail.
async fn lacks_database(session: &mut StartedSession, name: &str) -> bool {
    let Some(pid) = find_cancel_key(&session.response).and_then(<[u8]>::first_chunk) else {
        return false;
    };

    // A pooler has database names of its own. It shows by its invented process ID.
    let query = format!(
        "SELECT pg_catalog.pg_backend_pid() = {} AND NOT EXISTS \
         (SELECT 1 FROM pg_catalog.pg_database WHERE datname = {})",
        i32::from_be_bytes(*pid),
        escape_literal(name)
    );
    matches!(
        writable::query_boolean(&mut session.stream, &query).await,
        Ok(true)
    )
}

fn is_unknown_database(error: &ServerError) -> bool {
    // The second is PgBouncer's, whose code says nothing.
    error.code == INVALID_CATALOG_NAME || error.message.starts_with("no such database")
}

/// Returns the server's error. Some servers refuse a session before they authenticate, and others after.
fn refusal_in(started: &Result<StartedSession, LoginError>) -> Option<&ServerError> {
    match started {
        Ok(session) => session.error.as_ref(),
        Err(LoginError::Server(error)) => Some(error),
        Err(_) => None,
    }
}

/// Returns the database in `startup` if it has the user's name, and the client may have meant it.
fn ambiguous_database(startup: &Startup) -> Option<&str> {
    let user = startup.get("user").filter(|user| !user.is_empty())?;

    // These names exist only for the gateway.
    let is_for_gateway = user.starts_with(SCRAM_USER_PREFIX) || resource_in_user(user).is_some();
    // Physical replication uses no database, and cannot run queries.
    let is_physical = startup.is_replication() && startup.get("replication") != Some("database");
    if is_for_gateway || is_physical {
        return None;
    }
    startup.get("database").filter(|database| *database == user)
}

/// Starts a caller's session, with keepalives unless the server refuses them, as poolers do.
async fn start_with_keepalives(
    socket: TcpStream,
    startup: Startup,
    agent: &mut dyn BackendContext,
) -> Result<StartedSession, LoginError> {
    if agent.refuses_keepalives() {
        return start_session(socket, startup, agent).await;
    }

    // A client that has chosen its own keepalives keeps them.
    let Some(request) = keepalives::request_in(&startup) else {
        return start_session(socket, startup, agent).await;
    };

    let started = start_session(socket, request, agent).await;
    let refusal = refusal_in(&started);
    if !refusal.is_some_and(|error| keepalives::may_have_caused(&error.code, &error.message)) {
        return started;
    }
    drop(started);

    // The error may also be due to one of the caller's own settings, and then it recurs.
    let socket = agent.connect(agent.resource().target.clone()).await?;
    let session = start_session(socket, startup, agent).await?;
    if session.error.is_none() {
        agent.record_refused_keepalives();
    }
    Ok(session)
}

/// Authenticates, and completes the start-up phase.
async fn start_session(
    socket: TcpStream,
    startup: Startup,
    agent: &mut dyn BackendContext,
) -> Result<StartedSession, LoginError> {
    let (mut stream, login_response) = authenticate(socket, startup, agent).await?;
    let rest = writable::read_response(&mut stream).await?;

    Ok(StartedSession {
        stream,
        response: [&login_response[..], &rest.encoded].concat().into(),
        error: rest.error.as_ref().map(parse_error),
    })
}

async fn authenticate(
    socket: TcpStream,
    startup: Startup,
    agent: &mut dyn BackendContext,
) -> Result<(TargetStream, Bytes), LoginError> {
    // `pg_hba.conf` has separate rules for each database, and for replication.
    let kind: &[u8] = if startup.is_replication() {
        b"replication/"
    } else {
        b""
    };
    agent.record_requested_database(
        &[kind, requested_database(&startup).unwrap_or_default()].concat(),
    );

    let mut account = agent.account().await?;
    let mut stream = negotiate_tls(socket, agent).await?;
    let settings = &agent.resource().login;
    // The default database is named after the configured user, not after a dynamic user from Vault.
    account
        .database
        .get_or_insert_with(|| settings.user.as_str().to_owned());

    let requirements = ServerRequirements {
        requires_channel_binding: settings.tls == TargetTls::Require,
    };
    let response = log_in(&mut stream, startup, account.as_account(), requirements).await?;
    Ok((stream, response))
}

/// Sends an `SSLRequest` and performs the TLS handshake, unless the resource disables TLS.
async fn negotiate_tls(
    mut socket: TcpStream,
    agent: &dyn BackendContext,
) -> Result<TargetStream, LoginError> {
    let settings = agent.tls().await?;
    let Some(verification) = &settings.verification else {
        return Ok(TargetStream::Plain(socket));
    };

    let host = agent.resource().target.host();
    socket.write_all(&SSL_REQUEST).await?;
    match socket.read_u8().await? {
        b'S' => {
            let connected = tls::connect(socket, host, verification, Some(ALPN)).await;
            Ok(TargetStream::Tls(Box::new(
                connected.map_err(|error| settings.explain_failure(error))?,
            )))
        }
        b'N' if !settings.required => Ok(TargetStream::Plain(socket)),
        b'N' => Err(LoginError::TlsUnsupported),
        _ => Err(LoginError::Protocol),
    }
}

/// Sends the client's startup message with the site's account, and authenticates. Returns the
/// messages to forward to the client, up to and including `AuthenticationOk`.
///
/// Nothing derived from the password is sent before [`Password::release`] allows the method that
/// the server chose.
///
/// # Errors
///
/// Fails if the server rejects the login, violates the protocol or `requirements`, or chooses a
/// method that is unsupported or refused by the secret's policy.
pub async fn log_in(
    stream: &mut TargetStream,
    startup: Startup,
    account: Account<'_>,
    requirements: ServerRequirements,
) -> Result<Bytes, LoginError> {
    let mut exchange = AuthExchange {
        account,
        requirements,
        peer: stream.tls_peer(),
        answer: None,
    };
    write_and_flush(stream, &apply_account(startup, account).to_packet()).await?;

    let mut forwarded = BytesMut::new();
    loop {
        if forwarded.len() > MAX_MESSAGE_LEN {
            return Err(LoginError::Protocol);
        }

        let (message_type, body) = message::read(stream, MAX_MESSAGE_LEN).await?;
        match message_type {
            b'E' => return Err(LoginError::Server(exchange.parse_error(&body))),
            // It may quote the password.
            b'N' if exchange.has_sent_cleartext() => {}
            // Notices and `NegotiateProtocolVersion` are forwarded to the client.
            b'N' | b'v' => forwarded.extend_from_slice(&message::encode(message_type, &[&body])),
            b'R' => {
                let (auth_code, data) = body.split_first_chunk().ok_or(LoginError::Protocol)?;
                let auth_code = u32::from_be_bytes(*auth_code);
                if auth_code == AUTH_OK {
                    exchange.check_acceptable()?;
                    forwarded.extend_from_slice(&message::encode(message_type, &[&body]));
                    return Ok(forwarded.freeze());
                }
                exchange.answer_request(stream, auth_code, data).await?;
            }
            _ => return Err(LoginError::Protocol),
        }
    }
}

/// The progress of authenticating to a server.
struct AuthExchange<'a> {
    account: Account<'a>,
    requirements: ServerRequirements,
    peer: Option<tls::TlsPeer>,
    /// The answer to the server's latest request, or `None` if it has made none.
    answer: Option<AuthAnswer>,
}

/// How the agent has shown the server that it knows the password.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AuthAnswer {
    Cleartext,
    Md5,
    Scram,
    /// SCRAM with channel binding.
    ScramPlus,
}

impl AuthExchange<'_> {
    fn has_sent_cleartext(&self) -> bool {
        self.answer == Some(AuthAnswer::Cleartext)
    }

    /// Answers an authentication message other than `AuthenticationOk`.
    async fn answer_request(
        &mut self,
        stream: &mut TargetStream,
        auth_code: u32,
        data: &[u8],
    ) -> Result<(), LoginError> {
        if self.has_sent_cleartext() {
            return Err(LoginError::Protocol);
        }

        let Account { user, password, .. } = self.account;
        let answer = match auth_code {
            AUTH_CLEARTEXT_PASSWORD | AUTH_MD5_PASSWORD
                if self.requirements.requires_channel_binding =>
            {
                return Err(LoginError::ChannelBindingRequired);
            }
            AUTH_CLEARTEXT_PASSWORD => {
                let password = password.release(AuthMethod::Cleartext, self.peer.as_ref())?;
                send_password(stream, password).await?;
                AuthAnswer::Cleartext
            }
            AUTH_MD5_PASSWORD => {
                let salt = data.try_into().map_err(|_| LoginError::Protocol)?;
                let password = password.release(AuthMethod::Weak, self.peer.as_ref())?;
                let hash = md5_hash(user.as_bytes(), password, salt);
                send_password(stream, hash.as_bytes()).await?;
                AuthAnswer::Md5
            }
            AUTH_SASL => authenticate_scram(stream, data, password, self.requirements).await?,
            _ => return Err(LoginError::UnsupportedMethod(auth_method_name(auth_code))),
        };

        self.answer = Some(answer);
        Ok(())
    }

    /// Fails if the server may not accept the login after the exchange so far.
    fn check_acceptable(&self) -> Result<(), LoginError> {
        if self.requirements.requires_channel_binding && self.answer != Some(AuthAnswer::ScramPlus)
        {
            return Err(LoginError::ChannelBindingRequired);
        }

        // A server must not evade the policy's TLS requirement by asking for no password.
        if self.answer.is_none() {
            self.account
                .password
                .release(AuthMethod::ChallengeResponse, self.peer.as_ref())?;
        }
        Ok(())
    }

    /// Parses an `ErrorResponse`, and redacts it if the server has seen the password.
    fn parse_error(&self, body: &Bytes) -> ServerError {
        let mut error = parse_error(body);
        if !self.has_sent_cleartext() {
            return error;
        }

        // The `ldap`, `pam` and `radius` methods report a wrong password with this generic code.
        if error.code == INVALID_AUTHORIZATION {
            error.cause = ErrorCause::Password;
        }
        redact_error(error)
    }
}

/// Sends a `CancelRequest` and waits until the server has processed it.
async fn send_cancel_request(stream: &mut TargetStream, packet: &[u8]) -> io::Result<()> {
    write_and_flush(stream, packet).await?;
    // The server responds by closing the connection.
    let mut rest = [0; 64];
    while matches!(stream.read(&mut rest).await, Ok(1..)) {}
    Ok(())
}

/// Returns the database that the client has named. Clients that are given none send their user
/// name, or nothing.
fn requested_database(startup: &Startup) -> Option<&[u8]> {
    startup
        .get_bytes("database")
        .filter(|name| Some(*name) != startup.get_bytes("user") && !name.is_empty())
}

/// Replaces the user in the client's startup message, and sets the default database and the
/// application name.
fn apply_account(mut startup: Startup, account: Account<'_>) -> Startup {
    if requested_database(&startup).is_none() {
        startup.set("database", account.database.unwrap_or(account.user));
    }
    startup.set("user", account.user);
    // A primary identifies its replicas by application name, so that name must not change.
    if !account.caller.is_empty() && !startup.is_replication() {
        let application = startup.get_bytes("application_name").unwrap_or_default();
        let application_name = format_application_name(application, account.caller);
        startup.set("application_name", application_name);
    }
    startup
}

/// Returns `APPLICATION (CALLER)`, with the application name truncated to fit the server's limit.
fn format_application_name(application: &[u8], caller: &str) -> Vec<u8> {
    let suffix = format!(" ({caller})");
    let application = truncate_name(
        application,
        MAX_APPLICATION_NAME_LEN.saturating_sub(suffix.len()),
    );

    if application.is_empty() {
        caller.into()
    } else {
        [application, suffix.as_bytes()].concat()
    }
}

/// Returns the longest prefix of `name` that the server stores in at most `max_len` bytes, without
/// splitting a character of valid UTF-8.
fn truncate_name(name: &[u8], max_len: usize) -> &[u8] {
    let mut stored_len = 0;
    for (index, byte) in name.iter().enumerate() {
        // Since version 16, the server stores any other byte as `\xNN`.
        stored_len += if matches!(byte, b' '..=b'~') { 1 } else { 4 };
        if stored_len > max_len {
            let end = str::from_utf8(name).map_or(index, |text| text.floor_char_boundary(index));
            return &name[..end];
        }
    }
    name
}

async fn send_password(stream: &mut TargetStream, password: &[u8]) -> io::Result<()> {
    write_and_flush(stream, &message::encode(b'p', &[password, &[0]])).await
}

/// Authenticates with SCRAM-SHA-256 (RFC 7677). Returns the variant that the exchange used.
async fn authenticate_scram(
    stream: &mut TargetStream,
    offered: &[u8],
    password: &dyn Password,
    requirements: ServerRequirements,
) -> Result<AuthAnswer, LoginError> {
    let offers_plus = offers_mechanism(offered, SCRAM_SHA_256_PLUS);
    let offers_plain = offers_mechanism(offered, SCRAM_SHA_256);
    let (mechanism, header, binding) = match stream.channel_binding() {
        Some(certificate_hash) if offers_plus => (
            SCRAM_SHA_256_PLUS,
            "p=tls-server-end-point,,",
            certificate_hash,
        ),
        // The `y` flag lets a server that supports channel binding detect a downgrade (RFC 5802,
        // section 6).
        Some(_) if offers_plain => (SCRAM_SHA_256, "y,,", Vec::new()),
        None if offers_plain => (SCRAM_SHA_256, "n,,", Vec::new()),
        _ => {
            return Err(LoginError::UnsupportedMethod(
                String::from_utf8_lossy(offered).replace('\0', " "),
            ));
        }
    };
    if requirements.requires_channel_binding && mechanism != SCRAM_SHA_256_PLUS {
        return Err(LoginError::ChannelBindingRequired);
    }

    let peer = stream.tls_peer();
    let secret = password.release(AuthMethod::ChallengeResponse, peer.as_ref())?;

    let nonce = hex::encode(rand::random::<[u8; 20]>());
    let first = format!("{header}n=,r={nonce}").into_bytes();
    let length = u32::try_from(first.len()).unwrap_or(u32::MAX).to_be_bytes();
    write_and_flush(
        stream,
        &message::encode(b'p', &[mechanism.as_bytes(), &[0], &length, &first]),
    )
    .await?;

    let challenge = read_sasl_message(stream, AUTH_SASL_CONTINUE).await?;
    let challenge = ScramChallenge::parse(&challenge, &nonce).ok_or(LoginError::Protocol)?;
    if challenge.iterations.get() < MIN_SCRAM_ITERATIONS {
        password.release(AuthMethod::Weak, peer.as_ref())?;
    }

    let keys = challenge.load_keys(secret, password.fingerprint()).await;
    let (response, expected) = challenge.respond(&keys, &[header.as_bytes(), &binding].concat());
    write_and_flush(stream, &message::encode(b'p', &[response.as_bytes()])).await?;

    let signature = read_sasl_message(stream, AUTH_SASL_FINAL).await?;
    constant_time::verify_slices_are_equal(&signature, expected.as_bytes())
        .map_err(|_| LoginError::InvalidServerSignature)?;

    Ok(match mechanism {
        SCRAM_SHA_256_PLUS => AuthAnswer::ScramPlus,
        _ => AuthAnswer::Scram,
    })
}

/// Whether `name` is in the server's NUL-separated list of SASL mechanisms.
fn offers_mechanism(offered: &[u8], name: &str) -> bool {
    offered
        .split(|byte| *byte == 0)
        .any(|offer| offer == name.as_bytes())
}

/// Replaces the text of a server error, which may quote the password. Only the SQLSTATE is kept, if
/// it is well formed.
fn redact_error(error: ServerError) -> ServerError {
    let mut error = error.redact_message();
    if error.code.len() != 5 {
        error.code = INVALID_AUTHORIZATION.to_owned();
    }
    error.encoded = encode_fatal(&error.code, &error.message);
    error
}

/// Reads an authentication message with the `expected` code, and returns its SASL data.
async fn read_sasl_message(stream: &mut TargetStream, expected: u32) -> Result<Bytes, LoginError> {
    let (message_type, body) = message::read(stream, MAX_MESSAGE_LEN).await?;
    match (message_type, body.split_first_chunk()) {
        (b'E', _) => Err(LoginError::Server(parse_error(&body))),
        (b'R', Some((auth_code, _))) if u32::from_be_bytes(*auth_code) == expected => {
            Ok(body.slice(4..))
        }
        _ => Err(LoginError::Protocol),
    }
}

fn parse_error(body: &Bytes) -> ServerError {
    let code = message::error_field(body, b'C');
    let text = message::error_field(body, b'M');
    let is_pooler_rejection = POOLER_PASSWORD_MESSAGES
        .iter()
        .any(|known| known.eq_ignore_ascii_case(&text));
    let cause = match code.as_str() {
        INVALID_PASSWORD => ErrorCause::Password,
        code if POOLER_ERROR_CODES.contains(&code) && is_pooler_rejection => ErrorCause::Password,
        code if code.starts_with(INVALID_AUTHORIZATION_CLASS) => ErrorCause::Account,
        _ => ErrorCause::Other,
    };
    ServerError {
        cause,
        code,
        message: text,
        encoded: message::encode(b'E', &[body]),
    }
}

fn auth_method_name(auth_code: u32) -> String {
    match auth_code {
        2 => "Kerberos 5".to_owned(),
        7 | 8 => "GSSAPI".to_owned(),
        9 => "SSPI".to_owned(),
        other => format!("method {other}"),
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;
    use crate::site_account::testing::StrongOnly;

    /// Logs in to a server that sends `request`, and answers a SCRAM opening with this iteration
    /// count. Returns the error, and the number of password messages that the server received.
    async fn log_in_to_fake_server(
        request: &[u8],
        iterations: u32,
        password: &dyn Password,
        requirements: ServerRequirements,
    ) -> (LoginError, usize) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let server = async {
            let (mut socket, _) = listener.accept().await.unwrap();
            let length = usize::try_from(socket.read_u32().await.unwrap()).unwrap();
            socket.read_exact(&mut vec![0; length - 4]).await.unwrap();
            socket
                .write_all(&message::encode(b'R', &[request]))
                .await
                .unwrap();
            let mut received = 0;
            while let Ok((_, body)) = message::read(&mut socket, 1_000).await {
                received += 1;
                let reply = match String::from_utf8_lossy(&body).split_once("n=,r=") {
                    Some((_, nonce)) => {
                        let challenge = format!("r={nonce}x,s=AAAA,i={iterations}");
                        message::encode(b'R', &[&[0, 0, 0, 11], challenge.as_bytes()])
                    }
                    None => message::encode(b'E', &[b"C28P01\0Mwrong: ", &body, b"\0\0"]),
                };
                socket.write_all(&reply).await.unwrap();
            }
            received
        };
        let client = async {
            let account = Account {
                user: "app",
                password,
                database: None,
                caller: "",
            };
            let mut stream = TargetStream::Plain(socket);
            log_in(&mut stream, Startup::new("app"), account, requirements)
                .await
                .unwrap_err()
        };
        tokio::join!(client, server)
    }

    const CLEARTEXT: &[u8] = b"\0\0\0\x03";
    const MD5: &[u8] = b"\0\0\0\x05salt";
    const SCRAM: &[u8] = b"\0\0\0\x0aSCRAM-SHA-256\0\0";
    const ANY_SERVER: ServerRequirements = ServerRequirements {
        requires_channel_binding: false,
    };

    #[tokio::test]
    async fn refused_method_sends_nothing_derived_from_the_password() {
        // SCRAM's first message holds only a nonce.
        for (request, iterations, messages) in [(CLEARTEXT, 0, 0), (MD5, 0, 0), (SCRAM, 4_095, 1)] {
            let (error, received) =
                log_in_to_fake_server(request, iterations, &StrongOnly, ANY_SERVER).await;
            assert!(matches!(error, LoginError::NotAllowed(_)), "{error}");
            assert_eq!(received, messages);
        }
        assert_eq!(
            log_in_to_fake_server(SCRAM, 4_096, &StrongOnly, ANY_SERVER)
                .await
                .1,
            2
        );
    }

    #[tokio::test]
    async fn missing_channel_binding_is_detected_before_anything_is_sent() {
        for request in [CLEARTEXT, MD5, SCRAM] {
            let (error, received) = log_in_to_fake_server(
                request,
                4_096,
                b"hunter2",
                ServerRequirements {
                    requires_channel_binding: true,
                },
            )
            .await;
            assert!(
                matches!(error, LoginError::ChannelBindingRequired) && received == 0,
                "{error}"
            );
        }
    }

    #[test]
    fn wrong_password_is_recognized_behind_a_pooler() {
        for (code, text, cause) in [
            (
                "28P01",
                "password authentication failed for user \"app\"",
                ErrorCause::Password,
            ),
            ("08P01", "SASL authentication failed", ErrorCause::Password),
            (
                "08P01",
                "password authentication failed",
                ErrorCause::Password,
            ),
            ("XX000", "md5 authentication failed", ErrorCause::Password),
            ("28000", "no pg_hba.conf entry", ErrorCause::Account),
            (
                "08P01",
                "no such database: SASL authentication failed",
                ErrorCause::Other,
            ),
            (
                "08P01",
                "no more connections allowed (max_client_conn)",
                ErrorCause::Other,
            ),
        ] {
            assert_eq!(
                parse_error(&format!("C{code}\0M{text}\0\0").into()).cause,
                cause,
                "{text}"
            );
        }
    }

    #[tokio::test]
    async fn error_that_quotes_the_password_is_redacted() {
        let (LoginError::Server(error), 1) =
            log_in_to_fake_server(CLEARTEXT, 0, b"hunter2", ANY_SERVER).await
        else {
            panic!("the server receives the password and rejects it")
        };
        assert_eq!(error.cause, ErrorCause::Password);
        assert!(!format!("{error:?}").contains("hunter2"), "{error:?}");
    }

    #[test]
    fn parameters_in_a_legacy_encoding_are_kept() {
        let mut startup = Startup::new("caller");
        startup.set("database", b"K\xf6ln");
        startup.set("application_name", b"B\xfcro");
        let account = Account {
            user: "app",
            password: b"secret",
            database: Some("other"),
            caller: "etl",
        };
        let startup = apply_account(startup, account);
        assert_eq!(startup.get_bytes("database").unwrap(), b"K\xf6ln");
        assert_eq!(
            startup.get_bytes("application_name").unwrap(),
            b"B\xfcro (etl)"
        );
    }

    #[test]
    fn long_application_name_is_truncated_to_keep_the_caller() {
        for (character, count, kept) in [("a", 57, 57), ("a", 63, 57), ("\u{f6}", 20, 7)] {
            let formatted = format_application_name(character.repeat(count).as_bytes(), "etl");
            assert_eq!(
                String::from_utf8(formatted).unwrap(),
                character.repeat(kept) + " (etl)"
            );
        }
        let caller = "c".repeat(62);
        assert_eq!(format_application_name(b"psql", &caller), caller.as_bytes());
    }
}
