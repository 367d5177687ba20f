//! Signs in to the console with an API token. The browser exchanges the token for a session, so it
//! never stores a credential that is long-lived or that signing out cannot revoke.

use std::time::Duration;

use axum::{
    Json, Router,
    extract::State,
    http::{header::CACHE_CONTROL, request::Parts},
    response::{IntoResponse, Response},
    routing::post,
};
use serde_json::json;
use tonic::Code;
use warren_fleet::{client::info::ClientInfo, metrics::count_rejected_request};
use warren_identity::bearer_secret;
use warren_net::sampled;
use warren_problem::Problem;
use warren_store::{UserToken, clock::now_s};

use crate::{api_state::ApiState, auth};

const PATH: &str = "/console/session";
/// How long a session lasts, unless its API token expires sooner.
const SESSION_LIFETIME: Duration = Duration::from_secs(12 * 3_600);

pub(crate) fn router(state: &ApiState) -> Router {
    Router::new()
        .route(PATH, post(start_session))
        .with_state(state.clone())
}

async fn start_session(State(state): State<ApiState>, head: Parts) -> Result<Response, Problem> {
    let method = auth::ApiMethod::named("Users/Whoami");
    let (user, api_token) = Box::pin(auth::authorize_request(&state, &head, &method)).await?;
    let address = head
        .extensions
        .get::<ClientInfo>()
        .ok_or_else(warren_problem::missing_address_error)?
        .address;

    if !state.admit_sign_in(user.id) {
        count_rejected_request("rate_limited");
        sampled!(warn, user = user.label(), "console sign-in rate limited");
        let message = "too many sign-ins for this user; try again in a minute";
        return Err(Problem::new(
            Code::ResourceExhausted,
            "rate_limited",
            message,
        ));
    }

    let token = bearer_secret::generate_secret();
    let created_s = now_s();

    // A session must not outlive the token that it was started with.
    let parent_hash = bearer_secret::hash_secret(&api_token);
    let limit_s = user
        .matching_token_expiry(|hash| *hash == parent_hash)
        .unwrap_or_default();
    let expires_s = Some(limit_s.min(created_s + SESSION_LIFETIME.as_secs()));
    let session = UserToken {
        hash: bearer_secret::hash_secret(&token),
        created_s,
        expires_s,
    };

    let store = state.sign_in_store(address, &user);
    let sessions = store.console_sessions();
    let start = sessions.start_with_token(user.id, &parent_hash, &session);
    if !Box::pin(start).await? {
        let message = "this token belongs to a console session; sign in with an API token";
        return Err(Problem::permission_denied("permission_denied", message));
    }

    Ok((
        [(CACHE_CONTROL, "no-store")],
        Json(json!({ "token": token })),
    )
        .into_response())
}
