//! Sends one request to an agent over a new or pooled session, and returns the response.

use std::{error::Error, sync::Arc};

use axum::{
    body::Body,
    http::{HeaderValue, Method, Request, Response, StatusCode, Uri, header, request},
};
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::{
    body::{Body as _, Incoming},
    client::conn::{http1, http2},
    upgrade::{OnUpgrade, on},
};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::io::copy_bidirectional;
use tokio_util::task::AbortOnDropHandle;
use tracing::debug;
use warren_protocols::{
    http::{Caller, HEADERS_MAX, Preface, may_repeat, wants_http2, wants_upgrade},
    s3,
};
use warren_tunnel::{OpenResult, ResetReason};

use super::{
    Aim, HEAD_BYTES_MAX, Known, Visit, commands,
    kept::Session,
    passing::{Passing, Taker},
    upload::Upload,
};
use crate::{
    callers::passes::Pass,
    dispatch::{Calling, GONE, Kind, Leg, Lent, NotOpened},
    ends,
    sessions::{Failure, Outcome},
};

/// Maximum number of retries of an idempotent request whose session was lost.
const REPEATS_MAX: usize = 2;
/// Maximum length of the method and path in a session record, in bytes.
const PATH_MAX: usize = 200;
/// Maximum size of a response body that is buffered completely, in bytes.
const WHOLE_MAX: u64 = 64 << 10;
/// The HTTP/2 receive window, in bytes. Large enough for a site with a long round trip.
const WINDOW: u32 = 4 << 20;

/// A response, and the session that it holds until its body has been read.
struct Answered {
    response: Response<Reply>,
    lent: Lent,
}

enum Reply {
    /// A short body is buffered before the caller gets any of it. If the agent fails meanwhile, the request
    /// can be retried, or the caller gets an error instead of a truncated response.
    Whole(Bytes),
    /// A streamed body, with the task that drives its connection.
    Coming(Incoming, AbortOnDropHandle<()>, Taker),
}

/// Why a request got no response.
enum Failed {
    NotOpened(NotOpened),
    /// The session was lost before the application responded.
    Lost {
        session: u64,
        detail: String,
    },
}

