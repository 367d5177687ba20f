//! The agent's side of a login protocol.
//!
//! A protocol implements [`Backend`], and the agent implements [`BackendContext`]. The agent keeps
//! control of the egress policy, the secret policy and account lockout protection.

use std::fmt::Debug;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::net::TcpStream;
use warren_core::{config::LoginTarget, net::destination::Target, secret_policy::AuthMethod};
use warren_net::tls::{CertVerification, TargetTlsError};
use warren_tunnel::{OpenResult, ResetReason, SessionError, SessionStream};

use crate::{
    site_account::{LoginError, ServerError, SiteAccount},
    stream::ProxyStream,
};

/// The session preface with which a gateway requests the [server greeting that an agent has
/// cached](BackendContext::record_greeting). The agent responds without connecting to the server,
/// and sends nothing if it has no greeting.
pub const CACHED_GREETING: &[u8] = b"cached-greeting";

/// Plays the client's role in a login, with the site's account.
///
/// A session goes through these phases:
///
/// 1. **Connect.** The agent connects to the target and checks the preface with
///    [`Self::recognizes_preface`].
/// 2. **Log in.** [`Self::log_in`] negotiates TLS and authenticates, within the session's deadline.
///    The preface comes from the gateway, which the site does not trust with its secrets, so the
///    backend must validate it. The backend [releases](crate::site_account::Password::release) the
///    password only after the server has chosen a method, and sends nothing derived from it if that
///    fails.
/// 3. **Proxy.** The agent sends the server's response to the client and then copies bytes.
///
/// If the server rejects the password, the agent retries with a newer value of the secret, or with
/// the last one that worked. Repeated rejections suspend the account's logins.
#[async_trait]
pub trait Backend: Debug + Send + Sync {
    /// Returns whether sessions refuse writes if [`BackendContext::is_read_only`] says so.
    fn enforces_read_only(&self) -> bool {
        false
    }

    /// Returns the protocol's safest authentication method. If a secret's policy refuses even this
    /// method, the login fails early.
    fn safest_auth_method(&self) -> AuthMethod;

    /// Returns whether servers commonly lock an account after a few wrong passwords, and replicate
    /// that count. If so, the agent sends the password on one connection at a time, and counts the
    /// failures at all targets together. Other logins wait from [`BackendContext::account`] until
    /// this one ends, so the backend should call that last.
    fn servers_lock_accounts(&self) -> bool {
        false
    }

    /// Returns whether servers block a host that abandons many connections before logging in. If
    /// so, the agent connects only when it has a password to try, and limits failed handshakes.
    fn servers_block_hosts(&self) -> bool {
        false
    }

    /// Returns whether the session preface belongs to this protocol. A mismatch means that the
    /// gateway and the agent have different revisions of the resource's config.
    fn recognizes_preface(&self, preface: &[u8]) -> bool;

    /// Returns whether the preface only cancels another session's query. Such a request does not
    /// count toward the resource's session limit, and is sent to all of its targets.
    fn is_cancel_request(&self, _preface: &[u8]) -> bool {
        false
    }

    /// Logs in on behalf of the caller whose request is in `preface`.
    ///
    /// # Errors
    ///
    /// Returns [`LoginError::Server`] if the server rejects the login. The client receives that
    /// error unless it concerns the password. After any other error, the gateway may try another
    /// agent.
    async fn log_in(
        &self,
        socket: TcpStream,
        preface: &[u8],
        agent: &mut dyn BackendContext,
    ) -> Result<LoginOutcome, LoginError>;

    /// Logs in and out again, as a health check.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::log_in`]. A server error that concerns neither the password nor the
    /// account counts as healthy, unless the agent [requires a
    /// session](BackendContext::requires_session). If it [requires a writable
    /// server](BackendContext::requires_writable), a read-only one is [`LoginError::NotWritable`].
    async fn probe(
        &self,
        socket: TcpStream,
        agent: &mut dyn BackendContext,
    ) -> Result<(), LoginError>;
}

/// What the agent offers a backend. There is one per login.
#[async_trait]
pub trait BackendContext: Send + Sync {
    /// Returns whether the policy of the account that has logged in forbids writes.
    fn is_read_only(&self) -> bool {
        false
    }

    /// Returns whether a probe must get as far as a caller's session would.
    fn requires_session(&self) -> bool;

    /// Returns whether the resource's health check requires a server that accepts writes.
    fn requires_writable(&self) -> bool;

    /// Returns the resource's settings, with the most recently connected server as the target.
    fn resource(&self) -> &LoginTarget;

