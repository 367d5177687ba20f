//! `GET /v1/events`: the answers of calls as server-sent events, at once and again when they have changed.
//!
//! The gateway makes each watched call again and again with the user's token. So a stream has the rights and the scope of
//! these calls, and knows what other gateways know. Nothing on a session's path works for it.

use std::{
    convert::Infallible,
    hash::{BuildHasher, RandomState},
    sync::Arc,
    time::Duration,
};

use axum::{
    Router,
    body::{Body, Bytes, to_bytes},
    extract::Request,
    http::{HeaderValue, StatusCode, Uri, header::AUTHORIZATION},
    response::{
        IntoResponse, Response, Sse,
        sse::{Event, KeepAlive},
    },
    routing::{MethodRouter, get},
};
use futures_util::{
    StreamExt,
    stream::{self, FuturesUnordered},
};
use serde_json::Value;
use tokio::{sync::mpsc, time::sleep};
use tonic::Code;
use tower::ServiceExt;
use warren_proxy::requester::Requester;

use super::problem;
use crate::{auth, error::Problem, state::Door};

mod limits;

use limits::{Seat, Seats};

pub(super) const PATH: &str = "/v1/events";
pub(super) const WATCH: &str = "watch";
pub(super) const WATCHES_MAX: usize = 8;
/// A call that every user may make.
const AS_CALL: &str = "Groups/List";
/// The least time between two looks at one call.
const REST: Duration = Duration::from_secs(1);
/// A stream ends when its reader takes nothing for so long.
const READ_WITHIN: Duration = Duration::from_secs(10);
/// The status of a group with a thousand resources fits.
const EVENT_BYTES_MAX: usize = 1 << 20;

/// `calls` answers what is watched.
pub(super) fn route(door: Door, calls: Router) -> MethodRouter {
    let seats = Arc::new(Seats::default());
    get(async move |request: Request| {
        let opened = open(&door, calls.clone(), &seats, request).await;
        opened.unwrap_or_else(|failure| problem::respond(failure.into(), false))
    })
}

async fn open(door: &Door, calls: Router, seats: &Arc<Seats>, request: Request) -> Result<Response, Problem> {
    let (mut head, _) = request.into_parts();
    let (user, _) = auth::identify(door, &head, AS_CALL).await?;
    let watches = watches(head.uri.query().unwrap_or_default())?;
    let (seat, drain) = (Arc::new(seats.take(user.id, &user.scope)?), door.context.drain.clone());
    let (events, mut told) = mpsc::channel(1);
    let (token, from) = (head.headers.remove(AUTHORIZATION), head.extensions.remove());
    let watcher = Watcher { calls, token, from, seat: seat.clone(), events };
    // A task of its own: a reader that stalls must not stop a watcher that others wait for.
    tokio::spawn(async move {
        let all: FuturesUnordered<_> = watches.iter().map(|(name, uri)| watcher.follow(name, uri)).collect();
        tokio::select! {
            _ = all.any(|ended| async move { ended == Ended::Stream }) => {}
            () = watcher.events.closed() => {}
            () = drain.cancelled() => {}
        }
    });
    let told = stream::poll_fn(move |context| {
        // Events that nobody reads take memory, so they keep the seat.
        let _seat = &seat;
        told.poll_recv(context)
    });
    let events = Sse::new(told.map(Ok::<_, Infallible>)).keep_alive(KeepAlive::new());
    // nginx would hold events back.
    Ok(([("x-accel-buffering", "no"), ("cache-control", "no-store")], events).into_response())
}

/// Each call as the user has named it, and its address.
fn watches(query: &str) -> Result<Vec<(String, Uri)>, Problem> {
    if let Some((name, _)) = form_urlencoded::parse(query.as_bytes()).find(|(name, _)| name != WATCH) {
        return Err(Problem::field(&name, format!("unknown parameter; did you mean `{WATCH}`?")));
    }
    let named = form_urlencoded::parse(query.as_bytes()).map(|(_, call)| {
        let uri = format!("/v1/{call}").parse().ok()?;
        Some((call.into_owned(), uri))
    });
    let all: Option<Vec<_>> = named.collect();
    all.filter(|all| (1..=WATCHES_MAX).contains(&all.len())).ok_or_else(|| {
        Problem::field(
            WATCH,
            format!("expected 1 to {WATCHES_MAX} API paths, such as `{WATCH}=groups/site-1/status`"),
        )
    })
}

struct Watcher {
    calls: Router,
    token: Option<HeaderValue>,
    from: Option<Requester>,
    seat: Arc<Seat>,
    events: mpsc::Sender<Event>,
}

#[derive(PartialEq, Eq)]
enum Ended {
    Watch,
    Stream,
}

impl Watcher {
    async fn follow(&self, name: &str, uri: &Uri) -> Ended {
        let (name, hasher, mut last) = (Value::from(name), RandomState::new(), None);
        loop {
            let (status, body) = self.seat.in_turn(self.look(uri)).await;
            let seen = hasher.hash_one(&body);
            if last.replace(seen) != Some(seen) {
                let text = String::from_utf8_lossy(&body);
                let event = Event::default()
                    .data(format!(r#"{{"watch":{name},"status":{},"body":{text}}}"#, status.as_u16()));
                if self.events.send_timeout(event, READ_WITHIN).await.is_err() {
                    return Ended::Stream;
                }
            }
            // An address that is no call has asked for no token, and would outlast it.
            let is_no_call = status == StatusCode::NOT_FOUND
                && serde_json::from_slice::<Value>(&body)
                    .is_ok_and(|said| said["reason"] == super::UNKNOWN_PATH);
            drop(body);
            match status {
                StatusCode::UNAUTHORIZED | StatusCode::TOO_MANY_REQUESTS => return Ended::Stream,
                // These stay as they are, and each refusal would stand in the audit.
                StatusCode::BAD_REQUEST | StatusCode::FORBIDDEN | StatusCode::METHOD_NOT_ALLOWED => {
                    return Ended::Watch;
                }
                _ if is_no_call => return Ended::Watch,
                _ => sleep(REST).await,
            }
        }
    }

    async fn look(&self, uri: &Uri) -> (StatusCode, Bytes) {
        let mut request = Request::new(Body::empty());
        *request.uri_mut() = uri.clone();
        request.headers_mut().extend(self.token.clone().map(|token| (AUTHORIZATION, token)));
        if let Some(from) = &self.from {
            request.extensions_mut().insert(from.clone());
        }
        let Ok(answer) = self.calls.clone().oneshot(request).await;
        let status = answer.status();
        if let Ok(body) = to_bytes(answer.into_body(), EVENT_BYTES_MAX).await {
            return (status, body);
        }
        let long = Problem::new(
            Code::OutOfRange,
            "response_too_large",
            "the response is too large for an event; set `page_size` to request fewer results",
        );
        let answer = problem::respond(long.into(), false);
        (answer.status(), to_bytes(answer.into_body(), EVENT_BYTES_MAX).await.unwrap_or_default())
    }
}
