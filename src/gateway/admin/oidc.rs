//! Single sign-on for the console, using the authorization code flow (OpenID Connect Core 1.0, section 3.1).
//!
//! ```text
//! browser ── /console/login ──▶ gateway: sets a cookie and redirects to the identity provider
//!         ── signs in there, and returns to /console/signed-in with a code
//!         ── code, cookie ──▶ gateway ── code, client secret ──▶ provider: ID token
//!         ◀── page with a session token ── role rules are applied, and the user is stored
//! ```
//! The session token then works like any API token. The page sends it in a header, so other sites cannot make
//! the browser call the API. An attempt's state is in its cookie, so any gateway can complete it.

use std::sync::Arc;

use axum::{
    Extension, Router,
    extract::{Query, State},
    http::{
        HeaderMap, StatusCode,
        header::{CACHE_CONTROL, LOCATION, REFERRER_POLICY, SET_COOKIE},
    },
    response::{IntoResponse, Response},
    routing::get,
};
use serde::Deserialize;
use tracing::{debug, info, warn};
use warren_gateway_config::config::{OidcConfig, PublicUrl, RoleRule};
use warren_identity::secret;
use warren_net::sampled;
use warren_proxy::requester::Requester;
use warren_store::{CustomerRef, Scope, UserRecord, UserToken, audit::called_from, clock::now_s};

use crate::{audit::Noted, console, state::Door};

mod attempt;
mod claims;
mod error;
mod exchange_queue;
mod http;
mod provider;

use attempt::Attempt;
use claims::Person;
use error::LoginError;
use exchange_queue::ExchangeQueue;
use provider::Provider;

/// The path that starts a sign-in.
const BEGIN: &str = "/console/login";
/// The path to which the identity provider redirects the browser.
const END: &str = "/console/signed-in";

#[derive(Debug, Clone)]
struct Login {
    door: Door,
    provider: Arc<Provider>,
    exchanges: Arc<ExchangeQueue>,
    /// The redirect URI, as registered with the identity provider.
    return_to: String,
}

/// The query of an authorization response (RFC 6749, section 4.1.2).
#[derive(Default, Deserialize)]
#[serde(default)]
struct Said {
    state: String,
    code: String,
    error: String,
    error_description: String,
}

/// Returns the URL that starts a sign-in, if SSO is configured.
pub(super) fn address(config: Option<&OidcConfig>, url: Option<&PublicUrl>) -> Option<String> {
    config.and(url).map(|url| format!("{url}{BEGIN}"))
}

pub(super) fn router(door: &Door) -> Router {
    let config = &door.context.config;
    let (Some(oidc), Some(url)) = (&config.oidc, &config.public_url) else { return Router::new() };
    let provider = Arc::new(Provider::new(oidc.clone()));
    let exchanges = Arc::new(ExchangeQueue::new());
    let login = Login { door: door.clone(), provider, exchanges, return_to: format!("{url}{END}") };
    tokio::spawn(try_out(login.clone()));
    Router::new().route(BEGIN, get(begin)).route(END, get(end)).with_state(login)
}

/// Checks the SSO configuration at startup and logs the result.
async fn try_out(login: Login) {
    let issuer = &login.provider.config.issuer;
    match login.provider.try_out().await {
        Ok(()) => info!(issuer, redirect_uri = login.return_to, "SSO enabled"),
        Err(error) => warn!(issuer, %error, "SSO is unavailable"),
    }
}

async fn begin(State(login): State<Login>, Extension(caller): Extension<Requester>) -> Response {
    let attempt = Attempt::new();
    match login.provider.address(&attempt, &login.return_to).await {
        Ok(address) => {
            let headers = [
                (LOCATION, address),
                (SET_COOKIE, attempt.cookie()),
                (CACHE_CONTROL, "no-store".to_owned()),
                (REFERRER_POLICY, "no-referrer".to_owned()),
            ];
            (StatusCode::SEE_OTHER, headers).into_response()
        }
        Err(error) => refuse(&caller, &error),
    }
}

