//! Authenticates and authorizes API requests before their body is read.

pub(crate) mod oidc;
pub(crate) mod token_sign_in;

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use axum::{
    extract::{Request, State},
    http::{HeaderMap, Uri, request::Parts},
    middleware::Next,
    response::Response,
};
use hyper::header::AUTHORIZATION;
use tokio::time::timeout;
use tonic::{Code, Status, body::Body};
use tracing::debug;
use warren_core::{
    id::Tenant,
    limits::quota::{Quota, QuotaExceeded},
};
use warren_fleet::{
    client::info::{BodyReceived, ClientInfo},
    metrics::count_rejected_request,
    peering::view_sync::refresh_views,
};
use warren_identity::bearer_secret;
use warren_problem::{Problem, missing_address_error};
use warren_store::{
    CommittedRows, LockTarget, Scope, TokenOwner, UserRecord, UserRole, clock::now_s,
};

use crate::{
    api_state::ApiState,
    limits::{api_quotas::REMOVAL_FACTOR, request_account::RequestAccount},
    method_table::{self, MethodSpec},
};

/// Maximum length of a bearer token, in bytes. Longer ones are rejected without a lookup.
const MAX_TOKEN_BYTES: usize = 256;
/// Path prefix of gRPC health checking and reflection, which need no token.
const STANDARD_SERVICES_PREFIX: &str = "/grpc.";
const API_PATH_PREFIX: &str = "/warren.v1.";

/// The authenticated user, as a request extension.
#[derive(Debug, Clone)]
pub(super) struct Actor(pub(super) UserRecord);

impl Actor {
    pub(super) fn from_request<T>(request: &tonic::Request<T>) -> Result<Self, Status> {
        request
            .extensions()
            .get()
            .cloned()
            .ok_or_else(|| Status::unauthenticated("request is not authenticated"))
    }
}

/// What the path of a request asks for.
enum Route {
    /// Health checking, reflection or enrollment, which need no API token.
    Anonymous,
    /// Any other path.
    Authenticated(ApiMethod),
}

impl Route {
    fn of(uri: &Uri) -> Self {
        let name = method_name(uri);
        if uri.path().starts_with(STANDARD_SERVICES_PREFIX) || name.starts_with("Enrollment/") {
            Self::Anonymous
        } else {
            Self::Authenticated(ApiMethod::named(name))
        }
    }
}

/// The method that a request with an API token calls.
#[derive(Debug)]
pub(super) enum ApiMethod {
    Known(&'static MethodSpec),
    /// A name that is not in the method table. [`authorize`] rejects it, but only after it has
    /// authenticated the client.
    Unknown(String),
}

impl ApiMethod {
    /// Looks up a name of the form `Service/Method`.
    pub(super) fn named(name: &str) -> Self {
        match method_table::find_spec(name) {
            Some(spec) => Self::Known(spec),
            None => Self::Unknown(name.to_owned()),
        }
    }