impl Visit {
    pub(super) async fn exchange(
        &self,
        mut request: Request<Upload>,
        aim: Aim,
        known: Option<Known>,
    ) -> Response<Body> {
        let (name, pass) = known.map(|caller| (caller.who.name, caller.pass)).unzip();
        let calling = Calling { from: self.from, name: name.unwrap_or_default() };
        let upgrading = wants_upgrade(request.headers()).then(|| on(&mut request));
        let (mut head, body) = request.into_parts();
        let mut said = asked(&head.method, &head.uri);
        let preface =
            Preface { is_http2: wants_http2(&head), may_repeat: may_repeat(&head) && body.is_end_stream() };
        let is_chunked = !body.is_end_stream() && body.size_hint().exact().is_none();
        aim.faces.inward(&mut head, Caller { address: self.from.ip(), name: &calling.name });
        if aim.has_commands {
            commands::ask(&mut head.headers);
        }
        if is_chunked && !preface.is_http2 {
            // Without this header, hyper would omit the body of a `GET`.
            head.headers.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
        let answered = tokio::select! {
            answered = self.repeat(head, body, &calling, preface) => answered,
            () = ended(pass.clone()) => {
                return ends::refused(StatusCode::UNAUTHORIZED, "token_expired", GONE);
            }
        };
        let answered = match answered {
            Ok(answered) => answered,
            Err(failed) => return failed.into_response(&said, &aim),
        };
        let Answered { mut response, lent } = answered;
        said = format!("{said} {}", response.status().as_u16());
        let application = (response.status() == StatusCode::SWITCHING_PROTOCOLS).then(|| on(&mut response));
        let (mut head, reply) = response.into_parts();
        aim.faces.outward(&mut head);
        if aim.has_commands {
            commands::answer(&mut head.headers, lent.id(), &mut said);
        }
        let body = match (application, reply) {
            (Some(application), reply) => {
                let busy = self.busy.clone();
                self.services().tasks.spawn(async move {
                    join(upgrading, application, lent, said, pass).await;
                    // The client task must live until it has handed over the upgraded connection.
                    drop((reply, busy));
                });
                Body::empty()
            }
            (None, Reply::Whole(bytes)) => {
                lent.end(Outcome::Closed, said);
                Body::from(bytes)
            }
            (None, Reply::Coming(body, client, taker)) => {
                let busy = self.busy.clone();
                let mut passing = Passing::new(body, lent, said, client, taker, busy, pass);
                passing.is_command = aim.has_commands;
                Body::new(passing)
            }
        };
        Response::from_parts(head, body)
    }

    /// Sends the request, and retries if it is idempotent and its session is lost.
    async fn repeat(
        &self,
        head: request::Parts,
        body: Upload,
        calling: &Calling,
        preface: Preface,
    ) -> Result<Answered, Failed> {
        if preface.may_repeat && !preface.is_http2 && self.frontend.kept.has(&self.wanted) {
            let request = Request::from_parts(head.clone(), Body::empty());
            // If the pooled session has closed, the request falls back to a new one.
            if let Some(answered) = self.send_on_kept(request, calling).await {
                return Ok(answered);
            }
        }
        let mut body = Some(Body::new(body));
        let mut left = if preface.may_repeat { REPEATS_MAX } else { 0 };
        loop {
            let request = Request::from_parts(head.clone(), body.take().unwrap_or_default());
            match self.send(request, calling, preface).await {
                Err(Failed::Lost { session, detail }) if left > 0 => {
                    debug!(session, detail, "retrying request");
                    left -= 1;
                }
                outcome => return outcome,
            }
        }
    }

    /// Sends the request on a pooled session. Returns `None` if the chosen agent has none, or the session
    /// fails.
    async fn send_on_kept(&self, request: Request<Body>, calling: &Calling) -> Option<Answered> {
        let take = |(agent, revision)| {
            let session = self.frontend.kept.take(&self.wanted, agent, revision)?;
            let carriage = session.carriage.clone();
            Some((session, carriage))
        };
        let (mut session, lent) = self.services().dispatcher.carry_on(&self.wanted, calling, take)?;
        lent.asks_for(asked(request.method(), request.uri()));
        let answered = async {
            session.sender.ready().await?;
            session.sender.send_request(request).await
        };
        match self.read(answered.await, session).await {
            Ok(response) => Some(Answered { response, lent }),
            Err(error) => {
                let detail = told(&error);
                debug!(session = lent.id(), detail, "pooled session closed before the target responded");
                lent.end(Outcome::Cut(ResetReason::TargetReset), detail);
                None
            }
        }
    }

    async fn send(
        &self,
        request: Request<Body>,
        calling: &Calling,
        preface: Preface,
    ) -> Result<Answered, Failed> {
        let (leg, said) = (Leg::default(), asked(request.method(), request.uri()));
        let lost = |session, error: &hyper::Error| Failed::Lost { session, detail: told(error) };
        let begun = begin(request, leg.clone(), preface.is_http2).await;
        let Begun { answer, sender, client, taker } = begun.map_err(|error| lost(0, &error))?;
        let kind = Kind::Request {
            preface: Bytes::copy_from_slice(&preface.to_bytes()),
            may_repeat: preface.may_repeat,
        };
        let opened =
            self.services().dispatcher.request(&leg, self.wanted.clone(), calling.clone(), kind).await;
        let lent = opened.map_err(Failed::NotOpened)?;
        lent.asks_for(said);
        drop(leg);
        let answered = answer.await;
        let read = match sender {
            Some(sender) => {
                let session = Session { sender, client, taker, carriage: lent.carriage().clone() };
                self.read(answered, session).await
            }
            None => answered.map(|response| response.map(|body| Reply::Coming(body, client, taker))),
        };
        match read {
            Ok(response) => Ok(Answered { response, lent }),
            Err(error) => {
                let failed = lost(lent.id(), &error);
                lent.end(Outcome::Cut(ResetReason::TargetReset), failed.detail().to_owned());
                Err(failed)
            }
        }
    }

    /// Buffers a short response and returns its session to the pool. Streams any other response.
    async fn read(
        &self,
        answered: hyper::Result<Response<Incoming>>,
        session: Session,
    ) -> hyper::Result<Response<Reply>> {
        let (head, body) = answered?.into_parts();
        let is_short = body.size_hint().exact().is_some_and(|length| length <= WHOLE_MAX);
        if !is_short || head.status == StatusCode::SWITCHING_PROTOCOLS {
            // The session ends when the client task does.
            return Ok(Response::from_parts(head, Reply::Coming(body, session.client, session.taker)));
        }
        let bytes = body.collect().await?.to_bytes();
        self.frontend.kept.put(&self.wanted, session);
        Ok(Response::from_parts(head, Reply::Whole(bytes)))
    }
}

fn told(error: &hyper::Error) -> String {
    let source = error.source().map(|source| format!(": {source}")).unwrap_or_default();
    format!("{error}{source}")
}

type Answer = std::pin::Pin<Box<dyn Future<Output = hyper::Result<Response<Incoming>>> + Send>>;

/// A request that the HTTP client has started to write.
struct Begun {
    answer: Answer,
    /// Sends the next request. `None` for HTTP/2, whose sessions are not reused.
    sender: Option<http1::SendRequest<Body>>,
    /// The task that drives the connection. Dropping the handle aborts it.
    client: AbortOnDropHandle<()>,
    taker: Taker,
}

/// Starts writing the request to a stream whose session is not open yet.
async fn begin(request: Request<Body>, leg: Leg, is_http2: bool) -> hyper::Result<Begun> {
    let taker = Taker::default();
    let reader = taker.clone();
    if is_http2 {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .initial_stream_window_size(WINDOW)
            .initial_connection_window_size(WINDOW);
        let (mut sender, connection) = builder.handshake(TokioIo::new(leg)).await?;
        let client =
            AbortOnDropHandle::new(tokio::spawn(async move { reader.while_taking(connection).await }));
        let answer = sender.send_request(request);
        let answer = Box::pin(async move {
            let answered = answer.await;
            // The connection ends with its last sender.
            drop(sender);
            answered
        });
        return Ok(Begun { answer, sender: None, client, taker });
    }
    let mut builder = http1::Builder::new();
    builder.preserve_header_case(true).title_case_headers(true);
    builder.max_headers(HEADERS_MAX).max_buf_size(HEAD_BYTES_MAX);
    let (mut sender, connection) = builder.handshake(TokioIo::new(leg)).await?;
    let client = tokio::spawn(async move { reader.while_taking(connection.with_upgrades()).await });
    let answer = Box::pin(sender.send_request(request));
    Ok(Begun { answer, sender: Some(sender), client: AbortOnDropHandle::new(client), taker })
}

/// Copies bytes both ways after a protocol switch, for example to WebSocket.
async fn join(
    caller: Option<OnUpgrade>,
    application: OnUpgrade,
    lent: Lent,
    said: String,
    pass: Option<Arc<Pass>>,
) {
    let Some(caller) = caller else { return lent.end(Outcome::Cut(ResetReason::Internal), said) };
    let carried = async {
        let (caller, application) = tokio::try_join!(caller, application)?;
        let copied = copy_bidirectional(&mut TokioIo::new(caller), &mut TokioIo::new(application)).await;
        Ok::<_, hyper::Error>(copied)
    };
    let (outcome, detail) = tokio::select! {
        carried = carried => match carried {
            Ok(Ok(_)) => (Outcome::Closed, said),
            Ok(Err(error)) => (Outcome::Cut(ResetReason::CallerGone), format!("{said}: {error}")),
            Err(error) => (Outcome::Cut(ResetReason::CallerGone), format!("{said}: {error}")),
        },
        () = ended(pass) => (Outcome::Cut(ResetReason::Revoked), GONE.to_owned()),
    };
    lent.end(outcome, detail);
}

/// Resolves when the caller's token is revoked. Never resolves for a caller without a token.
pub(super) async fn ended(pass: Option<Arc<Pass>>) {
    match pass {
        Some(pass) => pass.ended().await,
        None => std::future::pending().await,
    }
}

impl Failed {
    fn detail(&self) -> &str {
        match self {
            Self::NotOpened(NotOpened { detail, .. }) | Self::Lost { detail, .. } => detail,
        }
    }

