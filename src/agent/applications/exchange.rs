//! One request over a session, and the application's answer.

use std::{
    convert::Infallible,
    fmt,
    future::poll_fn,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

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
use thiserror::Error;
use tokio::{
    io::{AsyncWriteExt, copy_bidirectional},
    time::timeout,
};
use warren_access::http::{HEADERS_MAX, binds_connection, may_repeat, remove_alike};
use warren_core::config::Credentials;
use warren_tunnel::{
    ResetReason, SessionError, SessionStream,
    splice::{SpliceEnd, SpliceReport},
};

use super::{Addition, Application, Applications, Line, Upstream, answers::Answers, line::Body, ntlm};

/// How long a connection may take to be free for the next request.
const FREE_WITHIN: Duration = Duration::from_secs(1);
const WINDOW: u32 = 4 << 20;
/// Bytes of one answer that are kept while the gateway reads nothing.
const BUFFER_MAX: usize = 64 << 10;

/// A connection to an application, for the requests of one session.
pub(crate) struct Exchange {
    applications: Applications,
    upstream: Upstream,
    is_http2: bool,
    /// The request may be sent again, as the application may have closed the connection meanwhile.
    may_repeat: bool,
    /// What the site adds to the request.
    credentials: Option<Addition>,
    within: Duration,
    /// Whether the resource is still as it was when the session began.
    is_current: IsCurrent,
    answers: Answers,
    state: Mutex<State>,
}

pub(crate) type IsCurrent = Box<dyn Fn() -> bool + Send + Sync>;

/// A further request needs a session of its own, since something has changed. The gateway sends it once more.
#[derive(Debug, Error)]
#[error("the resource's config has changed")]
struct Stale;

#[derive(Debug, Default)]
struct State {
    line: Option<Line>,
    /// The application changes the protocol.
    upgrade: Option<OnUpgrade>,
    /// The application has logged in the connection.
    is_bound: bool,
    /// There was a request already.
    has_begun: bool,
}

impl fmt::Debug for Exchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Exchange").field("upstream", &self.upstream).finish_non_exhaustive()
    }
}

impl Exchange {
    pub(super) fn new(
        applications: Applications,
        (name, upstream): (&str, Upstream),
        (is_http2, may_repeat): (bool, bool),
        credentials: Option<Addition>,
        line: Line,
        (within, is_current): (Duration, IsCurrent),
    ) -> Self {
        let state = Mutex::new(State { line: Some(line), ..State::default() });
        Self {
            applications,
            upstream,
            is_http2,
            may_repeat,
            credentials,
            within,
            is_current,
            answers: Answers::of(name),
            state,
        }
    }

