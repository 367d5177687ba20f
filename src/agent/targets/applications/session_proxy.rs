//! Proxies the HTTP requests of one session to an application, folder or command set.

use std::{fmt, future::poll_fn, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::FutureExt;
use http_body_util::BodyExt;
use hyper::{
    Request, Response, StatusCode,
    body::{Body as _, Incoming},
    header::{self, HeaderName, HeaderValue},
    http::request,
    server::conn::{http1, http2},
    service::service_fn,
    upgrade::{OnUpgrade, on},
};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use thiserror::Error;
use tokio::{
    io::{AsyncWriteExt, copy_bidirectional},
    time::timeout,
};
use warren_agent_records::audit_log::AuditedSession;
use warren_core::config::{HostHeader, HttpCredentials, HttpTls};
use warren_net::{log_sampling::failed_session_sampler, sampled, tls::TlsFailure};
use warren_protocols::http::{
    CALLER_HEADER, ConnectionReuse, ERROR_HEADER, MAX_HEADERS, OriginRewriter, SESSION_HEADER,
    UnsafeRequest, UpstreamRoute, error_header_value, has_unsupported_transfer_coding,
    is_replayable, is_service_failure, record_body, remove_header_all_spellings,
    sanitize_credentialed_request, uses_connection_bound_auth,
};
use warren_tunnel::{
    OpenResult, ResetReason, SessionError, SessionStream,
    splice::{SpliceOutcome, SpliceReport},
};

use super::{
    Application, ApplicationClient, ResourceSecrets, Upstream, UpstreamConnection,
    connection::Body, credentials::RequestCredential, full_body, ntlm,
    response_counters::ResponseCounters,
};
use crate::logins::LoginFailure;

mod site_login;

/// How long to wait, after a session ends, for its connection to become idle so that it can return
/// to the pool.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
const HTTP2_WINDOW: u32 = 4 << 20;
/// Maximum number of response bytes that are buffered while the gateway is not reading.
const MAX_BUFFER_LEN: usize = 64 << 10;

/// A connection to an application, for the requests of one session.
pub struct HttpSessionProxy {
    pub(super) applications: ApplicationClient,
    pub(super) upstream: Upstream,
    pub(super) is_http2: bool,
    /// The secrets for the first request. Later requests reload them.
    pub(super) secrets: ResourceSecrets,
    pub(super) time_limit: Duration,
    /// Returns whether the resource is unchanged since the session began.
    pub(super) is_current: IsCurrent,
    /// Readdresses the requests, if the connection is not to the resource's first target.
    pub fallback_rewriter: Option<OriginRewriter>,
    /// Whether the connection may stay open for another session after this one ends.
    pub may_pool: bool,
    /// Set once the session is accepted.
    pub audit: Option<AuditedSession>,
    pub(super) counters: ResponseCounters,
    pub(super) state: Mutex<ProxyState>,
}

pub(crate) type IsCurrent = Box<dyn Fn() -> bool + Send + Sync>;

/// What a request carries in the header for the site's credential.
enum CredentialHeader {
    Value(HeaderName, HeaderValue),
    /// Nothing, because the server has not asked for NTLM.
    NtlmNotRequested,
}

impl CredentialHeader {
    fn name(&self) -> &HeaderName {
        static NTLM_HEADER: HeaderName = header::AUTHORIZATION;

        match self {
            Self::Value(name, _) => name,
            Self::NtlmNotRequested => &NTLM_HEADER,
        }
    }
}

/// Whether the server has refused this request when it was sent without a credential.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SendAttempt {
    First,
    AfterRefusal,
}

/// The error for a session whose resource, secrets or target address have changed since it opened,
/// or that cannot reconnect. The request is unsent or safe, so the gateway may send it again.
#[derive(Debug, Error)]
#[error("the resource's config has changed, or its target is no longer reachable")]
struct StaleSession;

