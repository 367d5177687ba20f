//! The agent's side of a PostgreSQL login (PostgreSQL manual, "Start-up" and "SASL Authentication").

use std::io;

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use postgres_protocol::authentication::{
    md5_hash,
    sasl::{ChannelBinding, SCRAM_SHA_256, SCRAM_SHA_256_PLUS, ScramSha256},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use warren_core::{config::TargetTls, secret_policy::AuthMethod};
use warren_net::tls;

use super::{ALPN, First, Startup, StartupError, TERMINATE, message};
use crate::{
    account::{Account, Fault, LoginError, Password, Rules, ServerError},
    backend::{Backend, BackendContext, LoginOutcome},
    stream::TargetStream,
};

/// Maximum size of a server message during a login, in bytes. Fits an error with all of its fields.
const MESSAGE_MAX: usize = 30_000;
/// The minimum that RFC 7677, section 4, recommends, and PostgreSQL's default.
const SCRAM_ITERATIONS_MIN: u32 = 4_096;
const TLS_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];

#[derive(Debug)]
pub(crate) struct PostgresBackend;

#[async_trait]
impl Backend for PostgresBackend {
    fn safest_method(&self) -> AuthMethod {
        AuthMethod::ChallengeResponse
    }

    fn accepts(&self, preface: &[u8]) -> bool {
        preface.first() == Some(&0)
    }

    async fn log_in(
        &self,
        socket: TcpStream,
        preface: &[u8],
        agent: &mut dyn BackendContext,
    ) -> Result<LoginOutcome, LoginError> {
        let packet = First::parse(preface).map_err(|error| LoginError::InvalidPreface(error.to_string()))?;
        match packet {
            First::Startup(startup) => {
                let (stream, response) = start_session(socket, startup, agent).await?;
                Ok(LoginOutcome::LoggedIn { stream: stream.into(), response })
            }
            First::Cancel(packet) => {
                let mut stream = negotiate_tls(socket, agent).await?;
                cancel(&mut stream, &packet).await?;
                Ok(LoginOutcome::Done)
            }
            First::Tls | First::Gss => Err(LoginError::InvalidPreface(StartupError::Malformed.to_string())),
        }
    }

    async fn probe(&self, socket: TcpStream, agent: &mut dyn BackendContext) -> Result<(), LoginError> {
        let mut startup = Startup::new("warren");
        startup.set("application_name", "warren-probe");
        let (mut stream, _) = start_session(socket, startup, agent).await?;
        // The server logs connections that close without `Terminate`.
        let _ = stream.write_all(&TERMINATE).await;
        let _ = stream.shutdown().await;
        Ok(())
    }
}

async fn start_session(
    socket: TcpStream,
    startup: Startup,
    agent: &mut dyn BackendContext,
) -> Result<(TargetStream, Bytes), LoginError> {
    let mut account = agent.account().await?;
    let mut stream = negotiate_tls(socket, agent).await?;
    let settings = &agent.resource().login;
    // The default database is named after the configured user, not after a dynamic user from Vault.
    account.database.get_or_insert_with(|| settings.user.as_str().to_owned());
    let rules = Rules { needs_proof: settings.tls == TargetTls::Require };
    let response = log_in(&mut stream, startup, account.as_account(), rules).await?;
    Ok((stream, response))
}

/// Sends an `SSLRequest` and performs the TLS handshake, unless the resource disables TLS.
async fn negotiate_tls(
    mut socket: TcpStream,
    agent: &dyn BackendContext,
) -> Result<TargetStream, LoginError> {
    let settings = agent.tls().await?;
    let Some(judgement) = &settings.verification else { return Ok(TargetStream::Plain(socket)) };
    let host = agent.resource().target.host();
    socket.write_all(&TLS_REQUEST).await?;
    match socket.read_u8().await? {
        b'S' => Ok(TargetStream::Tls(Box::new(tls::connect(socket, host, judgement, Some(ALPN)).await?))),
        b'N' if !settings.required => Ok(TargetStream::Plain(socket)),
        b'N' => Err(LoginError::NoTls),
        _ => Err(LoginError::Protocol),
    }
}

