//! The gateway's side of a login protocol.
//!
//! A protocol implements [`Frontend`]. The gateway implements [`FrontendContext`],
//! [`AuthorizedCaller`] and [`AgentSession`]. Each of the three is obtained from the previous one,
//! so a frontend cannot open a session for a client that has not authenticated.

use std::{error::Error, fmt::Debug, io, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use rustls::ServerConfig;
use tokio::{io::AsyncWriteExt, net::TcpStream, time::timeout};
use warren_core::timeouts;
use warren_net::tls::TlsStream;
use warren_tunnel::{ResetReason, SessionError, SessionStream};

use crate::{
    activity::ActivityTracker,
    rejection::{Rejection, RejectionKind},
    stream::{ByteStream, DynStream, ProxyStream},
};

/// Time from accepting a connection until its client must have authenticated. The gateway enforces
/// it.
pub const LOGIN_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for one step of a login. Shorter than [`LOGIN_TIMEOUT`], so that the client gets an
/// error message.
pub(crate) const AUTHENTICATION_TIMEOUT: Duration = timeouts::before(LOGIN_TIMEOUT, 5_000);
/// Timeout for the agent's part of a login. The agent and the tunnel have their own, shorter ones.
pub(crate) const SITE_TIMEOUT: Duration = Duration::from_secs(60);
/// The first byte of a TLS connection: the `handshake` content type (RFC 8446, section 5.1).
pub const TLS_HANDSHAKE: u8 = 0x16;

/// A protocol violation or I/O error that ends a handshake. The gateway counts and logs it.
pub type HandshakeError = Box<dyn Error + Send + Sync>;
/// A function that translates the connection ID that a client was given (an alias) to the server's
/// real ID. See [`AgentSession::register_connection_id_alias`].
pub type AliasResolver = Box<dyn Fn(u32) -> BoxFuture<'static, Option<u32>> + Send>;

/// Plays the server's role in a client's login. One instance serves all connections of a gateway.
///
/// A connection goes through these phases:
///
/// 1. **Detect.** The gateway selects the frontend by the resource's port, by SNI, or on its main
///    port by [`Self::recognizes_first_byte`] or [`Self::alpn`].
/// 2. **Authenticate.** [`Self::handshake`] negotiates TLS, reads the token and calls
///    [`FrontendContext::authenticate`]. Until that succeeds, the gateway cancels the handshake
///    after [`LOGIN_TIMEOUT`] or when it evicts the connection. The frontend must bound the size of
///    what it reads.
/// 3. **Open.** The frontend calls [`AuthorizedCaller::open_session`] with a preface that tells the
///    [`Backend`](crate::backend::Backend) what the client requested. The preface must not contain
///    the token. From here on, the frontend sets its own timeouts.
/// 4. **Reject or proxy.** The frontend either encodes a [`Rejection`] and calls
///    [`send_rejection`], or returns the session, and the gateway copies bytes until it ends or the
///    token is revoked.
#[async_trait]
pub trait Frontend: Debug + Send + Sync {
    /// Returns whether a connection to the main port that starts with this byte uses this protocol.
    /// Must be `false` for [`TLS_HANDSHAKE`] and for the bytes that other protocols claim.
    fn recognizes_first_byte(&self, _first_byte: u8) -> bool {
        false
    }

    /// Returns the ALPN protocol IDs that the gateway accepts for this protocol.
    fn alpn(&self) -> &'static [&'static str] {
        &[]
    }

    /// Returns the most data that the protocol's clients can take in one TLS record, in bytes, if
    /// that is less than TLS allows.
    fn max_tls_record_len(&self) -> Option<usize> {
        None
    }

    /// Authenticates a client and opens its session. Returns `None` if the client was rejected, has
    /// disconnected, or needs no session.
    ///
    /// # Errors
    ///
    /// Fails if the client violates the protocol and cannot be sent an error message.
    async fn handshake(
        &self,
        client: ClientConnection,
        gateway: &dyn FrontendContext,
    ) -> Result<Option<Established>, HandshakeError>;

    /// Like [`Self::handshake`], for a caller that has already authenticated to a caller tunnel or
    /// with HTTP `CONNECT`. The stream is encrypted by other means, so the frontend declines TLS
    /// and requires no password. It sets its own timeouts.
    ///
    /// # Errors
    ///
    /// Fails if the client violates the protocol and cannot be sent an error message.
    async fn handshake_tunneled(
        &self,
        client: &mut DynStream,
        caller: &dyn AuthorizedCaller,
        gateway: &dyn FrontendContext,
    ) -> Result<Option<Box<dyn AgentSession>>, HandshakeError>;

    /// Reads as much of a login as the protocol requires before an error, and returns the encoded
    /// `rejection`, which is empty if it had to be sent over TLS.
    ///
    /// Returns `None` if the client does not speak this protocol. `warren connect` uses this when
    /// it cannot open a session, and sets the timeout.
    async fn prepare_rejection(
        &self,
        client: &mut DynStream,
        rejection: &Rejection,
    ) -> Option<Bytes>;
}