/// Why the application did not respond to a request.
#[derive(Debug, Error)]
enum RequestError {
    #[error(transparent)]
    Unsafe(#[from] UnsafeRequest),
    #[error(transparent)]
    Login(#[from] LoginFailure),
    #[error("{}", describe_error(.0))]
    Transport(hyper::Error),
    #[error("the upstream connection is closed")]
    ConnectionClosed,
    #[error(transparent)]
    Ntlm(#[from] ntlm::NtlmLoginError),
    #[error("the server asked for NTLM only after reading a body too large to resend")]
    BodyTooLarge,
    #[error("the response has a Transfer-Encoding other than chunked")]
    UnsupportedCoding,
    /// Its handshake would need one upstream connection for as long as the caller's own lasts.
    #[error(
        "a caller's own NTLM login needs a TCP resource; or set `ntlm=on` to use a site account"
    )]
    CallerNtlm,
    #[error(transparent)]
    Stale(#[from] StaleSession),
}

#[derive(Debug, Default)]
pub(super) struct ProxyState {
    connection: Option<UpstreamConnection>,
    /// Set if the application has switched protocols.
    upgrade: Option<OnUpgrade>,
    /// The connection must not carry another request, for example because NTLM has authenticated
    /// it.
    must_close: bool,
    /// Whether the session has already served a request.
    has_served_request: bool,
}

impl ProxyState {
    pub(super) fn new(connection: UpstreamConnection) -> Self {
        Self {
            connection: Some(connection),
            ..Self::default()
        }
    }

    /// Keeps the connection from carrying another request. This cannot be undone.
    const fn mark_for_close(&mut self) {
        self.must_close = true;
    }

    /// Returns whether the session must end after the current response.
    fn is_closing(&self) -> bool {
        self.must_close
            || self
                .connection
                .as_ref()
                .is_some_and(UpstreamConnection::is_expired)
    }
}

impl fmt::Debug for HttpSessionProxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpSessionProxy")
            .field("upstream", &self.upstream)
            .finish_non_exhaustive()
    }
}

impl HttpSessionProxy {
    /// Creates a proxy for the one request of a health check. It is neither pooled nor audited.
    pub(super) fn for_check(
        applications: ApplicationClient,
        upstream: Upstream,
        secrets: ResourceSecrets,
        connection: UpstreamConnection,
        time_limit: Duration,
    ) -> Self {
        Self {
            applications,
            upstream,
            is_http2: false,
            secrets,
            time_limit,
            is_current: Box::new(|| false),
            fallback_rewriter: None,
            may_pool: false,
            audit: None,
            counters: ResponseCounters::new(""),
            state: Mutex::new(ProxyState::new(connection)),
        }
    }

    /// Returns the address of the application, or `None` for a folder or a command set.
    pub fn peer_address(&self) -> Option<std::net::IpAddr> {
        self.state.lock().connection.as_ref()?.peer_address()
    }

    /// Serves the session's requests until it ends. `public_id` is the session ID of the first one.
    pub async fn serve(self, session: SessionStream, public_id: Arc<str>) -> SpliceReport {
        let proxy = Arc::new(self);
        let meter = session.meter();
        let service_proxy = proxy.clone();
        let service = service_fn(move |request| {
            let proxy = service_proxy.clone();
            let public_id = public_id.clone();
            Box::pin(async move { proxy.handle_request(request, &public_id).await })
        });

        let end = if proxy.is_http2 {
            let builder = http2_server();
            let connection = builder.serve_connection(TokioIo::new(session), service);
            // The gateway closes the connection.
            drop(connection.await);
            SpliceOutcome::Finished
        } else {
            let builder = http1_server(&proxy.upstream);
            let mut connection = builder.serve_connection(TokioIo::new(session), service);
            let served = poll_fn(|cx| connection.poll_without_shutdown(cx)).await;
            let parts = connection.into_parts();
            proxy
                .close_or_relay_upgrade(parts.io.into_inner(), parts.read_buf, served)
                .await
        };

        if proxy.may_pool {
            proxy.return_connection_to_pool();
        }

        SpliceReport {
            to_socket: meter.received(),
            from_socket: meter.sent(),
            end,
        }
    }

