//! The gateway's side of a MySQL login.
//!
//! A client receives a cached greeting, and a session is opened only after its token is verified.

use std::{
    io,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    time::timeout,
};
use tracing::debug;
use warren_tunnel::SessionStream;

use super::{
    CONNECT_PREFACE, Greeting, HandshakeResponse, KillScanner, MAX_PAYLOAD_LEN,
    client_exchange::{ClientExchange, malformed_response},
    error::{encode_greeting_error, encode_rejection, parse_greeting_error},
    kill_rewriter::KillRewriter,
    ok_cache::{OkPacketCache, OkPacketKey},
    packet,
};
use crate::{
    frontend::{
        AUTHENTICATION_TIMEOUT, AgentSession, AuthorizedCaller, ClientConnection, ClientCredential,
        Established, Frontend, FrontendContext, HandshakeError, HandshakeFailure, LOGIN_TIMEOUT,
        PreconnectOptions, Readiness, ResourceHint, close_gracefully, send_rejection, timeout_rejection,
    },
    rejection::{Rejection, RejectionKind},
    stream::{ByteStream, DynStream, ProxyStream},
};

/// How long an open session may take to deliver the server's greeting.
const GREETING_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an unused preconnected session stays open.
/// Servers wait 10 seconds for a handshake response by default (`connect_timeout`).
const PRECONNECT_IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// Buffer size for the bytes that a client sends before the server has accepted its login.
const EARLY_READ_LEN: usize = 16 << 10;

#[derive(Debug, Default)]
pub(crate) struct MysqlFrontend {
    ok_packets: OkPacketCache,
}

/// A session whose server has sent its greeting and waits for the handshake response.
struct GreetedSession {
    session: Box<dyn AgentSession>,
    greeting: Greeting,
    was_preconnected: bool,
}

#[async_trait]
impl Frontend for MysqlFrontend {
    async fn handshake(
        &self,
        client: ClientConnection,
        gateway: &dyn FrontendContext,
    ) -> Result<Option<Established>, HandshakeError> {
        let ClientConnection::Tcp(mut socket) = client else {
            return Err("MySQL connections cannot start with TLS".into());
        };
        let cached = gateway.cached_greeting().await.and_then(|cached| parse_greeting_packet(&cached));
        let offered = cached.unwrap_or_else(Greeting::fallback).with_aliased_connection_id(rand::random());
        let mut exchange = ClientExchange::send_greeting(&mut socket, &offered, true).await?;
        let rejection = match timeout(AUTHENTICATION_TIMEOUT, exchange.read_response(&mut socket)).await {
            Ok(response) => response?.map(|_| Rejection::tls_required()),
            Err(_) => Some(timeout_rejection(gateway)),
        };
        if let Some(rejection) = rejection {
            reject(&mut exchange, &mut socket, &rejection).await;
            return Ok(None);
        }

        let mut stream = Box::new(gateway.accept_tls(socket).await?);
        let response = exchange.read_response(&mut stream).await?.ok_or_else(malformed_response)?;
        let token = exchange.request_password(&mut stream, &response).await?;
        let credential =
            if token.is_empty() { ClientCredential::Missing } else { ClientCredential::Token(&token) };
        let opened = async {
            let caller = gateway.authenticate(credential, ResourceHint::default()).await?;
            let greeted = acquire_session(&*caller).await?;
            Ok::<_, Rejection>((caller, greeted))
        };
        let (caller, GreetedSession { mut session, greeting, was_preconnected }) = match opened.await {
            Ok(opened) => opened,
            Err(rejection) => {
                reject(&mut exchange, &mut stream, &rejection).await;
                return Ok(None);
            }
        };

        caller.update_cached_greeting(packet::encode(0, &greeting.to_payload()));
        let Some(response) = response.reconcile_capabilities(&offered, &greeting) else {
            session.finish();
            gateway.count_failure(HandshakeFailure::OutdatedGreeting);
            debug!("the MySQL server no longer supports a capability in its cached greeting");
            reject(&mut exchange, &mut stream, &settings_changed_rejection()).await;
            return Ok(None);
        };
        let resolver =
            session.register_connection_id_alias(offered.connection_id(), greeting.connection_id());
        let mut stream = KillRewriter::new(stream, KillScanner::new(&offered, &response), resolver);
        let login = self.forward_login(&mut stream, &mut exchange, &mut *session, caller.name(), response);
        if run_login_with_timeout(login, gateway).await {
            caller.replenish_preconnected(preconnect_options(), was_preconnected);
            return Ok(Some(Established { session, client: ProxyStream::new(stream) }));
        }
        session.finish();
        close_gracefully(&mut stream).await;
        Ok(None)
    }

