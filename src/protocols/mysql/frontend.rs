//! The gateway's side of a MySQL login.
//!
//! A client receives a cached greeting, and a session is opened only after its token is verified.

use std::io;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::time::timeout;
use tracing::debug;

use super::{
    CONNECT_PREFACE, Greeting, HandshakeResponse, MAX_PAYLOAD_LEN, MysqlTracker,
    client_exchange::{ClientExchange, malformed_response},
    error::{encode_greeting_error, encode_rejection, parse_greeting_error},
    kill_rewriter::KillRewriter,
    packet,
};
use crate::{
    frontend::{
        AUTHENTICATION_TIMEOUT, AgentSession, AliasResolver, AuthorizedCaller, ClientConnection,
        ClientCredential, Established, Frontend, FrontendContext, HandshakeError, HandshakeFailure,
        ResourceHint, SITE_TIMEOUT, close_gracefully, is_agent_lost, send_rejection,
        timeout_rejection,
    },
    rejection::{Rejection, RejectionKind},
    stream::{ByteStream, DynStream, ProxyStream},
};

#[derive(Debug)]
pub(crate) struct MysqlFrontend;

/// A session whose server has sent its greeting and waits for the handshake response.
struct GreetedSession {
    session: Box<dyn AgentSession>,
    greeting: Greeting,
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

        let cached = gateway
            .cached_greeting()
            .await
            .and_then(|cached| parse_greeting_packet(&cached));
        let offered = cached
            .unwrap_or_else(Greeting::fallback)
            .with_aliased_connection_id(rand::random());
        let mut exchange = ClientExchange::send_greeting(&mut socket, &offered, true).await?;

        let response = timeout(AUTHENTICATION_TIMEOUT, exchange.read_response(&mut socket)).await;
        let rejection = match response {
            // The client has asked for TLS.
            Ok(Ok(None)) => None,
            Ok(Ok(Some(_))) => Some(Rejection::tls_required()),
            Ok(Err(error)) => return Err(error.into()),
            Err(_) => Some(timeout_rejection(gateway)),
        };
        if let Some(rejection) = rejection {
            reject(&mut exchange, &mut socket, &rejection).await;
            return Ok(None);
        }

        let mut stream = Box::new(gateway.accept_tls(socket).await?);
        let response = exchange
            .read_response(&mut stream)
            .await?
            .ok_or_else(malformed_response)?;
        let token = exchange.request_password(&mut stream, &response).await?;
        let credential = if token.is_empty() {
            ClientCredential::Missing
        } else {
            ClientCredential::Token(&token)
        };

        let (caller, greeted) =
            match authenticate_and_open(gateway, credential, &response.user).await {
                Ok(opened) => opened,
                Err(rejection) => {
                    reject(&mut exchange, &mut stream, &rejection).await;
                    return Ok(None);
                }
            };
        let GreetedSession {
            mut session,
            mut greeting,
        } = greeted;

        caller.update_cached_greeting(packet::encode(0, &greeting.to_payload()));
        let Some(response) = response.reconcile_capabilities(&offered, &greeting) else {
            session.finish();
            gateway.count_failure(HandshakeFailure::OutdatedGreeting);
            debug!("the MySQL server no longer supports a capability in its cached greeting");
            reject(&mut exchange, &mut stream, &settings_changed_rejection()).await;
            return Ok(None);
        };

        let login = forward_login(
            &mut stream,
            &mut exchange,
            &mut session,
            &*caller,
            response,
            &mut greeting,
        );
        if run_login_with_timeout(login, gateway).await {
            let resolver = register_alias(&mut *session, &offered, &greeting);
            let client = ProxyStream::new(KillRewriter::new(stream, resolver));
            return Ok(Some(Established { session, client }));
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
        let GreetedSession {
            mut session,
            mut greeting,
        } = match open_session(caller).await {
            Ok(greeted) => greeted,
            Err(rejection) => {
                send_rejection(
                    &mut client,
                    &packet::encode(0, &encode_greeting_error(&rejection)),
                )
                .await;
                return Ok(None);
            }
        };

        // After a failover, a `KILL` with the server's own ID would hit a connection of another
        // server.
        let needs_alias = caller.has_fallback_targets();
        let offered = if needs_alias {
            greeting.with_aliased_connection_id(rand::random())
        } else {
            greeting.clone()
        };

        let login = async {
            let mut exchange = ClientExchange::send_greeting(&mut client, &offered, false).await?;
            let response = exchange
                .read_response(&mut client)
                .await?
                .ok_or_else(malformed_response)?;
            exchange.accept_any_password(&mut client, &response).await?;
            forward_login(
                &mut client,
                &mut exchange,
                &mut session,
                caller,
                response,
                &mut greeting,
            )
            .await
        };
        if !run_login_with_timeout(login, gateway).await {
            session.finish();
            return Ok(None);
        }

        if !needs_alias {
            return Ok(Some(session));
        }
        let resolver = register_alias(&mut *session, &offered, &greeting);
        let mut filtered = KillRewriter::new(client, resolver);
        session.copy(&mut filtered).await;
        Ok(None)
    }

    async fn prepare_rejection(
        &self,
        _client: &mut DynStream,
        rejection: &Rejection,
    ) -> Option<Bytes> {
        Some(packet::encode(0, &encode_greeting_error(rejection)))
    }
}