    async fn close_or_relay_upgrade(
        &self,
        mut session: SessionStream,
        buffered: Bytes,
        served: hyper::Result<()>,
    ) -> SpliceOutcome {
        if let Err(error) = served {
            return self.end_after_error(session, error).await;
        }

        let upgrade = self.state.lock().upgrade.take();
        let Some(upgrade) = upgrade else {
            session.close_after_delivery().await;
            return SpliceOutcome::Finished;
        };

        let copy = async {
            let mut application = TokioIo::new(upgrade.await.map_err(std::io::Error::other)?);
            application.write_all(&buffered).await?;
            copy_bidirectional(&mut session, &mut application).await
        };
        match copy.await {
            Ok(_) => SpliceOutcome::Finished,
            Err(error) => SpliceOutcome::Socket(error),
        }
    }

    /// Closes or resets a session whose HTTP/1.1 connection has failed with `error`.
    async fn end_after_error(&self, session: SessionStream, error: hyper::Error) -> SpliceOutcome {
        // A session that the caller has reset is not the target's failure.
        if let Some(reset) = session.wait_for_reset().now_or_never() {
            return SpliceOutcome::Session(reset);
        }

        // hyper calls the errors of a response body and of the service "user" errors.
        let cause = if error.is_user() {
            std::error::Error::source(&error)
        } else {
            None
        };
        if cause.is_some_and(<dyn std::error::Error>::is::<StaleSession>) {
            session.close_gracefully().await;
            return SpliceOutcome::Finished;
        }

        let detail = match cause {
            Some(cause) => match cause.downcast_ref::<hyper::Error>() {
                Some(cause) => format!(
                    "{} sent an incomplete or malformed body ({})",
                    self.upstream,
                    describe_error(cause)
                ),
                None => cause.to_string(),
            },
            None => error.to_string(),
        };

        let reason = ResetReason::TargetReset;
        session.reset(reason, &detail);
        SpliceOutcome::Session(SessionError {
            reason,
            detail,
            by_peer: false,
        })
    }

    async fn handle_request(
        &self,
        request: Request<Incoming>,
        first_id: &str,
    ) -> Result<Response<Body>, StaleSession> {
        let (mut head, body) = request.into_parts();
        let later_id = head.headers.remove(SESSION_HEADER);
        let session = later_id
            .as_ref()
            .and_then(|id| id.to_str().ok())
            .unwrap_or(first_id);
        let sampler = failed_session_sampler(head.headers.contains_key(CALLER_HEADER));

        let is_first = !std::mem::replace(&mut self.state.lock().has_served_request, true);
        let secrets = self.begin_request(&mut head, is_first).await?;

        // The gateway keeps no copy of a session's first body.
        let may_resend = !is_first || (head.method.is_safe() && body.is_end_stream());
        let allowed = match self.upstream.application() {
            Some(application) => {
                secrets.check_request(&application.key.target, &head, !body.is_end_stream())
            }
            None => Ok(()),
        };
        let result = match allowed {
            Ok(()) => self.send_for_caller(head, body, &secrets).await,
            Err(refusal) => Err(refusal.into()),
        };

        let response = match result {
            Ok(response) if !self.has_ntlm() && ntlm::has_challenge(response.headers()) => {
                self.state.lock().mark_for_close();
                RequestError::CallerNtlm.to_response(&self.upstream)
            }
            Ok(mut response) => {
                if self.upstream.application().is_none() && is_service_failure(response.status()) {
                    let status = response.status().as_u16();
                    sampled!(in sampler, info, %session, target = %self.upstream, status, "request failed");
                }

                self.prepare_response(&mut response);
                response.map(BodyExt::boxed_unsync)
            }
            Err(RequestError::Stale(stale)) if may_resend => return Err(stale),
            Err(error) => {
                sampled!(in sampler, info, %session, target = %self.upstream, %error, "request failed");
                error.to_response(&self.upstream)
            }
        };

        Ok(self.finish_response(response))
    }