async fn end(
    State(login): State<Login>,
    Extension(caller): Extension<Requester>,
    headers: HeaderMap,
    Query(said): Query<Said>,
) -> Response {
    let work = Box::pin(login.sign_in(&caller, &headers, said));
    let signed_in = called_from(caller.address, work).await;
    match signed_in {
        Ok(token) => {
            caller.standing.prove();
            finished(StatusCode::OK, "session", &token)
        }
        // Already audited under the user's name.
        Err(error @ LoginError::NoRole(_)) => refuse(&caller, &error),
        Err(error) => {
            called_from(caller.address, login.door.record_failed_sign_in("sso", &error.to_string())).await;
            refuse(&caller, &error)
        }
    }
}

fn refuse(caller: &Requester, error: &LoginError) -> Response {
    let (from, status) = (caller.address, error.status());
    // Unauthenticated clients must not be able to flood the log.
    match status.is_server_error() {
        true => sampled!(warn, remote_addr = %from, %error, "SSO sign-in failed"),
        false => debug!(remote_addr = %from, %error, "SSO sign-in rejected"),
    }
    finished(status, "problem", &error.to_string())
}

/// Renders the console with the sign-in's result in a `meta` element, and clears the cookie.
fn finished(status: StatusCode, name: &str, content: &str) -> Response {
    let cookie = (SET_COOKIE, Attempt::no_cookie());
    (status, [cookie], console::page(&[(name, content)], "no-store")).into_response()
}

impl Login {
    /// Completes a sign-in and returns the token of the new session.
    async fn sign_in(
        &self,
        caller: &Requester,
        headers: &HeaderMap,
        said: Said,
    ) -> Result<String, LoginError> {
        // Check `state` before trusting or displaying anything else in the query.
        let attempt = Attempt::of(headers).filter(|attempt| attempt.has_state(&said.state));
        let attempt = attempt.ok_or(LoginError::NotBegun)?;
        if !said.error.is_empty() {
            return Err(LoginError::refused(&said.error, &said.error_description));
        }
        let permit = self.exchanges.acquire(&attempt, caller.address).await?;
        let claims = self.provider.claims(&said.code, &attempt, &self.return_to).await?;
        drop(permit);
        let config = &self.provider.config;
        let person = Person::of(&claims, config).ok_or(LoginError::Nameless)?;
        let Some(rule) = claims::rule(&claims, &config.roles) else {
            let error = LoginError::NoRole(person.name.clone());
            let stranger = person.user(warren_store::UserRole::Viewer, Scope::All, no_token());
            self.write_down(&stranger, Err(&error.to_string())).await;
            return Err(error);
        };
        let (token, created_s) = (secret::new_secret(), now_s());
        let expires_s = Some(created_s + config.session_ttl.as_secs());
        let hash = secret::hash_secret(&token);
        let user = person.user(rule.role, self.scope(rule).await?, UserToken { hash, created_s, expires_s });
        self.door.context.store.users().sign_in(&user, created_s).await?;
        self.write_down(&user, Ok(())).await;
        Ok(token)
    }

    async fn write_down(&self, user: &UserRecord, outcome: Result<(), &str>) {
        self.door.write_down(user, Noted::default(), "users.sign-in", user.role.as_str(), outcome).await;
    }

    async fn scope(&self, rule: &RoleRule) -> Result<Scope, LoginError> {
        let store = &self.door.context.store;
        if let Some(label) = &rule.group {
            let groups = store.groups().list().await?;
            let group = groups.iter().find(|group| group.label() == *label);
            return group.map(Scope::from).ok_or_else(|| LoginError::Nowhere(format!("group `{label}`")));
        }
        let Some(name) = &rule.customer else { return Ok(Scope::All) };
        let customers = store.customers().list().await?;
        let customer = customers.into_iter().find(|customer| customer.name.as_str() == name);
        let customer = customer.ok_or_else(|| LoginError::Nowhere(format!("customer `{name}`")))?;
        Ok(Scope::Customer(CustomerRef { id: customer.id, name: customer.name }))
    }
}

const fn no_token() -> UserToken {
    UserToken { hash: [0; 32], created_s: 0, expires_s: Some(0) }
}

#[cfg(test)]
mod tests;