/// Sends the client's startup message with the site's account, and authenticates. Returns the messages to
/// forward to the client, up to and including `AuthenticationOk`.
///
/// Nothing derived from the password is sent before [`Password::release`] allows the method that the server
/// chose.
///
/// # Errors
///
/// Fails if the server rejects the login, violates the protocol or `rules`, or chooses a method that is
/// unsupported or refused by the secret's policy.
pub async fn log_in(
    stream: &mut TargetStream,
    startup: Startup,
    account: Account<'_>,
    rules: Rules,
) -> Result<Bytes, LoginError> {
    let peer = stream.peer();
    stream.write_all(&adopt(startup, account).to_packet()).await?;
    stream.flush().await?;
    let (mut told, mut is_proven, mut sent_cleartext) = (BytesMut::new(), false, false);
    loop {
        if told.len() > MESSAGE_MAX {
            return Err(LoginError::Protocol);
        }
        let (letter, body) = message::read(stream, MESSAGE_MAX).await?;
        match letter {
            b'E' if sent_cleartext => return Err(LoginError::Server(without_message(read_error(&body)))),
            b'E' => return Err(LoginError::Server(read_error(&body))),
            // It may quote the password.
            b'N' if sent_cleartext => {}
            // Notices and `NegotiateProtocolVersion` are forwarded to the client.
            b'N' | b'v' => told.extend_from_slice(&message::write(letter, &[&body])),
            b'R' => {
                let Some((kind, data)) = body.split_first_chunk() else { return Err(LoginError::Protocol) };
                match u32::from_be_bytes(*kind) {
                    0 if rules.needs_proof && !is_proven => return Err(LoginError::Unbound),
                    0 => {
                        told.extend_from_slice(&message::write(letter, &[&body]));
                        return Ok(told.freeze());
                    }
                    _ if sent_cleartext => return Err(LoginError::Protocol),
                    3 | 5 if rules.needs_proof => return Err(LoginError::Unbound),
                    3 => {
                        let password = account.password.release(AuthMethod::Cleartext, peer.as_ref())?;
                        say_password(stream, password).await?;
                        sent_cleartext = true;
                    }
                    5 => {
                        let salt = data.try_into().map_err(|_| LoginError::Protocol)?;
                        let password = account.password.release(AuthMethod::Weak, peer.as_ref())?;
                        let hash = md5_hash(account.user.as_bytes(), password, salt);
                        say_password(stream, hash.as_bytes()).await?;
                    }
                    10 => is_proven = scram(stream, data, account.password, rules).await?,
                    kind => return Err(LoginError::Unknown(name_of(kind))),
                }
            }
            _ => return Err(LoginError::Protocol),
        }
    }
}

/// Sends a `CancelRequest` and waits until the server has processed it.
async fn cancel(stream: &mut TargetStream, packet: &[u8]) -> io::Result<()> {
    stream.write_all(packet).await?;
    stream.flush().await?;
    // The server responds by closing the connection.
    let mut rest = [0; 64];
    while matches!(stream.read(&mut rest).await, Ok(1..)) {}
    Ok(())
}

/// Replaces the user in the client's startup message, and sets the default database and the application name.
fn adopt(mut startup: Startup, account: Account<'_>) -> Startup {
    // Clients that are given no database send their user name, or nothing.
    let named = startup.get("database").filter(|name| Some(*name) != startup.get("user") && !name.is_empty());
    let database = named.map(str::to_owned);
    let database = database.as_deref().or(account.database).unwrap_or(account.user);
    startup.set("database", database);
    startup.set("user", account.user);
    // A primary identifies its replicas by application name, so that name must not change.
    if !account.caller.is_empty() && !startup.is_for_replication() {
        let program = startup.get("application_name").unwrap_or_default().to_owned();
        let shown = if program.is_empty() {
            account.caller.to_owned()
        } else {
            format!("{program} ({})", account.caller)
        };
        startup.set("application_name", &shown);
    }
    startup
}