    /// Readdresses and audits a request, and returns the secrets to send it with.
    async fn begin_request(
        &self,
        head: &mut request::Parts,
        is_first: bool,
    ) -> Result<ResourceSecrets, StaleSession> {
        if let Some(rewriter) = &self.fallback_rewriter {
            rewriter.readdress_request(head, self.is_http2);
        }

        let secrets = if is_first {
            self.secrets.clone()
        } else {
            self.reload_secrets().await?
        };

        if let Some(audit) = &self.audit {
            audit.record_request(head.method.as_str(), head.uri.path());
        }

        if self.has_ntlm() || !self.may_pool || uses_connection_bound_auth(&head.headers) {
            self.state.lock().mark_for_close();
        }

        Ok(secrets)
    }

    /// Counts a response, and adds `Connection: close` if it is the session's last.
    fn finish_response(&self, mut response: Response<Body>) -> Response<Body> {
        self.counters.record(response.status());

        let is_last = self.state.lock().is_closing();
        if is_last && response.status() != StatusCode::SWITCHING_PROTOCOLS {
            response
                .headers_mut()
                .insert(header::CONNECTION, HeaderValue::from_static("close"));
        }

        response
    }

    fn has_ntlm(&self) -> bool {
        self.upstream
            .application()
            .is_some_and(|app| app.http.has_ntlm())
    }