    /// Opens another connection, for example to follow a redirect. The other methods then apply to
    /// `target`.
    ///
    /// # Errors
    ///
    /// Fails if the egress policy denies the target or the connection fails.
    async fn connect(&mut self, target: Target) -> Result<TcpStream, LoginError>;

    /// Returns the resource's TLS settings.
    ///
    /// # Errors
    ///
    /// Fails if the resource's CA bundle is unavailable or its policy refuses this use.
    async fn tls(&self) -> Result<TlsSettings, LoginError>;

    /// Records the database that the caller has named, if servers can authenticate each one
    /// differently. A rejected password is then suspended only for that database. Call this before
    /// [`Self::account`].
    fn record_requested_database(&mut self, database: &[u8]);

    /// Returns the site's account, with a password that enforces its secret policy. Until the
    /// result of this attempt is known, the account's other logins may have to wait.
    ///
    /// # Errors
    ///
    /// Fails if the secret is unavailable, its policy refuses every method, or the server recently
    /// rejected it.
    async fn account(&mut self) -> Result<SiteAccount, LoginError>;

    /// Records that the server rejected the password with `error`, and opens a connection on which
    /// to try another. Only a [`PendingLogin`] needs this, because the agent repeats other logins
    /// itself.
    ///
    /// # Errors
    ///
    /// Fails if there is no other password to try, or the connection fails.
    async fn reconnect_after_rejection(
        &mut self,
        error: ServerError,
    ) -> Result<TcpStream, LoginError>;

    /// Records that the server accepted the password, and opens a connection for a login to another
    /// database. That login counts as an attempt of its own.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::connect`].
    async fn reconnect_after_login(&mut self) -> Result<TcpStream, LoginError>;

    /// Stores the server's greeting, which gateways send to clients that have not authenticated
    /// yet.
    fn record_greeting(&self, greeting: Bytes);

    /// Returns whether the server has recently refused a login that asked for TCP keepalives.
    fn refuses_keepalives(&self) -> bool;

    /// Records that the server has refused such a login, and accepted the same one without them.
    fn record_refused_keepalives(&self);
}

/// The second half of a login that needs an exchange with the frontend, because the server speaks
/// first.
#[async_trait]
pub trait PendingLogin: Debug + Send {
    /// Completes the login on the accepted session. Sets its own timeouts.
    ///
    /// # Errors
    ///
    /// Fails like [`Backend::log_in`], but the gateway does not try another agent. See
    /// [`abort_login`].
    async fn finish(
        self: Box<Self>,
        session: &mut SessionStream,
        agent: &mut dyn BackendContext,
    ) -> Result<LoginOutcome, LoginError>;
}

/// Resets an accepted session whose [`PendingLogin`] has failed, with what would otherwise have
/// been the response to the open request.
pub fn abort_login(session: &SessionStream, result: OpenResult, cause: &str) {
    session.reset(
        ResetReason::TargetReset,
        &format!("{}: {cause}", result.as_str()),
    );
}

/// Returns the result and the cause if `reset` comes from [`abort_login`].
pub fn parse_aborted_login(reset: &SessionError) -> Option<(OpenResult, &str)> {
    if reset.reason != ResetReason::TargetReset {
        return None;
    }

    let (code, cause) = reset.detail.split_once(": ")?;
    let mut failures = OpenResult::ALL
        .iter()
        .filter(|result| **result != OpenResult::Ok);
    Some((*failures.find(|result| result.as_str() == code)?, cause))
}

/// The result of [`Backend::log_in`].
#[derive(Debug)]
pub enum LoginOutcome {
    /// The client receives `response`, and then whatever the server sends on `stream`.
    LoggedIn {
        stream: ProxyStream,
        response: Bytes,
    },
    /// The agent accepts the session and then completes the login.
    Pending(Box<dyn PendingLogin>),
    /// The request is complete and has no response, like a query cancellation.
    Done,
}

/// How to secure the connection to a target. The default is no TLS.
#[derive(Debug, Default)]
pub struct TlsSettings {
    /// How to verify the server's certificate, or `None` to connect without TLS.
    pub verification: Option<CertVerification>,
    /// Whether the login fails if the server does not support TLS.
    pub required: bool,
}

impl TlsSettings {
    /// Converts a failed handshake. If TLS is optional, the error says how to connect without it.
    pub(crate) fn explain_failure(&self, error: TargetTlsError) -> LoginError {
        if self.required {
            LoginError::Tls(error)
        } else {
            LoginError::OptionalTls(error)
        }
    }
}