    async fn handshake_tunneled(
        &self,
        mut client: &mut DynStream,
        caller: &dyn AuthorizedCaller,
        gateway: &dyn FrontendContext,
    ) -> Result<Option<Box<dyn AgentSession>>, HandshakeError> {
        let GreetedSession { mut session, greeting, was_preconnected } = match acquire_session(caller).await {
            Ok(greeted) => greeted,
            Err(rejection) => {
                send_rejection(&mut client, &packet::encode(0, &encode_greeting_error(&rejection))).await;
                return Ok(None);
            }
        };
        let login = async {
            let mut exchange = ClientExchange::send_greeting(&mut client, &greeting, false).await?;
            let response = exchange.read_response(&mut client).await?.ok_or_else(malformed_response)?;
            exchange.accept_any_password(&mut client, &response).await?;
            self.forward_login(&mut client, &mut exchange, &mut *session, caller.name(), response).await
        };
        if run_login_with_timeout(login, gateway).await {
            caller.replenish_preconnected(preconnect_options(), was_preconnected);
            return Ok(Some(session));
        }
        session.finish();
        Ok(None)
    }
}

impl MysqlFrontend {
    /// Sends the handshake response to the backend and the result to the client, from the cache if possible.
    /// Returns whether the client is logged in.
    async fn forward_login(
        &self,
        client: &mut impl ByteStream,
        exchange: &mut ClientExchange,
        session: &mut dyn AgentSession,
        caller: &str,
        response: HandshakeResponse,
    ) -> io::Result<bool> {
        let key = session.route().and_then(|route| OkPacketKey::new(route, &response));
        let cached = key.as_ref().and_then(|key| self.ok_packets.get(key, Instant::now()));
        let backend = session.stream();
        let request = [
            packet::encode(0, caller.as_bytes()),
            packet::encode(0, &response.without_credentials().to_payload()),
        ];
        let sent = backend.send_bytes(request.concat().into()).await;
        let (result, trailing) = if let Some(cached) = &cached {
            exchange.send_packet(client, cached).await?;
            read_result_while_forwarding(client, backend).await?
        } else {
            let received = match sent {
                Ok(()) => packet::read(backend, MAX_PAYLOAD_LEN).await,
                Err(error) => Err(error),
            };
            let Ok((_, result)) = received else {
                exchange.send_packet(client, &encode_rejection(&Rejection::session_lost())).await?;
                return Ok(false);
            };
            exchange.send_packet(client, &result).await?;
            (result, Bytes::new())
        };
        let is_logged_in = result.first() == Some(&0);
        if let Some(key) = key {
            self.ok_packets.record(key, &result, Instant::now());
        }
        if cached.is_some_and(|cached| cached != result) {
            let error =
                if is_logged_in { encode_rejection(&settings_changed_rejection()).into() } else { result };
            // The client reads this as the result of its first statement.
            client.write_all(&packet::encode(1, &error)).await?;
            client.flush().await?;
            return Ok(false);
        }
        if !trailing.is_empty() {
            client.write_all(&trailing).await?;
            client.flush().await?;
        }
        Ok(is_logged_in)
    }
}