/// Maps the connection ID that the client was `offered` to the one in the server's greeting.
fn register_alias(
    session: &mut dyn AgentSession,
    offered: &Greeting,
    server: &Greeting,
) -> AliasResolver {
    session.register_connection_id_alias(
        offered.connection_id(),
        server.connection_id(),
        server.server_tag(),
    )
}

/// Authenticates the client, and opens a session to the resource that it may use.
async fn authenticate_and_open(
    gateway: &dyn FrontendContext,
    credential: ClientCredential<'_>,
    user: &[u8],
) -> Result<(Box<dyn AuthorizedCaller>, GreetedSession), Rejection> {
    let user = String::from_utf8_lossy(user);
    let hint = ResourceHint {
        user: &user,
        ..Default::default()
    };
    let caller = gateway.authenticate(credential, hint).await?;

    let greeted = open_session(&*caller).await?;
    Ok((caller, greeted))
}

/// Sends the handshake response to the backend and the server's result to the client. Returns
/// whether the client is logged in. Replaces `greeting` if the backend reconnects to try another
/// password, and `session` too if its agent is lost.
async fn forward_login(
    client: &mut impl ByteStream,
    exchange: &mut ClientExchange,
    session: &mut Box<dyn AgentSession>,
    caller: &dyn AuthorizedCaller,
    response: HandshakeResponse,
    greeting: &mut Greeting,
) -> io::Result<bool> {
    let client_flags = response.flags;

    let request = [
        packet::encode(0, caller.name().as_bytes()),
        packet::encode(0, &response.without_credentials().to_payload()),
    ];
    // If sending fails, so does the read that follows.
    let _ = session.stream().send_bytes(request.concat().into()).await;

    let mut may_retry = true;
    let rejection = loop {
        let payload = match packet::read(session.stream(), MAX_PAYLOAD_LEN).await {
            Ok((_, payload)) => payload,
            Err(error) if may_retry && is_agent_lost(&error) => {
                may_retry = false;
                session.fail_login(&error);

                if let Err(rejection) =
                    reopen_session(session, greeting, caller, client_flags).await
                {
                    break rejection;
                }
                let _ = session.stream().send_bytes(request.concat().into()).await;
                continue;
            }
            Err(error) => break session.fail_login(&error),
        };

        let Some(newer) = Greeting::parse(&payload) else {
            exchange.send_packet(client, &payload).await?;
            session.track_activity(Box::new(MysqlTracker::new(
                client_flags & greeting.flags,
                &payload,
            )));
            return Ok(payload.first() == Some(&packet::OK_MARKER));
        };
        *greeting = newer;
    };

    exchange
        .send_packet(client, &encode_rejection(&rejection))
        .await?;
    Ok(false)
}

/// Replaces `session` and its `greeting` after the agent was lost.
async fn reopen_session(
    session: &mut Box<dyn AgentSession>,
    greeting: &mut Greeting,
    caller: &dyn AuthorizedCaller,
    client_flags: u32,
) -> Result<(), Rejection> {
    let next = open_session(caller).await?;
    *session = next.session;

    // The new agent may have reached another of the resource's servers.
    if client_flags & next.greeting.flags != client_flags & greeting.flags {
        return Err(settings_changed_rejection());
    }
    *greeting = next.greeting;
    Ok(())
}

/// Runs `login` with a timeout and counts its failures. Returns whether the client is logged in.
async fn run_login_with_timeout(
    login: impl Future<Output = io::Result<bool>>,
    gateway: &dyn FrontendContext,
) -> bool {
    let failure = match timeout(SITE_TIMEOUT, login).await {
        Ok(Ok(is_logged_in)) => return is_logged_in,
        Ok(Err(error)) if warren_net::listen::is_disconnect(&error) => return false,
        Ok(Err(_)) => HandshakeFailure::Protocol,
        Err(_) => HandshakeFailure::Timeout,
    };
    gateway.count_failure(failure);
    false
}

async fn open_session(caller: &dyn AuthorizedCaller) -> Result<GreetedSession, Rejection> {
    let mut may_retry = true;
    let (mut session, payload) = loop {
        let mut session = caller
            .open_session(Bytes::from_static(CONNECT_PREFACE))
            .await?;
        let read = packet::read(session.stream(), MAX_PAYLOAD_LEN);
        let error = match timeout(SITE_TIMEOUT, read).await {
            Ok(Ok((_, payload))) => break (session, payload),
            Ok(Err(error)) => error,
            Err(elapsed) => elapsed.into(),
        };

        let rejection = session.fail_login(&error);
        if !may_retry || !is_agent_lost(&error) {
            return Err(rejection);
        }
        may_retry = false;
    };

    let Some(greeting) = Greeting::parse(&payload) else {
        let rejection = parse_greeting_error(&payload)
            .unwrap_or_else(|| session.fail_login(&io::ErrorKind::InvalidData.into()));
        session.finish();
        return Err(rejection);
    };
    Ok(GreetedSession { session, greeting })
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

async fn reject(
    exchange: &mut ClientExchange,
    client: &mut impl ByteStream,
    rejection: &Rejection,
) {
    if exchange
        .send_packet(client, &encode_rejection(rejection))
        .await
        .is_ok()
    {
        close_gracefully(client).await;
    }
}
