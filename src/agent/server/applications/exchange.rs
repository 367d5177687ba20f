//! Proxies the HTTP requests of one session to an application, folder or command set.

use std::{convert::Infallible, fmt, future::poll_fn, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::FutureExt;
use http_body_util::{BodyExt, Empty, Full};
use hyper::{
    Request, Response, StatusCode,
    body::{Body as _, Incoming},
    header::{self, HeaderValue},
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
use warren_core::config::{Credentials, Host, HttpTls};
use warren_protocols::http::{
    HEADERS_MAX, Route, UnsafeRequest, binds_connection, may_repeat, prepare_credentialed, remove_alike,
};
use warren_tunnel::{
    OpenResult, ResetReason, SessionError, SessionStream,
    splice::{SpliceEnd, SpliceReport},
};

use super::{
    Application, Applications, Line, ResourceSecrets, Upstream, answers::Answers, credentials::Addition,
    line::Body, ntlm,
};
use crate::logins::LoginFailure;

/// How long a connection has to become idle after its session ends, to return to the pool.
const FREE_WITHIN: Duration = Duration::from_secs(1);
const WINDOW: u32 = 4 << 20;
/// Maximum number of response bytes that are buffered while the gateway is not reading.
const BUFFER_MAX: usize = 64 << 10;

/// A connection to an application, for the requests of one session.
pub(crate) struct Exchange {
    pub(super) applications: Applications,
    pub(super) upstream: Upstream,
    pub(super) is_http2: bool,
    /// Whether the first request is retried if its pooled connection turns out to be closed.
    pub(super) may_repeat: bool,
    /// The secrets for the first request. Later requests reload them.
    pub(super) secrets: ResourceSecrets,
    pub(super) within: Duration,
    /// Returns whether the resource is unchanged since the session began.
    pub(super) is_current: IsCurrent,
    pub(super) answers: Answers,
    pub(super) state: Mutex<State>,
}

pub(crate) type IsCurrent = Box<dyn Fn() -> bool + Send + Sync>;

/// The resource or its secrets have changed, so the session takes no more requests. The gateway retries on a
/// new one.
#[derive(Debug, Error)]
#[error("the resource's config has changed")]
struct Stale;

/// Why the application did not respond to a request.
#[derive(Debug, Error)]
enum RequestError {
    #[error(transparent)]
    Unsafe(#[from] UnsafeRequest),
    #[error(transparent)]
    Login(#[from] LoginFailure),
    #[error("{0}")]
    Upstream(String),
}

#[derive(Debug, Default)]
pub(super) struct State {
    line: Option<Line>,
    /// Set if the application has switched protocols.
    upgrade: Option<OnUpgrade>,
    /// The connection must not carry another request, for example because NTLM has authenticated it.
    is_bound: bool,
    /// Whether the session has had a request.
    has_begun: bool,
}

impl State {
    pub(super) fn new(line: Line) -> Self {
        Self { line: Some(line), ..Self::default() }
    }
}

impl fmt::Debug for Exchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Exchange").field("upstream", &self.upstream).finish_non_exhaustive()
    }
}

impl Exchange {
    /// Serves the session's requests until it ends.
    pub(crate) async fn serve(self, session: SessionStream) -> SpliceReport {
        let (exchange, meter) = (Arc::new(self), session.meter());
        let passing = exchange.clone();
        let service = service_fn(move |request| {
            let exchange = passing.clone();
            Box::pin(async move { exchange.pass(request).await })
        });
        let end = if exchange.is_http2 {
            let mut builder = http2::Builder::new(TokioExecutor::new());
            builder
                .timer(TokioTimer::new())
                .initial_stream_window_size(WINDOW)
                .initial_connection_window_size(WINDOW);
            // The gateway closes the connection.
            drop(builder.serve_connection(TokioIo::new(session), service).await);
            SpliceEnd::Finished
        } else {
            let mut builder = http1::Builder::new();
            // The agent's config file may define the folder or commands differently by the next request.
            builder.keep_alive(exchange.upstream.application().is_some());
            builder.preserve_header_case(true).auto_date_header(false);
            builder.max_headers(HEADERS_MAX).max_buf_size(BUFFER_MAX);
            let mut connection = builder.serve_connection(TokioIo::new(session), service);
            let served = poll_fn(|cx| connection.poll_without_shutdown(cx)).await;
            let parts = connection.into_parts();
            exchange.finish(parts.io.into_inner(), parts.read_buf, served).await
        };
        exchange.free();
        SpliceReport { to_socket: meter.received(), from_socket: meter.sent(), end }
    }

    async fn finish(&self, mut session: SessionStream, read: Bytes, served: hyper::Result<()>) -> SpliceEnd {
        if let Err(error) = served {
            // A session that the caller has reset is not the target's failure.
            if let Some(cut) = session.cut().now_or_never() {
                return SpliceEnd::Session(cut);
            }
            let (reason, detail) = (ResetReason::TargetReset, error.to_string());
            session.reset(reason, &detail);
            return SpliceEnd::Session(SessionError { reason, detail, by_peer: false });
        }
        let upgrade = self.state.lock().upgrade.take();
        let Some(upgrade) = upgrade else {
            session.part().await;
            return SpliceEnd::Finished;
        };
        let carried = async {
            let mut application = TokioIo::new(upgrade.await.map_err(std::io::Error::other)?);
            application.write_all(&read).await?;
            copy_bidirectional(&mut session, &mut application).await
        };
        carried.await.map_or_else(SpliceEnd::Socket, |_| SpliceEnd::Finished)
    }

    async fn pass(&self, request: Request<Incoming>) -> Result<Response<Body>, Stale> {
        let (head, body) = request.into_parts();
        let is_first = !std::mem::replace(&mut self.state.lock().has_begun, true);
        let (secrets, repeats) = match is_first {
            true => (self.secrets.clone(), self.may_repeat),
            false => (self.renew().await?, may_repeat(&head)),
        };
        let has_ntlm = self.upstream.application().is_some_and(|known| known.http.has_ntlm());
        let mut is_bound = has_ntlm || binds_connection(&head.headers);
        let repeats = repeats && body.is_end_stream();
        let answered = self.send(head, body, &secrets, repeats).await;
        is_bound |= self.state.lock().is_bound;
        let mut response = match answered {
            Ok(mut response) => {
                is_bound |= binds_connection(response.headers());
                if let (StatusCode::UNAUTHORIZED, Some(Credentials::OAuth(account))) = (
                    response.status(),
                    self.upstream.application().and_then(|known| known.http.credentials.as_ref()),
                ) {
                    self.applications.tokens.forget(account);
                }
                if response.headers().contains_key(header::TRANSFER_ENCODING) {
                    // `Transfer-Encoding` takes precedence (RFC 9112, section 6.3), and the gateway would
                    // reject both together.
                    response.headers_mut().remove(header::CONTENT_LENGTH);
                }
                if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                    self.state.lock().upgrade = Some(on(&mut response));
                }
                response.map(BodyExt::boxed_unsync)
            }
            Err(error) => {
                tracing::debug!(target = %self.upstream, %error, "upstream request failed");
                error.to_response(&self.upstream)
            }
        };
        self.answers.count(response.status());
        let is_last = is_bound || self.state.lock().line.as_ref().is_some_and(Line::is_old);
        if is_last && response.status() != StatusCode::SWITCHING_PROTOCOLS {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        self.state.lock().is_bound = is_bound;
        Ok(response)
    }

    /// Reloads the secrets for a later request. Fails if the resource, the egress policy or the TLS secrets
    /// have changed.
    async fn renew(&self) -> Result<ResourceSecrets, Stale> {
        let Application { http, key } = self.upstream.application().ok_or(Stale)?;
        let now = self.applications.application(&key.resource, &key.target, http, self.is_http2);
        let handshake = self.state.lock().line.as_ref().map(|line| line.handshake().clone()).ok_or(Stale)?;
        if !(self.is_current)() || now.key != *key {
            return Err(Stale);
        }
        let secrets = self.applications.read_secrets(&now).await.map_err(|_| Stale)?;
        let authorizing =
            self.applications.authorize(&now, &secrets, handshake.peer.as_ref(), None, self.within);
        if handshake.secrets != secrets.tls || authorizing.await.is_err() {
            return Err(Stale);
        }
        Ok(secrets)
    }

    /// Sends the request. If `may_retry` is set and the connection fails, retries once on a new connection.
    async fn send(
        &self,
        mut head: request::Parts,
        body: Incoming,
        secrets: &ResourceSecrets,
        may_repeat: bool,
    ) -> Result<Response<Incoming>, RequestError> {
        let prepared = match self.credentialed_route() {
            Some(route) => {
                let length = if body.is_end_stream() { Some(0) } else { body.size_hint().exact() };
                Some(prepare_credentialed(&mut head, length, route)?)
            }
            None => None,
        };
        let authority = prepared.as_ref().map(|prepared| prepared.authority.as_str());
        let again = may_repeat.then(|| head.clone());
        let line = self.state.lock().line.take();
        let mut line =
            line.ok_or_else(|| RequestError::Upstream("the upstream connection is closed".to_owned()))?;
        self.state.lock().is_bound |= prepared.as_ref().is_some_and(|prepared| prepared.is_last);
        let answered = self.ask(&mut line, head, body.boxed_unsync(), secrets, authority).await;
        let (response, line) = match (answered, again) {
            (Ok(response), _) => (response, line),
            (Err(RequestError::Upstream(_)), Some(head)) => {
                let mut line = self.applications.dial(&self.upstream, secrets, self.within).await?;
                let empty = Empty::new().map_err(|never: Infallible| match never {}).boxed_unsync();
                (self.ask(&mut line, head, empty, secrets, authority).await?, line)
            }
            (Err(error), _) => return Err(error),
        };
        self.state.lock().line = Some(line);
        Ok(response)
    }

    /// Returns `None` unless requests use the site's credentials or client certificate.
    fn credentialed_route(&self) -> Option<Route<'_>> {
        let Application { http, key } = self.upstream.application()?;
        http.secrets().next().map(|_| Route {
            authority: &key.authority,
            preserve_host: http.host == Host::Keep,
            is_tls: key.tls != HttpTls::Off,
            is_http2: self.is_http2,
        })
    }

    /// Adds the site's credentials, if their policies allow this request on this connection, and sends it.
    async fn ask(
        &self,
        line: &mut Line,
        mut head: request::Parts,
        body: Body,
        secrets: &ResourceSecrets,
        authority: Option<&str>,
    ) -> Result<Response<Incoming>, RequestError> {
        let addition = match self.upstream.application() {
            Some(application) => {
                let handshake = line.handshake().clone();
                let peer = handshake.peer.as_ref();
                self.applications.authorize(application, secrets, peer, authority, self.within).await?
            }
            None => None,
        };
        let credential = match addition {
            Some(Addition::Header(name, value)) => Some((name, Some(value))),
            Some(Addition::Ntlm(account)) => {
                let login = timeout(self.within, ntlm::log_in(line, &head, &account)).await;
                let login = login.unwrap_or(Err(ntlm::NtlmLoginError::Timeout));
                Some((
                    header::AUTHORIZATION,
                    login.map_err(|error| RequestError::Upstream(error.to_string()))?,
                ))
            }
            None => None,
        };
        if let Some((name, value)) = &credential {
            remove_alike(&mut head.headers, name);
            if let Some(value) = value {
                head.headers.insert(name, value.clone());
            }
        }
        let sent = line.send(Request::from_parts(head, body)).await;
        let mut response = sent.map_err(|error| RequestError::Upstream(told(&error)))?;
        if let Some((name, _)) = &credential {
            // Some servers copy request headers into the response. This goes by name, because matching the value
            // would let the gateway confirm a guess that it had the server reflect.
            remove_alike(response.headers_mut(), name);
        }
        Ok(response)
    }

    /// Returns the connection to the pool if it can be reused.
    fn free(&self) {
        let State { line, upgrade: None, is_bound: false, .. } = std::mem::take(&mut *self.state.lock())
        else {
            return;
        };
        // Only connections to applications are pooled.
        let Some((mut line, application)) = line.zip(self.upstream.application()) else {
            return;
        };
        let key = application.key.clone();
        let pool = self.applications.pool.clone();
        if line.is_ready() {
            return pool.put(key, line);
        }
        tokio::spawn(async move {
            if let Ok(Ok(())) = timeout(FREE_WITHIN, line.ready()).await {
                pool.put(key, line);
            }
        });
    }
}

fn told(error: &hyper::Error) -> String {
    let source = std::error::Error::source(error).map(|source| format!(": {source}"));
    format!("{error}{}", source.unwrap_or_default())
}

impl RequestError {
    fn to_response(&self, upstream: &Upstream) -> Response<Body> {
        let (status, reason) = match self {
            Self::Unsafe(UnsafeRequest::Method) => (StatusCode::METHOD_NOT_ALLOWED, "application"),
            Self::Unsafe(UnsafeRequest::Target) => (StatusCode::BAD_REQUEST, "application"),
            Self::Login(LoginFailure::NotAllowed(_)) => {
                (StatusCode::BAD_GATEWAY, OpenResult::SecretNotAllowed.as_str())
            }
            Self::Login(_) | Self::Upstream(_) => (StatusCode::BAD_GATEWAY, "application"),
        };
        let text = format!("upstream request to {upstream} failed: {self}\n");
        let body = Full::new(Bytes::from(text)).map_err(|never: Infallible| match never {}).boxed_unsync();
        let mut response = Response::new(body);
        *response.status_mut() = status;
        response.headers_mut().insert("warren-reason", HeaderValue::from_static(reason));
        response
    }
}