    fn audit_action(&self) -> String {
        match self {
            Self::Known(spec) => spec.audit_action(),
            Self::Unknown(_) => "unknown".to_owned(),
        }
    }
}

/// Middleware that passes authorized requests on to the services and rejects all others.
pub(super) async fn auth_middleware(
    State(state): State<ApiState>,
    request: Request,
    next: Next,
) -> Response {
    let Some(client) = request.extensions().get::<ClientInfo>().cloned() else {
        return reject(missing_address_error());
    };
    Box::pin(authorize_and_serve(state, client, request, next)).await
}

async fn authorize_and_serve(
    state: ApiState,
    client: ClientInfo,
    mut request: Request,
    next: Next,
) -> Response {
    let Route::Authenticated(method) = Route::of(request.uri()) else {
        return serve_anonymous(&state, client.address.ip(), request, next).await;
    };

    let bearer = bearer_token(request.headers()).map(str::to_owned);
    let authorized = match request.extensions_mut().remove() {
        // A request with an idempotency key has been authorized for this method already.
        Some(Actor(user)) => Ok(user),
        None => {
            with_timeout(
                state.context.timeouts.unauthenticated,
                authorize(&state, client.address, &method, bearer.as_deref()),
            )
            .await
        }
    };
    let user = match authorized {
        Ok(user) => user,
        Err(problem) => return reject(problem),
    };
    client.auth_state.mark_authenticated(user.scope.tenant());

    let account = RequestAccount::of(request.extensions());
    if let Err(problem) = admit(&state, &account, &user, &method).await {
        return error_response(problem);
    }

    request.extensions_mut().insert(Actor(user));
    if let ApiMethod::Known(spec) = method {
        request.extensions_mut().insert(*spec);
    }

    let response = respond_with_timeout(state.context.timeouts.request, next.run(request));
    match method {
        ApiMethod::Known(spec) if !spec.is_mutating => response.await,
        _ => serve_change(&state, response).await,
    }
}

/// Responds once the change is in effect here, and at each peer gateway that has the store. A
/// response whose extensions have all of its [`CommittedRows`] saves the gateways a read.
async fn serve_change(state: &ApiState, response: impl Future<Output = Response>) -> Response {
    let mut response = response.await;
    let rows = response.extensions_mut().remove::<CommittedRows>();
    refresh_views(&state.context.peers, &state.context.store, rows.as_ref()).await;
    response
}

/// Charges a request to the user's tenant, unless that has been done. Call this before
/// reading the body.
pub(super) async fn admit(
    state: &ApiState,
    account: &RequestAccount,
    user: &UserRecord,
    method: &ApiMethod,
) -> Result<(), Problem> {
    if account.has_permit() {
        return Ok(());
    }
    let (Some(tenant), ApiMethod::Known(spec)) = (user.scope.tenant(), method) else {
        return Ok(());
    };

    // What such a request revokes was within the quota when it was created.
    let may_add_revocations = spec.is_mutating && !spec.only_removes();

    // Only the tenant's own admins have the reserve for removing access. Otherwise, a misused token
    // could exhaust it.
    let is_subordinate = matches!(&user.scope, Scope::Group(group) if group.customer.is_some());
    let has_reserve = user.role == UserRole::Admin && !is_subordinate;
    let spec = &spec.with_reserve_if(has_reserve);
    account.set_permit(state.quotas.admit(tenant, spec).await?);
    if may_add_revocations {
        check_revocation_quota(state, tenant, spec).await?;
    }
    Ok(())
}

/// Every gateway keeps all revocations in memory, and most kinds of change can add one.
async fn check_revocation_quota(
    state: &ApiState,
    tenant: Tenant,
    spec: &MethodSpec,
) -> Result<(), QuotaExceeded> {
    let quota = Quota::Revocations;
    let limit = state.context.registry.quotas().limit(tenant, quota);
    let allowed = if spec.removes_access {
        limit * u64::from(REMOVAL_FACTOR)
    } else {
        limit
    };
    // Some changes work without the store. Those that revoke will report its error.
    let store = state.context.store.charged_to(tenant);
    let Ok(used) = store.usage().measure(tenant, quota).await else {
        return Ok(());
    };

    if used < allowed {
        Ok(())
    } else {
        Err(QuotaExceeded { quota, limit })
    }
}

/// Serves a method that needs no API token. A registration token is in the body, so the body must
/// be read before the client is known.
async fn serve_anonymous(
    state: &ApiState,
    from: IpAddr,
    mut request: Request,
    next: Next,
) -> Response {
    let ticket = state.anonymous_requests.admit(from);
    let received = BodyReceived::default();
    request.extensions_mut().insert(received.clone());
    tokio::select! {
        response = respond_with_timeout(state.context.timeouts.unauthenticated, next.run(request)) => response,
        () = ticket.evicted_before(received.0.cancelled()) => {
            reject(Problem::unavailable("request_evicted", "too many unauthenticated requests; try again"))
        }
    }
}

/// Authorizes a request for `method` in REST handlers that need the user before the gRPC auth
/// middleware runs. Returns the user and the bearer token.
pub(super) async fn authorize_request(
    state: &ApiState,
    head: &Parts,
    method: &ApiMethod,
) -> Result<(UserRecord, String), Problem> {
    let client = head
        .extensions
        .get::<ClientInfo>()
        .ok_or_else(missing_address_error)?;
    let token = bearer_token(&head.headers);

    let user = with_timeout(
        state.context.timeouts.unauthenticated,
        Box::pin(authorize(state, client.address, method, token)),
    )
    .await
    .inspect_err(|problem| count_rejected_request(&problem.reason))?;

    client.auth_state.mark_authenticated(user.scope.tenant());
    Ok((user, token.unwrap_or_default().to_owned()))
}

/// Returns `Service/Method`, or an empty string for a path outside this API.
pub(super) fn method_name(uri: &Uri) -> &str {
    uri.path().strip_prefix(API_PATH_PREFIX).unwrap_or_default()
}

async fn authorize(
    state: &ApiState,
    from: SocketAddr,
    method: &ApiMethod,
    bearer: Option<&str>,
) -> Result<UserRecord, Problem> {
    let user = authenticate(state, from, method, bearer).await?;
    let spec = match method {
        ApiMethod::Known(spec) => *spec,
        ApiMethod::Unknown(name) => {
            let message = format!("unknown API method `{name}`");
            return Err(Problem::new(Code::Unimplemented, "unknown_method", message));
        }
    };

    let denial = match spec.denial_reason(&user) {
        None if !spec.is_allowed_while_locked() => find_lock_denial(state, &user.scope),
        denial => denial,
    };
    let Some(denial) = denial else {
        return Ok(user);
    };

    debug!(
        user = user.label(),
        method = spec.method,
        "permission denied"
    );
    let action = spec.audit_action();
    state
        .audit_failure(Some(from), &user, &action, "", "permission denied")
        .await;
    Err(Problem::permission_denied("permission_denied", denial))
}

/// Returns the user who owns the token `bearer`, unless it has expired.
async fn authenticate(
    state: &ApiState,
    from: SocketAddr,
    method: &ApiMethod,
    bearer: Option<&str>,
) -> Result<UserRecord, Problem> {
    let Some(bearer) = bearer else {
        let message = "authentication required; send the header `Authorization: Bearer TOKEN`";
        return Err(Problem::new(
            Code::Unauthenticated,
            "missing_token",
            message,
        ));
    };

    let is_well_formed =
        bearer.len() <= MAX_TOKEN_BYTES && bearer.starts_with(bearer_secret::PREFIX);
    let owner = if is_well_formed {
        let hash = bearer_secret::hash_secret(bearer);
        state.context.store.view().find_token(&hash).await?
    } else {
        None
    };

    let found = match owner {
        // The lookup by hash reveals nothing about the token, and this comparison takes constant
        // time.
        Some(TokenOwner::User(user)) => user
            .matching_token_expiry(|hash| bearer_secret::matches_hash(bearer, hash))
            .map(|expires_s| (expires_s, UserRecord::clone(&user))),
        Some(TokenOwner::Caller(_)) => {
            state
                .audit_failed_sign_in(from, "token", "caller token used with the admin API")
                .await;
            let message = "caller tokens cannot be used with the admin API; use an API token issued to a user";
            return Err(Problem::permission_denied(
                "caller_token_not_allowed",
                message,
            ));
        }
        None => None,
    };
    let Some((expires_s, user)) = found else {
        state
            .audit_failed_sign_in(from, "token", "invalid token")
            .await;
        return Err(Problem::new(
            Code::Unauthenticated,
            "invalid_token",
            "invalid token",
        ));
    };

    if now_s() >= expires_s {
        let action = method.audit_action();
        state
            .audit_failure(Some(from), &user, &action, "", "token expired")
            .await;
        let message = format!("the token for user `{}` has expired", user.label());
        return Err(Problem::new(
            Code::Unauthenticated,
            "token_expired",
            message,
        ));
    }

    Ok(user)
}

/// Returns a denial if all of `scope` is under a lock that its own users cannot remove.
fn find_lock_denial(state: &ApiState, scope: &Scope) -> Option<String> {
    let tenant = scope.tenant()?;
    let view = state.context.store.view();
    let locks = view.read(|records| records.locks_in_effect(Some(tenant)));
    let mut imposed = locks.iter().filter(|lock| lock.level > scope.level());
    let covering = imposed.find(|lock| match (&lock.target, scope) {
        (LockTarget::Customer(_), _) => true,
        (LockTarget::Group(id), Scope::Group(own)) => *id == own.id,
        _ => false,
    });
    covering.map(|lock| {
        let kind = lock.target.kind();
        format!("permission denied: this {kind} is locked, so you can only read and remove access")
    })
}

/// Returns the token in the `Authorization` header.
fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    parse_bearer_token(headers.get(AUTHORIZATION)?.to_str().ok())
}

/// Extracts the token from an `Authorization: Bearer` header value (RFC 6750, section 2.1).
pub(super) fn parse_bearer_token(header: Option<&str>) -> Option<&str> {
    let (scheme, token) = header?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

async fn respond_with_timeout(limit: Duration, future: impl Future<Output = Response>) -> Response {
    timeout(limit, future)
        .await
        .unwrap_or_else(|_| reject(timeout_error()))
}

async fn with_timeout<T>(
    limit: Duration,
    future: impl Future<Output = Result<T, Problem>>,
) -> Result<T, Problem> {
    timeout(limit, future)
        .await
        .unwrap_or_else(|_| Err(timeout_error()))
}

pub(super) fn timeout_error() -> Problem {
    Problem::new(Code::DeadlineExceeded, "timeout", "request timed out")
}

fn reject(problem: Problem) -> Response {
    count_rejected_request(&problem.reason);
    error_response(problem)
}

/// Encodes an error as a gRPC response.
pub(super) fn error_response(problem: Problem) -> Response {
    Status::from(problem)
        .into_http::<Body>()
        .map(axum::body::Body::new)
}
