//! `GET /v1/events`: streams the responses of GET operations as server-sent events, first
//! immediately and then whenever they change. For `lifecycle-events`, it streams each new event
//! instead.
//!
//! The gateway polls each watched operation with the user's token. A stream therefore has the same
//! permissions and scope as those operations, includes data from peer gateways, and adds no work to
//! the data path.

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
use warren_proxy::client::info::ClientInfo;

use crate::{auth, error::Problem, limits::preauth_limits::ApiState};

mod lifecycle_cursor;
mod stream_throttle;

use lifecycle_cursor::{LifecycleCursor, NameFilter};
use stream_throttle::{StreamLimiter, StreamPermit};

pub(super) const PATH: &str = "/v1/events";
pub(super) const WATCH_PARAM: &str = "watch";
pub(super) const MAX_WATCHES: usize = 8;
/// Opening a stream requires the same permissions as this method, which every role may call.
const AUTH_METHOD: &str = "Groups/List";
/// Minimum interval between two polls of a URI that an event stream watches.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A stream ends if its client reads nothing for this long.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of an event in bytes. The status of a group with a thousand resources fits.
const MAX_EVENT_BYTES: usize = 1 << 20;

/// Builds the route for event streams. The URIs that a stream watches are polled through the
/// `operations` router.
pub(super) fn route(state: ApiState, operations: Router) -> MethodRouter {
    let limiter = Arc::new(StreamLimiter::default());
    get(async move |request: Request| {
        open_stream(&state, operations.clone(), &limiter, request).await
    })
}

async fn open_stream(
    state: &ApiState,
    operations: Router,
    limiter: &Arc<StreamLimiter>,
    request: Request,
) -> Result<Response, Problem> {
    let (mut head, _) = request.into_parts();
    let (user, _) = auth::authorize_request(state, &head, AUTH_METHOD).await?;
    let watches = parse_watches(head.uri.query().unwrap_or_default())?;
    let mut cursor = LifecycleCursor::from_request(&watches, &head.headers)?;
    let permit = Arc::new(limiter.try_acquire(user.id, &user.scope)?);
    let drain = state.context.drain.clone();
    let (events, mut receiver) = mpsc::channel(1);
    let token = head.headers.remove(AUTHORIZATION);
    let client = head.extensions.remove();
    let poller = StreamPoller {
        operations,
        token,
        client,
        permit: permit.clone(),
        events,
    };
    if let Some(cursor) = &mut cursor {
        poller.start_lifecycle_watch(cursor).await?;
    }
    // Poll in a separate task, so that a stalled client cannot hold up the polls of other streams.
    state.context.threads.spawn(async move {
        let all: FuturesUnordered<_> = watches
            .iter()
            .map(|(name, uri)| {
                poller.stream_watch_changes(
                    name,
                    uri,
                    cursor
                        .clone()
                        .filter(|_| lifecycle_cursor::is_lifecycle_watch(uri)),
                )
            })
            .collect();
        tokio::select! {
            _ = all.any(|ended| async move { ended == WatchEnd::Stream }) => {}
            () = poller.events.closed() => {}
            () = drain.cancelled() => {}
        }
    });
    let receiver = stream::poll_fn(move |context| {
        // Unread events use memory, so the permit is held until the response is dropped.
        let _permit = &permit;
        receiver.poll_recv(context)
    });
    let events = Sse::new(receiver.map(Ok::<_, Infallible>)).keep_alive(KeepAlive::new());
    // Without this header, nginx would buffer the events.
    Ok((
        [("x-accel-buffering", "no"), ("cache-control", "no-store")],
        events,
    )
        .into_response())
}

/// Returns the text of each `watch` query parameter, with the API URI that it names.
fn parse_watches(query: &str) -> Result<Vec<(String, Uri)>, Problem> {
    if let Some((name, _)) =
        form_urlencoded::parse(query.as_bytes()).find(|(name, _)| name != WATCH_PARAM)
    {
        let message = format!("unknown parameter; did you mean `{WATCH_PARAM}`?");
        return Err(Problem::invalid_field(&name, message));
    }
    let parsed = form_urlencoded::parse(query.as_bytes()).map(|(_, path)| {
        let uri = format!("/v1/{path}").parse().ok()?;
        Some((path.into_owned(), uri))
    });
    let all: Option<Vec<_>> = parsed.collect();
    all.filter(|all| (1..=MAX_WATCHES).contains(&all.len())).ok_or_else(|| {
        Problem::invalid_field(
            WATCH_PARAM,
            format!("expected 1 to {MAX_WATCHES} API paths, such as `{WATCH_PARAM}=groups/site-1/status`"),
        )
    })
}

struct StreamPoller {
    operations: Router,
    token: Option<HeaderValue>,
    client: Option<ClientInfo>,
    permit: Arc<StreamPermit>,
    events: mpsc::Sender<Event>,
}

#[derive(PartialEq, Eq)]
enum WatchEnd {
    Watch,
    Stream,
}