/// What the gateway offers a frontend before the client has authenticated. There is one per
/// connection.
#[async_trait]
pub trait FrontendContext: Send + Sync {
    /// Performs a TLS server handshake. On the main port, the client's SNI then selects the
    /// resource.
    async fn accept_tls(&self, socket: TcpStream) -> io::Result<TlsStream>;

    /// Returns a TLS 1.2 configuration, for protocols that wrap the handshake in their own packets.
    fn tls12_config(&self) -> Arc<ServerConfig>;

    /// Verifies the credential, selects the resource and checks that the caller may use it.
    ///
    /// # Errors
    ///
    /// Returns the rejection to send to the client. The gateway has already counted and logged it.
    async fn authenticate(
        &self,
        credential: ClientCredential<'_>,
        hint: ResourceHint<'_>,
    ) -> Result<Box<dyn AuthorizedCaller>, Rejection>;

    /// Counts a failure that the frontend handles itself instead of returning a [`HandshakeError`].
    fn count_failure(&self, failure: HandshakeFailure);

    /// Returns the greeting that an agent last
    /// [recorded](crate::backend::BackendContext::record_greeting) for the resource, for protocols
    /// in which the server speaks first. Never causes a connection to the server.
    async fn cached_greeting(&self) -> Option<Bytes>;

    /// Opens a session with `preface` if `key` is [registered](AgentSession::register_cancel_key)
    /// on any gateway. The key is the only credential, so requests are rate limited and the result
    /// is not reported.
    async fn forward_cancel(&self, key: &[u8], preface: Bytes);
}

/// An authenticated caller, together with a resource that it may use.
#[async_trait]
pub trait AuthorizedCaller: Send + Sync {
    fn name(&self) -> &str;

    /// Returns whether [`ResourceHint::database`] named the resource. If so, it is not the name of
    /// a database, and the frontend must remove it from the preface.
    fn is_routed_by_database(&self) -> bool;

    /// Returns whether two sessions to the resource can reach different targets.
    fn has_fallback_targets(&self) -> bool;

    /// Opens a session on an agent, which passes `preface` to the backend.
    ///
    /// # Errors
    ///
    /// Returns the rejection to send to the client if no agent opens the session.
    async fn open_session(&self, preface: Bytes) -> Result<Box<dyn AgentSession>, Rejection>;

    /// Replaces the resource's [cached greeting](FrontendContext::cached_greeting).
    fn update_cached_greeting(&self, greeting: Bytes);
}

/// An open session to the backend. Dropping it resets the session.
pub trait AgentSession: Debug + Send {
    /// Returns the stream to the backend, for the rest of the login.
    fn stream(&mut self) -> &mut SessionStream;

    /// Makes [`FrontendContext::forward_cancel`] accept `key` until this session ends.
    fn register_cancel_key(&mut self, key: &[u8]);

    /// Maps `alias` to the server's `connection_id` until this session ends. The returned resolver
    /// finds the aliases of this caller's sessions to this resource and `server` on any gateway,
    /// and no others. `server` tells the resource's targets apart, each of which numbers its
    /// connections independently.
    fn register_connection_id_alias(
        &mut self,
        alias: u32,
        connection_id: u32,
        server: u64,
    ) -> AliasResolver;