/// Runs `login` with a timeout and counts its failures. Returns whether the client is logged in.
async fn run_login_with_timeout(
    login: impl Future<Output = io::Result<bool>>,
    gateway: &dyn FrontendContext,
) -> bool {
    let failure = match timeout(LOGIN_TIMEOUT, login).await {
        Ok(Ok(is_logged_in)) => return is_logged_in,
        Ok(Err(_)) => HandshakeFailure::Protocol,
        Err(_) => HandshakeFailure::Timeout,
    };
    gateway.count_failure(failure);
    false
}

/// Takes a preconnected session or opens a new one.
async fn acquire_session(caller: &dyn AuthorizedCaller) -> Result<GreetedSession, Rejection> {
    if let Some((session, received)) = caller.take_preconnected(&preconnect_options())
        && let Some(greeting) = parse_greeting_packet(&received)
    {
        return Ok(GreetedSession { session, greeting, was_preconnected: true });
    }
    // Preconnected sessions that fill the server now may be gone when its error arrives.
    let had_preconnected = caller.has_preconnected();
    let opened = open_session(caller).await;
    let is_full = matches!(&opened, Err(rejection) if rejection.kind == RejectionKind::Overloaded);
    if is_full && (caller.close_preconnected_sessions().await || had_preconnected) {
        return open_session(caller).await;
    }
    opened
}

async fn open_session(caller: &dyn AuthorizedCaller) -> Result<GreetedSession, Rejection> {
    let mut session = caller.open_session(Bytes::from_static(CONNECT_PREFACE)).await?;
    let received = timeout(GREETING_TIMEOUT, packet::read(session.stream(), MAX_PAYLOAD_LEN)).await;
    let payload = received.ok().and_then(Result::ok).map(|(_, payload)| payload).unwrap_or_default();
    let Some(greeting) = Greeting::parse(&payload) else {
        session.finish();
        return Err(parse_greeting_error(&payload).unwrap_or_else(Rejection::session_lost));
    };
    Ok(GreetedSession { session, greeting, was_preconnected: false })
}

/// Waits for the result of the login, and meanwhile forwards what the client sends. Returns the result's
/// payload and any bytes that followed it.
async fn read_result_while_forwarding(
    client: &mut (impl AsyncRead + Unpin),
    backend: &SessionStream,
) -> io::Result<(Bytes, Bytes)> {
    let (mut from_backend, mut from_client) = (BytesMut::new(), BytesMut::new());
    let mut is_client_open = true;
    loop {
        if let Some(result) = packet::take_first_payload(&mut from_backend) {
            return Ok((result, from_backend.freeze()));
        }
        from_client.reserve(EARLY_READ_LEN);
        tokio::select! {
            chunk = backend.recv_bytes() => match chunk {
                Ok(Some(chunk)) => from_backend.extend_from_slice(&chunk),
                Ok(None) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Err(error) => return Err(io::Error::other(error)),
            },
            read = client.read_buf(&mut from_client), if is_client_open => match read? {
                0 => is_client_open = false,
                _ => backend.send_bytes(from_client.split().freeze()).await?,
            },
        }
    }
}

fn preconnect_options() -> PreconnectOptions {
    PreconnectOptions {
        preface: Bytes::from_static(CONNECT_PREFACE),
        readiness,
        idle_timeout: PRECONNECT_IDLE_TIMEOUT,
        renew_when_idle: true,
        terminate: &[],
    }
}

/// Reports a preconnected session as ready once the server's first packet has fully arrived.
fn readiness(received: &[u8]) -> Readiness {
    packet::take_first_payload(&mut received.into()).map_or(Readiness::Pending, |_| Readiness::Ready)
}

fn parse_greeting_packet(bytes: &[u8]) -> Option<Greeting> {
    Greeting::parse(&packet::take_first_payload(&mut bytes.into())?)
}

fn settings_changed_rejection() -> Rejection {
    Rejection::new(
        RejectionKind::Unavailable,
        "the database server's settings changed during login; reconnect",
    )
}

async fn reject(exchange: &mut ClientExchange, client: &mut impl ByteStream, rejection: &Rejection) {
    if exchange.send_packet(client, &encode_rejection(rejection)).await.is_ok() {
        close_gracefully(client).await;
    }
}