impl StreamPoller {
    /// Fixes the start of a lifecycle watch before the response begins, so that the client misses
    /// no event that it causes afterward. The client also gets that position, in case it must
    /// resume before the first event.
    async fn start_lifecycle_watch(&self, cursor: &mut LifecycleCursor) -> Result<(), Problem> {
        let unavailable = || {
            Problem::unavailable(
                "store_unavailable",
                "failed to read lifecycle events; try again later",
            )
        };
        // A name stops working when its object is deleted, and may then pass to another customer.
        for NameFilter { kind, name, uri } in cursor.name_filters() {
            let (status, body) = self.fetch_watched_path(&uri).await;
            let found = serde_json::from_slice::<Value>(&body).unwrap_or_default();
            match (status, found["id"].as_str(), found["detail"].as_str()) {
                (StatusCode::OK, Some(id), _) => cursor.replace_filter(kind, id),
                (StatusCode::NOT_FOUND | StatusCode::FORBIDDEN, ..) => {
                    return Err(Problem::not_found(kind, &name));
                }
                (StatusCode::BAD_REQUEST, _, Some(detail)) => {
                    return Err(Problem::invalid_field(WATCH_PARAM, detail));
                }
                _ => return Err(unavailable()),
            }
        }
        if let Some(uri) = cursor.start_uri() {
            let (status, body) = self.fetch_watched_path(&uri).await;
            if status != StatusCode::OK {
                return Err(unavailable());
            }
            cursor.advance(&body);
        }
        // The channel is still empty.
        drop(self.events.try_send(Event::default().id(cursor.position())));
        Ok(())
    }

    async fn stream_watch_changes(
        &self,
        name: &str,
        uri: &Uri,
        mut cursor: Option<LifecycleCursor>,
    ) -> WatchEnd {
        let name = Value::from(name);
        let hasher = RandomState::new();
        let mut last = None;
        loop {
            let uri = cursor
                .as_ref()
                .and_then(LifecycleCursor::next_uri)
                .unwrap_or_else(|| uri.clone());
            let (status, body) = self
                .permit
                .run_throttled(self.fetch_watched_path(&uri))
                .await;
            let with_body = |event: Event, text: &str| {
                event.data(format!(
                    r#"{{"watch":{name},"status":{},"body":{text}}}"#,
                    status.as_u16()
                ))
            };
            let hash = hasher.hash_one(&body);
            let has_changed = last.replace(hash) != Some(hash);
            let mut events = Vec::new();
            let mut has_more = false;
            if let Some(cursor) = cursor.as_mut().filter(|_| status == StatusCode::OK) {
                let page = cursor.advance(&body);
                has_more = !page.next_page_token.is_empty();
                events.extend(page.events.iter().map(|event| {
                    let id = event["id"].as_str().unwrap_or_default();
                    with_body(Event::default(), &event.to_string()).id(id)
                }));
            } else if has_changed {
                events.push(with_body(Event::default(), &String::from_utf8_lossy(&body)));
            }
            for event in events {
                if self.events.send_timeout(event, SEND_TIMEOUT).await.is_err() {
                    return WatchEnd::Stream;
                }
            }
            // An unknown path is not authenticated, so its watch would outlive the token.
            let is_unknown_path = status == StatusCode::NOT_FOUND
                && serde_json::from_slice::<Value>(&body)
                    .is_ok_and(|json| json["reason"] == super::UNKNOWN_PATH);
            drop(body);
            match status {
                StatusCode::UNAUTHORIZED | StatusCode::TOO_MANY_REQUESTS => {
                    return WatchEnd::Stream;
                }
                // These errors are permanent, and each denied poll would write an audit entry.
                StatusCode::BAD_REQUEST
                | StatusCode::FORBIDDEN
                | StatusCode::METHOD_NOT_ALLOWED => {
                    return WatchEnd::Watch;
                }
                _ if is_unknown_path => return WatchEnd::Watch,
                _ if has_more => {}
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn fetch_watched_path(&self, uri: &Uri) -> (StatusCode, Bytes) {
        let mut request = Request::new(Body::empty());
        *request.uri_mut() = uri.clone();
        request
            .headers_mut()
            .extend(self.token.clone().map(|token| (AUTHORIZATION, token)));
        if let Some(from) = &self.client {
            request.extensions_mut().insert(from.clone());
        }
        let Ok(response) = self.operations.clone().oneshot(request).await;
        let status = response.status();
        if let Ok(body) = to_bytes(response.into_body(), MAX_EVENT_BYTES).await {
            return (status, body);
        }
        let message =
            "the response is too large for an event; set `page_size` to request fewer results";
        let response =
            Problem::new(Code::OutOfRange, "response_too_large", message).into_response();
        (
            response.status(),
            to_bytes(response.into_body(), MAX_EVENT_BYTES)
                .await
                .unwrap_or_default(),
        )
    }
}
