//! Identifies the user who calls and checks the user's rights, before the request's body is read.

use std::{net::IpAddr, time::Duration};

use axum::{
    extract::{Request, State},
    http::{Uri, request::Parts},
    middleware::Next,
    response::Response,
};
use hyper::header::AUTHORIZATION;
use tokio::time::timeout;
use tonic::{Code, Status, body::Body};
use tracing::debug;
use warren_identity::secret;
use warren_store::UserRecord;
use warren_traffic::metrics::refused_call;

use super::{Door, Requester, audit, clock::now_s, error::Problem, standard, verbs};

/// A call is given up after this, its body included. Longer than any change of a group may take.
pub(super) const CALL_MAX: Duration = Duration::from_secs(30);
/// What unknown clients get: enough for a slow network.
const STRANGER_MAX: Duration = Duration::from_secs(10);
/// The longest bearer token that is checked, in bytes.
const BEARER_BYTES_MAX: usize = 256;
const PACKAGE: &str = "/warren.v1.";

/// The calling user; handlers find this in the extensions of their request.
#[derive(Debug, Clone)]
pub(super) struct Actor(pub(super) UserRecord);

impl Actor {
    pub(super) fn of<T>(request: &tonic::Request<T>) -> Result<Self, Status> {
        request
            .extensions()
            .get()
            .cloned()
            .ok_or_else(|| Status::unauthenticated("request is not authenticated"))
    }
}

/// Lets a request through to the services, or answers it.
pub(super) async fn guard(State(door): State<Door>, request: Request, next: Next) -> Response {
    let Some(caller) = request.extensions().get::<Requester>().cloned() else {
        return refuse(no_caller());
    };
    warren_store::audit::called_from(caller.address, judge(door, caller, request, next)).await
}

async fn judge(door: Door, caller: Requester, mut request: Request, next: Next) -> Response {
    if standard::has(request.uri().path()) {
        return within(STRANGER_MAX, next.run(request)).await;
    }
    let method = method_of(request.uri()).to_owned();
    let from = caller.address.ip();
    if method.starts_with("Enrollment/") {
        // Before anything of the request's body is read.
        return match door.enrols(from) {
            Ok(()) => within(STRANGER_MAX, next.run(request)).await,
            Err(problem) => refuse(problem),
        };
    }
    let header = request.headers().get(AUTHORIZATION).and_then(|value| value.to_str().ok());
    let bearer = bearer(header).map(str::to_owned);
    let admitted = within_problem(STRANGER_MAX, admit(&door, from, &method, bearer.as_deref())).await;
    match admitted {
        Ok(user) => {
            caller.standing.prove();
            request.extensions_mut().insert(Actor(user));
            within(CALL_MAX, next.run(request)).await
        }
        Err(problem) => refuse(problem),
    }
}

/// Judges a request as the guard would judge a call of `method`, for work that comes before the call. Returns the user and
/// the token.
pub(super) async fn identify(
    door: &Door,
    head: &Parts,
    method: &str,
) -> Result<(UserRecord, String), Problem> {
    let caller = head.extensions.get::<Requester>().ok_or_else(no_caller)?;
    let token = bearer(head.headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok()));
    let admitted = within_problem(STRANGER_MAX, admit(door, caller.address.ip(), method, token));
    let user = warren_store::audit::called_from(caller.address, admitted).await;
    let user = user.inspect_err(|problem| refused_call(&problem.reason))?;
    caller.standing.prove();
    Ok((user, token.unwrap_or_default().to_owned()))
}

/// `Service/Method`; empty for a path outside this API.
pub(super) fn method_of(uri: &Uri) -> &str {
    uri.path().strip_prefix(PACKAGE).unwrap_or_default()
}

async fn admit(door: &Door, from: IpAddr, method: &str, bearer: Option<&str>) -> Result<UserRecord, Problem> {
    let Some(bearer) = bearer else {
        let message = "authentication required; send the header `Authorization: Bearer TOKEN`";
        return Err(Problem::new(Code::Unauthenticated, "missing_token", message));
    };
    let unknown = || Problem::new(Code::Unauthenticated, "invalid_token", "invalid token");
    if bearer.len() > BEARER_BYTES_MAX || !bearer.starts_with(secret::PREFIX) {
        return Err(unknown());
    }
    let hash = secret::hash_secret(bearer);
    door.hears(from, &hash)?;
    let store = &*door.context.store;
    let user = store.user_by_token(&hash).await?;
    // The look-up by hash tells a guesser nothing about the token, and this last comparison takes constant
    // time.
    let found = user.and_then(|user| Some((user.end_of(|hash| secret::matches(bearer, hash))?, user)));
    let Some((ends_s, user)) = found else {
        if store.caller_by_token(&hash).await?.is_some() {
            door.failed(from);
            let message =
                "caller tokens cannot be used with the admin API; use an API token issued to a user";
            return Err(Problem::new(Code::PermissionDenied, "caller_token_not_allowed", message));
        }
        door.forgets(&hash);
        door.failed(from);
        return Err(unknown());
    };
    if now_s() >= ends_s {
        door.forgets(&hash);
        door.failed(from);
        let action = verbs::find(method).map_or_else(|| "unknown".to_owned(), verbs::Verb::action);
        door.write_down(&user, audit::Noted::default(), (&action, ""), Err("token expired")).await;
        let message = format!("the token for user `{}` has expired", user.label());
        return Err(Problem::new(Code::Unauthenticated, "token_expired", message));
    }
    door.knows(hash);
    let Some(verb) = verbs::find(method) else {
        let message = format!("unknown API method `{method}`");
        return Err(Problem::new(Code::Unimplemented, "unknown_method", message));
    };
    let Some(refusal) = verb.refusal(&user) else { return Ok(user) };
    debug!(user = user.label(), method, "permission denied");
    door.failed(from);
    door.write_down(&user, audit::Noted::default(), (&verb.action(), ""), Err("permission denied")).await;
    Err(Problem::new(Code::PermissionDenied, "permission_denied", refusal))
}

/// The token in an `authorization` header.
pub(super) fn bearer(header: Option<&str>) -> Option<&str> {
    let (scheme, token) = header?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

async fn within(limit: Duration, work: impl Future<Output = Response>) -> Response {
    timeout(limit, work).await.unwrap_or_else(|_| refuse(too_slow()))
}

async fn within_problem<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, Problem>>,
) -> Result<T, Problem> {
    timeout(limit, work).await.unwrap_or_else(|_| Err(too_slow()))
}

fn no_caller() -> Problem {
    Problem::new(
        Code::Internal,
        "missing_remote_address",
        "internal error: the request has no remote address",
    )
}

pub(super) fn too_slow() -> Problem {
    Problem::new(Code::DeadlineExceeded, "timeout", "request timed out")
}

fn refuse(problem: Problem) -> Response {
    refused_call(&problem.reason);
    failed(problem)
}

/// The answer to a call that failed.
pub(super) fn failed(problem: Problem) -> Response {
    Status::from(problem).into_http::<Body>().map(axum::body::Body::new)
}
