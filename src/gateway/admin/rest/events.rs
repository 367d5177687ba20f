//! `GET /v1/events`: streams the responses of GET operations as server-sent events, first immediately and
//! then whenever they change.
//!
//! The gateway polls each watched operation with the user's token. A stream therefore has the same
//! permissions and scope as those operations, includes data from peer gateways, and adds no work to the data
//! path.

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
/// The method as which opening a stream is authorized. Every role may call it.
const AS_CALL: &str = "Groups/List";
/// Minimum interval between two polls of one watch.
const REST: Duration = Duration::from_secs(1);
/// A stream ends if its client reads nothing for this long.
const READ_WITHIN: Duration = Duration::from_secs(10);
/// Maximum size of an event in bytes. The status of a group with a thousand resources fits.
const EVENT_BYTES_MAX: usize = 1 << 20;

/// Builds the route. `operations` serves the watched requests.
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
    // Poll in a separate task, so that a stalled client cannot hold up the polls of other streams.
    tokio::spawn(async move {
        let all: FuturesUnordered<_> = watches.iter().map(|(name, uri)| watcher.follow(name, uri)).collect();
        tokio::select! {
            _ = all.any(|ended| async move { ended == Ended::Stream }) => {}
            () = watcher.events.closed() => {}
            () = drain.cancelled() => {}
        }
    });
    let told = stream::poll_fn(move |context| {
        // Unread events use memory, so the permit is held until the response is dropped.
        let _seat = &seat;
        told.poll_recv(context)
    });
    let events = Sse::new(told.map(Ok::<_, Infallible>)).keep_alive(KeepAlive::new());
    // Without this header, nginx would buffer the events.
    Ok(([("x-accel-buffering", "no"), ("cache-control", "no-store")], events).into_response())
}

/// Parses the `watch` parameters into each one's text and URI.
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
            // An unknown path is not authenticated, so its watch would outlive the token.
            let is_no_call = status == StatusCode::NOT_FOUND
                && serde_json::from_slice::<Value>(&body)
                    .is_ok_and(|said| said["reason"] == super::UNKNOWN_PATH);
            drop(body);
            match status {
                StatusCode::UNAUTHORIZED | StatusCode::TOO_MANY_REQUESTS => return Ended::Stream,
                // These errors are permanent, and each denied poll would write an audit entry.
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