async fn say_password(stream: &mut TargetStream, password: &[u8]) -> io::Result<()> {
    stream.write_all(&message::write(b'p', &[password, &[0]])).await?;
    stream.flush().await
}

/// Authenticates with SCRAM-SHA-256 (RFC 7677). Returns whether the exchange used channel binding.
async fn scram(
    stream: &mut TargetStream,
    offered: &[u8],
    password: &dyn Password,
    rules: Rules,
) -> Result<bool, LoginError> {
    let offers = |name: &str| offered.split(|byte| *byte == 0).any(|offer| offer == name.as_bytes());
    let (mechanism, binding) = match stream.end_point() {
        Some(end_point) if offers(SCRAM_SHA_256_PLUS) => {
            (SCRAM_SHA_256_PLUS, ChannelBinding::tls_server_end_point(end_point))
        }
        // The `y` flag lets a server that supports channel binding detect a downgrade (RFC 5802, section 6).
        Some(_) if offers(SCRAM_SHA_256) => (SCRAM_SHA_256, ChannelBinding::unrequested()),
        None if offers(SCRAM_SHA_256) => (SCRAM_SHA_256, ChannelBinding::unsupported()),
        _ => return Err(LoginError::Unknown(String::from_utf8_lossy(offered).replace('\0', " "))),
    };
    if rules.needs_proof && mechanism != SCRAM_SHA_256_PLUS {
        return Err(LoginError::Unbound);
    }
    let peer = stream.peer();
    let mut proof =
        ScramSha256::new(password.release(AuthMethod::ChallengeResponse, peer.as_ref())?, binding);
    let first = proof.message();
    let length = u32::try_from(first.len()).unwrap_or(u32::MAX).to_be_bytes();
    stream.write_all(&message::write(b'p', &[mechanism.as_bytes(), &[0], &length, first])).await?;
    stream.flush().await?;
    let challenge = sasl(stream, 11).await?;
    if iteration_count(&challenge).ok_or(LoginError::Protocol)? < SCRAM_ITERATIONS_MIN {
        password.release(AuthMethod::Weak, peer.as_ref())?;
    }
    proof.update(&challenge).map_err(|_| LoginError::Protocol)?;
    stream.write_all(&message::write(b'p', &[proof.message()])).await?;
    stream.flush().await?;
    proof.finish(&sasl(stream, 12).await?).map_err(LoginError::Unproven)?;
    Ok(mechanism == SCRAM_SHA_256_PLUS)
}

/// The third attribute of a `server-first-message` (RFC 5802, section 7).
fn iteration_count(challenge: &[u8]) -> Option<u32> {
    std::str::from_utf8(challenge).ok()?.split(',').nth(2)?.strip_prefix("i=")?.parse().ok()
}

/// Keeps only a well-formed SQLSTATE of an error that may quote the password.
fn without_message(error: ServerError) -> ServerError {
    let ServerError { fault, code, message: text, .. } = error.without_message();
    let code = if code.len() == 5 { code } else { "28000".to_owned() };
    let raw =
        message::write(b'E', &[b"SFATAL\0VFATAL\0C", code.as_bytes(), b"\0M", text.as_bytes(), b"\0\0"]);
    ServerError { fault, code, message: text, raw }
}

/// Reads an authentication message with the `expected` code, and returns its SASL data.
async fn sasl(stream: &mut TargetStream, expected: u32) -> Result<Bytes, LoginError> {
    let (letter, body) = message::read(stream, MESSAGE_MAX).await?;
    match (letter, body.split_first_chunk()) {
        (b'E', _) => Err(LoginError::Server(read_error(&body))),
        (b'R', Some((kind, _))) if u32::from_be_bytes(*kind) == expected => Ok(body.slice(4..)),
        _ => Err(LoginError::Protocol),
    }
}