    /// Adjusts an upstream response for the gateway, and acts on what its status says.
    fn prepare_response(&self, response: &mut Response<Incoming>) {
        if uses_connection_bound_auth(response.headers()) {
            self.state.lock().mark_for_close();
        }

        if let Some(rewriter) = &self.fallback_rewriter {
            rewriter.make_redirects_relative(response.headers_mut());
        }

        // The cached token may have been revoked before its expiry.
        if response.status() == StatusCode::UNAUTHORIZED
            && let Some(application) = self.upstream.application()
            && let Some(HttpCredentials::OAuth(account)) = &application.http.credentials
        {
            self.applications.tokens.invalidate_unless_recent(account);
        }

        // `Transfer-Encoding` takes precedence (RFC 9112, section 6.3), and the gateway would
        // reject both together.
        if response.headers().contains_key(header::TRANSFER_ENCODING) {
            response.headers_mut().remove(header::CONTENT_LENGTH);
        }

        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            self.state.lock().upgrade = Some(on(response));
        }
    }

    /// Reloads the secrets for a later request. Fails if the resource, the target's address, the
    /// egress policy or the TLS secrets have changed.
    async fn reload_secrets(&self) -> Result<ResourceSecrets, StaleSession> {
        let current = self.upstream.application().ok_or(StaleSession)?;
        let key = &current.key;
        let tls = self
            .state
            .lock()
            .connection
            .as_ref()
            .ok_or(StaleSession)?
            .tls_info()
            .clone();
        if !(self.is_current)() || self.applications.targets.dial_rules() != key.rules {
            return Err(StaleSession);
        }

        let unchecked = self
            .state
            .lock()
            .connection
            .as_mut()
            .and_then(|idle| idle.reuse(self.time_limit));
        if !self.applications.is_current_address(key, unchecked).await {
            self.state.lock().mark_for_close();
            return Err(StaleSession);
        }

        let secrets = self
            .applications
            .read_secrets(current)
            .await
            .map_err(|_| StaleSession)?;

        let authorizing = self.applications.release_request_credential(
            current,
            &secrets,
            tls.peer.as_ref(),
            None,
            self.time_limit,
        );
        if tls.secrets != secrets.tls || authorizing.await.is_err() {
            return Err(StaleSession);
        }

        let admitted = self.applications.check_not_suspended(current, &secrets);
        admitted.await.map_err(|_| StaleSession)?;
        Ok(secrets)
    }

    /// Sends the request. If it is safe and a reused connection fails, retries once on a new
    /// connection.
    async fn send_with_retry(
        &self,
        mut head: request::Parts,
        body: Body,
        secrets: &ResourceSecrets,
    ) -> Result<Response<Incoming>, RequestError> {
        let reuse = ConnectionReuse::for_request(&head, &body);
        let prepared = match self.credentialed_route() {
            Some(route) => {
                let length = if body.is_end_stream() {
                    Some(0)
                } else {
                    body.size_hint().exact()
                };
                Some(sanitize_credentialed_request(&mut head, length, route)?)
            }
            None => None,
        };
        let authority = prepared
            .as_ref()
            .map(|prepared| prepared.authority.as_str());

        let mut connection = self.take_connection(reuse, secrets).await?;
        let may_retry = reuse == ConnectionReuse::Always && connection.is_used();
        let retry_head = may_retry.then(|| head.clone());
        let was_recently_used = connection.is_recently_used();

        if let Some(prepared) = &prepared
            && prepared.closes_connection
        {
            self.state.lock().mark_for_close();
        }

        let result = self
            .send_with_site_credentials(&mut connection, head, body, secrets, authority)
            .await;

        let was_closed = was_closed_by_server(&result);
        if was_closed && let Some(application) = self.upstream.application() {
            self.applications.pool.clear(&application.key);
            if was_recently_used {
                self.applications.pool.record_early_close(&application.key);
            }
        }

        let (response, connection) = if was_closed && let Some(head) = retry_head {
            let mut connection = self.reconnect(secrets).await?;
            let empty = full_body("");
            let response = self
                .send_with_site_credentials(&mut connection, head, empty, secrets, authority)
                .await?;
            (response, connection)
        } else {
            (result?, connection)
        };

        if has_unsupported_transfer_coding(response.headers()) {
            self.state.lock().mark_for_close();
            return Err(RequestError::UnsupportedCoding);
        }

        self.state.lock().connection = Some(connection);
        Ok(response)
    }

    /// Takes the session's connection, or replaces it if it may not carry the request.
    async fn take_connection(
        &self,
        reuse: ConnectionReuse,
        secrets: &ResourceSecrets,
    ) -> Result<UpstreamConnection, RequestError> {
        let connection = self.state.lock().connection.take();
        let connection = connection.ok_or(RequestError::ConnectionClosed)?;

        let pool = &self.applications.pool;
        if !connection.is_used()
            || self
                .upstream
                .application()
                .is_none_or(|app| pool.may_reuse(&app.key, &connection, reuse))
        {
            return Ok(connection);
        }

        // The server may handle only one connection at a time.
        drop(connection);
        Ok(self.reconnect(secrets).await?)
    }

    async fn reconnect(
        &self,
        secrets: &ResourceSecrets,
    ) -> Result<UpstreamConnection, StaleSession> {
        // A new session can try other targets and agents, and reports why they failed.
        self.applications
            .connect_upstream(&self.upstream, secrets, self.time_limit)
            .await
            .map_err(|_| StaleSession)
    }

    /// Returns how requests are addressed to the application if the resource uses any secrets, and
    /// `None` otherwise.
    fn credentialed_route(&self) -> Option<UpstreamRoute<'_>> {
        let Application { http, key, .. } = self.upstream.application()?;
        http.secret_names().next().map(|_| UpstreamRoute {
            authority: &key.authority,
            preserve_host: http.host == HostHeader::Preserve,
            is_tls: key.tls != HttpTls::Off,
            is_http2: self.is_http2,
        })
    }

    /// Adds the site's credentials to the request and sends it.
    async fn send_with_site_credentials(
        &self,
        connection: &mut UpstreamConnection,
        head: request::Parts,
        mut body: Body,
        secrets: &ResourceSecrets,
        authority: Option<&str>,
    ) -> Result<Response<Incoming>, RequestError> {
        let mut credential = self
            .build_credential(connection, &head, secrets, authority, SendAttempt::First)
            .await?;
        if matches!(credential, Some(CredentialHeader::NtlmNotRequested)) {
            // `HEAD` needs no NTLM login. Only the real request can safely show whether it does.
            let mut anonymous = head.clone();
            if !is_replayable(&body) {
                anonymous
                    .headers
                    .insert(header::EXPECT, HeaderValue::from_static("100-continue"));
            }

            let (first, recorder) = record_body(body);
            let mut response = self
                .send_request(connection, anonymous, first.boxed_unsync(), credential)
                .await?;
            if response.status() != StatusCode::UNAUTHORIZED
                || !uses_connection_bound_auth(response.headers())
            {
                response
                    .extensions_mut()
                    .insert(site_login::SentAnonymously);
                return Ok(response);
            }

            drop(response);
            body = recorder
                .replay()
                .ok_or(RequestError::BodyTooLarge)?
                .boxed_unsync();

            *connection = self
                .applications
                .connect_upstream(&self.upstream, secrets, self.time_limit)
                .await?;
            credential = self
                .build_credential(
                    connection,
                    &head,
                    secrets,
                    authority,
                    SendAttempt::AfterRefusal,
                )
                .await?;
        }

        self.send_request(connection, head, body, credential).await
    }

    /// Returns the site's credential, if its policies allow this request on this connection.
    async fn build_credential(
        &self,
        connection: &mut UpstreamConnection,
        head: &request::Parts,
        secrets: &ResourceSecrets,
        authority: Option<&str>,
        attempt: SendAttempt,
    ) -> Result<Option<CredentialHeader>, RequestError> {
        let site_credential = match self.upstream.application() {
            Some(application) => {
                let tls = connection.tls_info().clone();
                let peer = tls.peer.as_ref();
                self.applications
                    .release_request_credential(
                        application,
                        secrets,
                        peer,
                        authority,
                        self.time_limit,
                    )
                    .await?
            }
            None => None,
        };

        Ok(match site_credential {
            Some(RequestCredential::Header(name, value)) => {
                Some(CredentialHeader::Value(name, value))
            }
            Some(RequestCredential::Ntlm(account)) => {
                let was_refused = attempt == SendAttempt::AfterRefusal;
                let login = Box::pin(ntlm::log_in(connection, head, &account, was_refused));
                let value = timeout(self.time_limit, login)
                    .await
                    .unwrap_or(Err(ntlm::NtlmLoginError::Timeout))?;

                match value {
                    Some(value) => Some(CredentialHeader::Value(header::AUTHORIZATION, value)),
                    None => Some(CredentialHeader::NtlmNotRequested),
                }
            }
            None => None,
        })
    }

    async fn send_request(
        &self,
        connection: &mut UpstreamConnection,
        mut head: request::Parts,
        body: Body,
        credential: Option<CredentialHeader>,
    ) -> Result<Response<Incoming>, RequestError> {
        if let Some(credential) = &credential {
            remove_header_all_spellings(&mut head.headers, credential.name());
        }
        if let Some(CredentialHeader::Value(name, value)) = &credential {
            head.headers.insert(name, value.clone());
        }

        if self.state.lock().must_close && !self.is_http2 {
            // The server then closes first. An upgrade keeps its own `Connection` header.
            let close = HeaderValue::from_static("close");
            head.headers.entry(header::CONNECTION).or_insert(close);
        }

        let sent = connection.send(Request::from_parts(head, body)).await;
        let mut response = sent.map_err(RequestError::Transport)?;

        if let Some(credential) = &credential {
            // Some servers copy request headers into the response. This goes by name, because
            // matching the value would let the gateway confirm a guess that it had the server
            // reflect.
            remove_header_all_spellings(response.headers_mut(), credential.name());
        }

        Ok(response)
    }

    /// Returns the connection to the pool if it can be reused.
    fn return_connection_to_pool(&self) {
        let ProxyState {
            connection,
            upgrade: None,
            must_close: false,
            ..
        } = std::mem::take(&mut *self.state.lock())
        else {
            return;
        };

        // Only connections to applications are pooled.
        let (Some(mut connection), Some(app)) = (connection, self.upstream.application()) else {
            return;
        };

        let key = app.key.clone();
        let pool = self.applications.pool.clone();
        if connection.is_ready() {
            return pool.put(key, connection);
        }

        tokio::spawn(async move {
            if let Ok(Ok(())) = timeout(RELEASE_TIMEOUT, connection.ready()).await {
                pool.put(key, connection);
            }
        });
    }
}