    /// Lets the gateway close the session between two transactions. `tracker` sees all bytes that
    /// are copied after the handshake.
    fn track_activity(&mut self, tracker: Box<dyn ActivityTracker>);

    /// Records that the session has ended before the result of the login arrived, and returns the
    /// client's rejection. `error` is what reading from [`Self::stream`] has returned.
    fn fail_login(&mut self, error: &io::Error) -> Rejection;

    /// Closes the session normally.
    fn finish(self: Box<Self>);

    /// Copies bytes between the client and the session. The gateway calls this after the handshake.
    fn splice(self: Box<Self>, client: ProxyStream) -> BoxFuture<'static, ()>;

    /// Like [`Self::splice`], for a client on a caller tunnel.
    fn relay(self: Box<Self>, client: SessionStream) -> BoxFuture<'static, ()>;

    /// Like [`Self::splice`] but slower, for a frontend that must filter a tunneled client's bytes.
    /// The frontend calls this itself, and its handshake then returns no session.
    fn copy<'a>(self: Box<Self>, client: &'a mut (dyn ByteStream + 'a)) -> BoxFuture<'a, ()>;
}

/// A challenge response that proves possession of a token without revealing it.
pub trait TokenProof: Sync {
    /// Returns whether the proof was made with the token that has this SHA-256 hash and stored
    /// verifier.
    fn verify(&self, token_hash: &[u8; 32], verifier: &str) -> bool;
}

/// A newly accepted connection.
#[derive(Debug)]
pub enum ClientConnection {
    /// Nothing has been read yet.
    Tcp(TcpStream),
    /// The client connected to the main port with TLS, and its SNI or ALPN ID selected the
    /// protocol.
    Tls(Box<TlsStream>),
}

/// The result of a successful handshake.
#[derive(Debug)]
pub struct Established {
    pub session: Box<dyn AgentSession>,
    pub client: ProxyStream,
}

/// What a client presents to authenticate.
#[allow(missing_debug_implementations, reason = "holds a token")]
pub enum ClientCredential<'a> {
    Missing,
    Token(&'a str),
    Proof {
        caller: &'a str,
        proof: &'a dyn TokenProof,
    },
}

/// Fields of a login that can name its resource. Each may be empty.
#[derive(Debug, Clone, Copy, Default)]
pub struct ResourceHint<'a> {
    /// The user name or bind DN. If it names a resource, the login succeeds for no other.
    pub user: &'a str,
    /// The host name that the client says it connected to.
    pub host: &'a str,
    /// The requested database, which may be a resource's name.
    pub database: &'a str,
}

/// Why a handshake failed, for the gateway's metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HandshakeFailure {
    Protocol,
    Timeout,
    /// The client relies on a capability in the cached greeting that the server no longer has.
    OutdatedGreeting,
}

/// Counts a client that did not authenticate in time, and returns its rejection.
pub(crate) fn timeout_rejection(gateway: &dyn FrontendContext) -> Rejection {
    gateway.count_failure(HandshakeFailure::Timeout);
    Rejection::new(RejectionKind::Forbidden, "timed out waiting for a token")
}

/// Returns whether a read from [`AgentSession::stream`] has failed because the agent is gone. A login has
/// no effects, so it can be repeated on a new session.
pub(crate) fn is_agent_lost(error: &io::Error) -> bool {
    let reason = SessionError::from_io_error(error).map(|reset| reset.reason);
    matches!(
        reason,
        Some(ResetReason::TunnelLost | ResetReason::PeerRestarted)
    )
}

/// Sends an encoded [`Rejection`] and closes the stream.
pub async fn send_rejection(stream: &mut impl ByteStream, encoded: &[u8]) {
    if stream.write_all(encoded).await.is_ok() && stream.flush().await.is_ok() {
        close_gracefully(stream).await;
    }
}

/// Shuts the stream down and waits briefly for the client to do the same. Closing a socket that has
/// unread bytes resets it, and the client would lose the last message.
pub(crate) async fn close_gracefully(stream: &mut impl ByteStream) {
    let _ = stream.shutdown().await;
    let _ = timeout(
        timeouts::CLOSE,
        tokio::io::copy(stream, &mut tokio::io::sink()),
    )
    .await;
}