fn read_error(body: &Bytes) -> ServerError {
    let code = message::field(body, b'C');
    let fault = match code.as_str() {
        "28P01" => Fault::Password,
        code if code.starts_with("28") => Fault::Account,
        _ => Fault::Other,
    };
    ServerError { fault, code, message: message::field(body, b'M'), raw: message::write(b'E', &[body]) }
}

fn name_of(kind: u32) -> String {
    match kind {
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
    use crate::account::testing::StrongOnly;

    /// Logs in to a server that sends `request`, and answers a SCRAM opening with this iteration count. Returns the
    /// error, and the number of password messages that the server received.
    async fn log_in_to(
        request: &[u8],
        iterations: u32,
        password: &dyn Password,
        rules: Rules,
    ) -> (LoginError, usize) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let server = async {
            let (mut socket, _) = listener.accept().await.unwrap();
            let length = usize::try_from(socket.read_u32().await.unwrap()).unwrap();
            socket.read_exact(&mut vec![0; length - 4]).await.unwrap();
            socket.write_all(&message::write(b'R', &[request])).await.unwrap();
            let mut received = 0;
            while let Ok((_, body)) = message::read(&mut socket, 1_000).await {
                received += 1;
                let reply = match String::from_utf8_lossy(&body).split_once("n=,r=") {
                    Some((_, nonce)) => {
                        let challenge = format!("r={nonce}x,s=AAAA,i={iterations}");
                        message::write(b'R', &[&[0, 0, 0, 11], challenge.as_bytes()])
                    }
                    None => message::write(b'E', &[b"C28P01\0Mwrong: ", &body, b"\0\0"]),
                };
                socket.write_all(&reply).await.unwrap();
            }
            received
        };
        let client = async {
            let account = Account { user: "app", password, database: None, caller: "" };
            let mut stream = TargetStream::Plain(socket);
            log_in(&mut stream, Startup::new("app"), account, rules).await.unwrap_err()
        };
        tokio::join!(client, server)
    }

    const CLEARTEXT: &[u8] = b"\0\0\0\x03";
    const MD5: &[u8] = b"\0\0\0\x05salt";
    const SCRAM: &[u8] = b"\0\0\0\x0aSCRAM-SHA-256\0\0";
    const ANY_SERVER: Rules = Rules { needs_proof: false };

    #[tokio::test]
    async fn a_refused_method_sends_nothing_derived_from_the_password() {
        // SCRAM's first message holds only a nonce.
        for (request, iterations, messages) in [(CLEARTEXT, 0, 0), (MD5, 0, 0), (SCRAM, 4_095, 1)] {
            let (error, received) = log_in_to(request, iterations, &StrongOnly, ANY_SERVER).await;
            assert!(matches!(error, LoginError::NotAllowed(_)), "{error}");
            assert_eq!(received, messages);
        }
        assert_eq!(log_in_to(SCRAM, 4_096, &StrongOnly, ANY_SERVER).await.1, 2);
    }

    #[tokio::test]
    async fn missing_channel_binding_is_detected_before_anything_is_sent() {
        for request in [CLEARTEXT, MD5, SCRAM] {
            let (error, received) = log_in_to(request, 4_096, b"hunter2", Rules { needs_proof: true }).await;
            assert!(matches!(error, LoginError::Unbound) && received == 0, "{error}");
        }
    }

    #[tokio::test]
    async fn an_error_that_quotes_the_password_is_not_passed_on() {
        let (LoginError::Server(error), 1) = log_in_to(CLEARTEXT, 0, b"hunter2", ANY_SERVER).await else {
            panic!("the server receives the password and rejects it")
        };
        assert_eq!(error.fault, Fault::Password);
        assert!(!format!("{error:?}").contains("hunter2"), "{error:?}");
    }
}