fn http1_server(upstream: &Upstream) -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder
        // The agent's config file may define a folder or commands differently by the next request.
        .keep_alive(upstream.application().is_some())
        .preserve_header_case(true)
        .auto_date_header(false)
        .max_headers(MAX_HEADERS)
        .max_buf_size(MAX_BUFFER_LEN);
    builder
}

fn http2_server() -> http2::Builder<TokioExecutor> {
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .initial_stream_window_size(HTTP2_WINDOW)
        .initial_connection_window_size(HTTP2_WINDOW);
    builder
}

/// Returns whether `result` suggests that the server closed the connection instead of handling the
/// request.
fn was_closed_by_server(result: &Result<Response<Incoming>, RequestError>) -> bool {
    match result {
        // Some servers send a 408 when they close an idle connection, and it can cross the request.
        Ok(response) => {
            response.status() == StatusCode::REQUEST_TIMEOUT
                && response.headers().contains_key(header::CONNECTION)
        }
        Err(error) => error.is_upstream_failure(),
    }
}

fn describe_error(error: &hyper::Error) -> String {
    // A TLS 1.3 client learns only now that the server has rejected its certificate.
    if let Some(failure) = TlsFailure::find(error) {
        return failure.to_string();
    }
    if error.is_closed() || error.is_canceled() {
        return "the server closed the connection or sent data before the request; check the target port"
            .to_owned();
    }
    if error.is_parse() {
        return format!(
            "the response is not valid HTTP/1.1, or its head exceeds {MAX_HEADERS} headers or 64 KiB ({error}); \
             check the target port and `tls`, or use a TCP resource"
        );
    }

    let source = std::error::Error::source(error).map(|source| format!(": {source}"));
    format!("{error}{}", source.unwrap_or_default())
}

