//! Authenticates and authorizes API requests before their body is read.

use std::{net::IpAddr, time::Duration};

use axum::{
    extract::{Request, State},
    http::{Uri, request::Parts},
    middleware::Next,
    response::Response,
};
use hyper::header::AUTHORIZATION;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status, body::Body};
use tracing::debug;
use warren_identity::secret;
use warren_proxy::{metrics::refused_call, requester::Requester, tokens::TokenOwner};
use warren_store::{UserRecord, clock::now_s};

use crate::{audit, error::Problem, methods, state::Door};

/// Deadline for an authenticated request, including its body. It exceeds the timeout of any proposal.
pub(super) const CALL_MAX: Duration = Duration::from_secs(30);
/// Deadline for authentication, and for a whole request that needs no API token.
const STRANGER_MAX: Duration = Duration::from_secs(10);
/// Maximum length of a bearer token, in bytes. Longer ones are rejected without a lookup.
const BEARER_BYTES_MAX: usize = 256;
/// Path prefix of gRPC health checking and reflection, which need no token.
const STANDARD_SERVICES: &str = "/grpc.";
const PACKAGE: &str = "/warren.v1.";

/// The authenticated user, as a request extension.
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

/// A request extension for methods that need no API token. The handler cancels it once the whole request has
/// arrived, which exempts the request from eviction.
#[derive(Debug, Clone, Default)]
pub(super) struct Received(pub(super) CancellationToken);

/// Middleware that passes authorized requests on to the services and rejects all others.
pub(super) async fn guard(State(door): State<Door>, request: Request, next: Next) -> Response {
    let Some(caller) = request.extensions().get::<Requester>().cloned() else {
        return refuse(no_caller());
    };
    warren_store::audit::called_from(caller.address, judge(door, caller, request, next)).await
}

async fn judge(door: Door, caller: Requester, mut request: Request, next: Next) -> Response {
    let method = method_of(request.uri()).to_owned();
    if request.uri().path().starts_with(STANDARD_SERVICES) || method.starts_with("Enrollment/") {
        return serve_anonymous(&door, caller.address.ip(), request, next).await;
    }
    let header = request.headers().get(AUTHORIZATION).and_then(|value| value.to_str().ok());
    let bearer = bearer(header).map(str::to_owned);
    let admitted = within_problem(STRANGER_MAX, admit(&door, &method, bearer.as_deref())).await;
    match admitted {
        Ok(user) => {
            caller.standing.prove();
            request.extensions_mut().insert(Actor(user));
            within(CALL_MAX, next.run(request)).await
        }
        Err(problem) => refuse(problem),
    }
}

/// Serves a method that needs no API token. A registration token is in the body, so the body must be read
/// before the client is known.
async fn serve_anonymous(door: &Door, from: IpAddr, mut request: Request, next: Next) -> Response {
    let (ticket, received) = (door.anonymous_calls.admit(from), Received::default());
    request.extensions_mut().insert(received.clone());
    tokio::select! {
        response = within(STRANGER_MAX, next.run(request)) => response,
        () = ticket.evicted_before(received.0.cancelled()) => {
            refuse(Problem::new(Code::Unavailable, "request_evicted", "too many unauthenticated requests; try again"))
        }
    }
}

/// Authorizes a request for `method` outside the middleware, for work that precedes the gRPC call. Returns
/// the user and the bearer token.
pub(super) async fn identify(
    door: &Door,
    head: &Parts,
    method: &str,
) -> Result<(UserRecord, String), Problem> {
    let caller = head.extensions.get::<Requester>().ok_or_else(no_caller)?;
    let token = bearer(head.headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok()));
    let admitted = within_problem(STRANGER_MAX, admit(door, method, token));
    let user = warren_store::audit::called_from(caller.address, admitted).await;
    let user = user.inspect_err(|problem| refused_call(&problem.reason))?;
    caller.standing.prove();
    Ok((user, token.unwrap_or_default().to_owned()))
}

/// Returns `Service/Method`, or an empty string for a path outside this API.
pub(super) fn method_of(uri: &Uri) -> &str {
    uri.path().strip_prefix(PACKAGE).unwrap_or_default()
}

async fn admit(door: &Door, method: &str, bearer: Option<&str>) -> Result<UserRecord, Problem> {
    let Some(bearer) = bearer else {
        let message = "authentication required; send the header `Authorization: Bearer TOKEN`";
        return Err(Problem::new(Code::Unauthenticated, "missing_token", message));
    };
    let is_well_formed = bearer.len() <= BEARER_BYTES_MAX && bearer.starts_with(secret::PREFIX);
    let owner = if is_well_formed { door.tokens.find(&secret::hash_secret(bearer)).await? } else { None };
    let found = match owner {
        // The lookup by hash reveals nothing about the token, and this comparison takes constant time.
        Some(TokenOwner::User(user)) => user.end_of(|hash| secret::matches(bearer, hash)).zip(Some(user)),
        Some(TokenOwner::Caller(_)) => {
            door.record_failed_sign_in("token", "caller token used with the admin API").await;
            let message =
                "caller tokens cannot be used with the admin API; use an API token issued to a user";
            return Err(Problem::new(Code::PermissionDenied, "caller_token_not_allowed", message));
        }
        None => None,
    };
    let Some((ends_s, user)) = found else {
        door.record_failed_sign_in("token", "invalid token").await;
        return Err(Problem::new(Code::Unauthenticated, "invalid_token", "invalid token"));
    };
    if now_s() >= ends_s {
        let action = methods::find(method).map_or_else(|| "unknown".to_owned(), methods::Verb::action);
        door.write_down(&user, audit::Noted::default(), &action, "", Err("token expired")).await;
        let message = format!("the token for user `{}` has expired", user.label());
        return Err(Problem::new(Code::Unauthenticated, "token_expired", message));
    }
    let Some(verb) = methods::find(method) else {
        let message = format!("unknown API method `{method}`");
        return Err(Problem::new(Code::Unimplemented, "unknown_method", message));
    };
    let Some(refusal) = verb.refusal(&user) else { return Ok(user) };
    debug!(user = user.label(), method, "permission denied");
    door.write_down(&user, audit::Noted::default(), &verb.action(), "", Err("permission denied")).await;
    Err(Problem::new(Code::PermissionDenied, "permission_denied", refusal))
}

/// Extracts the token from an `Authorization: Bearer` header value (RFC 6750, section 2.1).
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

/// Encodes an error as a gRPC response.
pub(super) fn failed(problem: Problem) -> Response {
    Status::from(problem).into_http::<Body>().map(axum::body::Body::new)
}