    /// Reads requests from the session, and writes the answers.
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
            // The gateway ends the connection.
            drop(builder.serve_connection(TokioIo::new(session), service).await);
            SpliceEnd::Finished
        } else {
            let mut builder = http1::Builder::new();
            // What the agent's file offers may be another thing at the next request.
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
            // The target is not to blame for a caller that has left.
            if let Some(cut) = session.cut().now_or_never() {
                return SpliceEnd::Session(cut);
            }
            let (reason, detail) = (ResetReason::TargetReset, error.to_string());
            session.reset(reason, &detail);
            return SpliceEnd::Session(SessionError { reason, detail, by_peer: false });
        }
        let upgrade = self.lock().upgrade.take();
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
        let (mut head, body) = request.into_parts();
        let is_first = !std::mem::replace(&mut self.lock().has_begun, true);
        let (credentials, repeats) = match is_first {
            true => (self.credentials.clone(), self.may_repeat),
            false => (self.renew().await?, may_repeat(&head) && body.is_end_stream()),
        };
        let login = match credentials {
            Some(Addition::Header(name, value)) => {
                remove_alike(&mut head.headers, &name);
                head.headers.insert(name, value);
                None
            }
            Some(Addition::Ntlm(account)) => {
                remove_alike(&mut head.headers, &header::AUTHORIZATION);
                Some(account)
            }
            None => None,
        };
        let mut is_bound = login.is_some() || binds_connection(&head.headers);
        let answered = self.send(head, body, (login.as_ref(), repeats)).await;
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
                    // It counts for nothing then, and the gateway would refuse both.
                    response.headers_mut().remove(header::CONTENT_LENGTH);
                }
                if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                    self.lock().upgrade = Some(on(&mut response));
                }
                response.map(BodyExt::boxed_unsync)
            }
            Err(why) => {
                tracing::debug!(target = %self.upstream, error = why, "upstream request failed");
                no_answer(format!("upstream request to {} failed: {why}\n", self.upstream))
            }
        };
        self.answers.count(response.status());
        let is_last = is_bound || self.lock().line.as_ref().is_some_and(Line::is_old);
        if is_last && response.status() != StatusCode::SWITCHING_PROTOCOLS {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        self.lock().is_bound = is_bound;
        Ok(response)
    }

    /// What the site adds to a further request. The site's file, its secrets and the resource may have changed since the last one.
    async fn renew(&self) -> Result<Option<Addition>, Stale> {
        let Application { http, key } = self.upstream.application().ok_or(Stale)?;
        let now = self.applications.application(&key.target, http, self.is_http2);
        if !(self.is_current)() || now.key != *key || self.lock().line.is_none() {
            return Err(Stale);
        }
        self.applications.credentials(&now, self.within).await.map_err(|_| Stale)
    }

    /// Sends the request; once more over a new connection, if the application has just closed the kept one.
    async fn send(
        &self,
        head: request::Parts,
        body: Incoming,
        (login, may_repeat): (Option<&ntlm::Account>, bool),
    ) -> Result<Response<Incoming>, String> {
        let again = may_repeat.then(|| head.clone());
        let mut line = self.lock().line.take().ok_or("the upstream connection is closed")?;
        let answered = self.ask(&mut line, head, body.boxed_unsync(), login).await;
        let (response, line) = match (answered, again) {
            (Ok(response), _) => (response, line),
            (Err(why), None) => return Err(why),
            (Err(_), Some(head)) => {
                let dialled = self.applications.dial(&self.upstream, self.within).await;
                let mut line = dialled.map_err(|failure| failure.to_string())?;
                let empty = Empty::new().map_err(|never: Infallible| match never {}).boxed_unsync();
                (self.ask(&mut line, head, empty, login).await?, line)
            }
        };
        self.lock().line = Some(line);
        Ok(response)
    }

    async fn ask(
        &self,
        line: &mut Line,
        mut head: request::Parts,
        body: Body,
        login: Option<&ntlm::Account>,
    ) -> Result<Response<Incoming>, String> {
        if let Some(account) = login {
            let login = timeout(self.within, ntlm::log_in(line, &head, account)).await;
            if let Some(value) = login.map_err(|_| "NTLM authentication timed out")?? {
                head.headers.insert(header::AUTHORIZATION, value);
            }
        }
        line.send(Request::from_parts(head, body)).await.map_err(|error| told(&error))
    }

    /// Keeps the connection for the next request.
    fn free(&self) {
        let State { line, upgrade: None, is_bound: false, .. } = std::mem::take(&mut *self.lock()) else {
            return;
        };
        // What the agent's file offers may be another thing at the next request.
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

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn told(error: &hyper::Error) -> String {
    let source = std::error::Error::source(error).map(|source| format!(": {source}"));
    format!("{error}{}", source.unwrap_or_default())
}

fn no_answer(text: String) -> Response<Body> {
    let body = Full::new(Bytes::from(text)).map_err(|never: Infallible| match never {}).boxed_unsync();
    let mut response = Response::new(body);
    *response.status_mut() = StatusCode::BAD_GATEWAY;
    response.headers_mut().insert("warren-reason", HeaderValue::from_static("application"));
    response
}