    fn into_response(self, said: &str, aim: &Aim) -> Response<Body> {
        let (status, reason, session) = match &self {
            Self::NotOpened(NotOpened { failure, session, .. }) => {
                (status(*failure), failure.as_str(), *session)
            }
            Self::Lost { session, .. } => (StatusCode::BAD_GATEWAY, "no_response", *session),
        };
        let text =
            format!("{said} to {} failed: {} (session {session})", aim.faces.authority(), self.detail());
        let mut response = ends::refused(status, reason, &text);
        if status == StatusCode::SERVICE_UNAVAILABLE {
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }
}

const fn status(failure: Failure) -> StatusCode {
    match failure {
        Failure::NoMember
        | Failure::GatewayFull
        | Failure::Stopping
        | Failure::Answered(OpenResult::Busy | OpenResult::Draining) => StatusCode::SERVICE_UNAVAILABLE,
        Failure::NoAnswer | Failure::Answered(OpenResult::Timeout) => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::BAD_GATEWAY,
    }
}

/// Returns the method and path for the session record. The query is omitted.
fn asked(method: &Method, uri: &Uri) -> String {
    let mut said = format!("{method} {}", uri.path().strip_prefix(s3::PLACE).unwrap_or(uri.path()));
    said.truncate(said.floor_char_boundary(PATH_MAX));
    said
}
