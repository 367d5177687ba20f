//! Serves clients that log in to a resource in its own protocol, with a caller token as the
//! password.
//!
//! Each protocol's [`Frontend`] performs the handshake. This module enforces the limits on
//! unauthenticated connections and provides what a frontend needs from the gateway.

use std::{collections::BTreeMap, error::Error, net::SocketAddr, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;
use rustls::{ServerConfig, server::ClientHello};
use tokio::{io::AsyncWriteExt, time::timeout};
use tracing::debug;
use warren_access::{Access, PortLease};
use warren_core::{config::LoginProtocol, limits::keyed_rate_limit::RateLimit};
use warren_fleet::{metrics::count_rejected_request, resource_key::ResourceKey};
use warren_net::{listen::is_disconnect, preauth_pool::Ticket, tls::TlsStream};
use warren_protocols::{
    frontend::{
        AgentSession, ClientConnection, Established, Frontend, HandshakeError, LOGIN_TIMEOUT,
    },
    frontend_for,
    stream::{DynStream, ProxyStream},
};
use warren_tunnel::{IncomingSession, RetirementHandle, accept_websocket::PendingUpgrade};

use super::CallerServices;

mod authorized_caller;
mod frontend_context;
mod greeting_cache;

use authorized_caller::LoginCaller;
use frontend_context::ConnectionContext;
use greeting_cache::GreetingCache;

/// Maximum number of query cancellations per second for one session. Bursts may be twice that.
const CANCELS_PER_SECOND: u32 = 5;
/// rustls counts this as part of a fragment (RFC 8446, section 5.1).
const TLS_RECORD_HEADER_LEN: usize = 5;

/// Runs the frontends of all login protocols.
#[derive(Debug)]
pub(super) struct LoginServer {
    services: Arc<CallerServices>,
    /// The frontend and TLS config of every login protocol.
    protocols: BTreeMap<LoginProtocol, ProtocolHandler>,
    tls12: Arc<ServerConfig>,
    greetings: GreetingCache,
    cancel_limiter: Mutex<RateLimit<Bytes>>,
}

/// What is known about a connection's destination before its handshake.
#[derive(Debug, Default)]
pub(super) struct LoginRoute {
    /// The resource that the port or SNI has selected.
    pub(super) resource: Option<ResourceKey>,
    /// The SNI in lowercase, if the TLS handshake is complete.
    pub(super) server_name: Option<String>,
    /// Set on a dedicated port.
    pub(super) lease: Option<Arc<PortLease>>,
}

#[derive(Debug)]
struct ProtocolHandler {
    frontend: Box<dyn Frontend>,
    tls: Arc<ServerConfig>,
}

impl LoginServer {
    pub(super) fn new(services: Arc<CallerServices>, tls: &ServerConfig) -> Self {
        let protocols = LoginProtocol::ALL.map(|protocol| {
            let frontend = frontend_for(protocol);
            let mut tls = tls.clone();
            tls.alpn_protocols = frontend
                .alpn()
                .iter()
                .map(|id| id.as_bytes().to_vec())
                .collect();
            tls.max_fragment_size = frontend
                .max_tls_record_len()
                .map(|len| len + TLS_RECORD_HEADER_LEN);

            (
                protocol,
                ProtocolHandler {
                    frontend,
                    tls: Arc::new(tls),
                },
            )
        });

        Self {
            protocols: protocols.into(),
            tls12: warren_identity::tls::tls12_only_config(tls),
            greetings: GreetingCache::new(&services),
            cancel_limiter: Mutex::new(RateLimit::per_second(CANCELS_PER_SECOND)),
            services,
        }
    }

    /// Returns the protocol of a connection to the main port that starts with `first_byte`.
    pub(super) fn detect_protocol(&self, first_byte: u8) -> Option<LoginProtocol> {
        LoginProtocol::ALL.into_iter().find(|protocol| {
            self.protocols[protocol]
                .frontend
                .recognizes_first_byte(first_byte)
        })
    }

    /// Returns the protocol whose ALPN ID a client of the main port offers.
    pub(super) fn detect_protocol_by_alpn(&self, hello: &ClientHello<'_>) -> Option<LoginProtocol> {
        hello.alpn()?.find_map(|offered| {
            LoginProtocol::ALL.into_iter().find(|protocol| {
                self.protocols[protocol]
                    .frontend
                    .alpn()
                    .iter()
                    .any(|id| id.as_bytes() == offered)
            })
        })
    }

    pub(super) fn tls_config(&self, protocol: LoginProtocol) -> Arc<ServerConfig> {
        self.protocols[&protocol].tls.clone()
    }

    /// Serves a client that has not authenticated yet.
    pub(super) async fn serve(
        self: Arc<Self>,
        protocol: LoginProtocol,
        client: ClientConnection,
        remote_addr: SocketAddr,
        route: LoginRoute,
        mut ticket: Ticket,
    ) {
        // The handshake's state is large. This block frees it before the session starts.
        let established = {
            let context = ConnectionContext::new(self.clone(), protocol, remote_addr, route);
            let mut handshake = self.protocols[&protocol]
                .frontend
                .handshake(client, &context);

            let finished = tokio::select! {
                biased;
                () = context.authenticated() => None,
                () = ticket.evicted() => return count_rejected_request("login_evicted"),
                result = timeout(LOGIN_TIMEOUT, &mut handshake) => match result {
                    Ok(result) => Some(result),
                    Err(_) => return count_rejected_request("login_timeout"),
                },
            };
            drop(ticket);

            let result = match finished {
                Some(result) => result,
                None => handshake.await,
            };
            report_handshake_error(result, remote_addr)
        };

        if let Some(Established { session, client }) = established {
            session.splice(client).await;
        }
    }

    /// Serves a session on a caller tunnel.
    pub(super) async fn serve_tunneled(
        self: Arc<Self>,
        protocol: LoginProtocol,
        incoming: IncomingSession,
        access: Access,
    ) {
        let mut client = incoming.accept();
        let downstream = client.retirement_handle();
        let session = self
            .handshake_tunneled(protocol, &mut client, access, Some(downstream.clone()))
            .await;
        if let Some(session) = session {
            return session.relay(client).await;
        }
        drop(client.shutdown().await);
        // Dropping the session before the other side has finished would reset it.
        let mut sink = tokio::io::sink();
        tokio::select! {
            _ = timeout(LOGIN_TIMEOUT, tokio::io::copy(&mut client, &mut sink)) => {}
            () = downstream.draining() => drop(timeout(LOGIN_TIMEOUT, client.close_retired()).await),
        }
    }

    /// Serves a connection after an HTTP `CONNECT` request.
    pub(super) async fn serve_connect(
        self: Arc<Self>,
        protocol: LoginProtocol,
        upgrading: PendingUpgrade,
        access: Access,
    ) {
        let Ok(upgraded) = upgrading.into_stream::<TlsStream>().await else {
            return;
        };
        // Clients must wait for the response to `CONNECT`.
        if !upgraded.read_buf.is_empty() {
            return;
        }
        let mut client = upgraded.stream;
        let session = self
            .handshake_tunneled(protocol, &mut client, access, None)
            .await;
        if let Some(session) = session {
            session.splice(ProxyStream::new(client)).await;
        }
    }

    async fn handshake_tunneled(
        self: &Arc<Self>,
        protocol: LoginProtocol,
        client: &mut DynStream,
        access: Access,
        downstream: Option<RetirementHandle>,
    ) -> Option<Box<dyn AgentSession>> {
        let remote_addr = access.request.from;
        let route = LoginRoute {
            resource: Some(access.request.key.clone()),
            ..LoginRoute::default()
        };
        let context = ConnectionContext::new(self.clone(), protocol, remote_addr, route);

        let caller = LoginCaller {
            server: self.clone(),
            protocol,
            name: access.caller_name(),
            access,
            is_routed_by_database: false,
            downstream,
        };

        let result = self.protocols[&protocol]
            .frontend
            .handshake_tunneled(client, &caller, &context)
            .await;
        report_handshake_error(result, remote_addr)
    }
}

/// Counts and logs a failed handshake.
fn report_handshake_error<T>(
    result: Result<Option<T>, HandshakeError>,
    remote_addr: SocketAddr,
) -> Option<T> {
    result.unwrap_or_else(|error| {
        if !is_disconnect(&*error) {
            count_rejected_request("login_protocol_error");
        }
        debug!(%remote_addr, error = &*error as &dyn Error, "database login failed");
        None
    })
}

/// Prefixes a cancel key with the protocol's name, so that keys of different protocols cannot
/// collide.
fn scoped_cancel_key(protocol: LoginProtocol, key: &[u8]) -> Bytes {
    [protocol.as_str().as_bytes(), b"/", key].concat().into()
}