impl RequestError {
    /// Returns whether the exchange with the server failed, which can mean that a reused
    /// connection was no longer usable.
    const fn is_upstream_failure(&self) -> bool {
        match self {
            Self::Transport(_)
            | Self::ConnectionClosed
            | Self::Ntlm(_)
            | Self::BodyTooLarge
            | Self::UnsupportedCoding => true,
            Self::Unsafe(_) | Self::Login(_) | Self::CallerNtlm | Self::Stale(_) => false,
        }
    }

    fn to_response(&self, upstream: &Upstream) -> Response<Body> {
        let (status, reason) = match self {
            Self::Unsafe(UnsafeRequest::Method) => (StatusCode::METHOD_NOT_ALLOWED, "application"),
            Self::Unsafe(UnsafeRequest::Target) => (StatusCode::BAD_REQUEST, "application"),
            Self::CallerNtlm => (StatusCode::FORBIDDEN, "ntlm_not_supported"),
            Self::Login(LoginFailure::NotAllowed(_)) => (
                StatusCode::BAD_GATEWAY,
                OpenResult::SecretNotAllowed.as_str(),
            ),
            Self::Login(failure) if failure.open_result() == OpenResult::Timeout => {
                (StatusCode::GATEWAY_TIMEOUT, "application")
            }
            Self::Login(_)
            | Self::Transport(_)
            | Self::ConnectionClosed
            | Self::Ntlm(_)
            | Self::BodyTooLarge
            | Self::UnsupportedCoding
            | Self::Stale(_) => (StatusCode::BAD_GATEWAY, "application"),
        };

        let text = format!("upstream request to {upstream} failed: {self}\n");
        let message = error_header_value(text.trim());

        let mut response = Response::new(full_body(text));
        *response.status_mut() = status;
        response
            .headers_mut()
            .insert("warren-reason", HeaderValue::from_static(reason));
        response.headers_mut().insert(ERROR_HEADER, message);
        response
    }
}
