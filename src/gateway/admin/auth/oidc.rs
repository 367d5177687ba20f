//! Single sign-on for the console, using the authorization code flow (OpenID Connect Core 1.0,
//! section 3.1).
//!
//! ```text
//! browser ── /console/login ──▶ gateway: sets a cookie and redirects to the identity provider
//!         ── signs in there, and returns to /console/signed-in with a code
//!         ── code, cookie ──▶ gateway ── code, client secret ──▶ provider: ID token
//!         ◀── page with a session token ── role rules are applied, and the user is stored
//! ```
//! The session token then works like any API token. The page sends it in a header, so other sites
//! cannot make the browser call the API. An attempt's state is in its cookie, so any gateway can
//! complete it.

use std::sync::Arc;

use axum::{
    Extension, Router,
    extract::{Query, State},
    http::{
        HeaderMap, StatusCode,
        header::{CACHE_CONTROL, LOCATION, REFERRER_POLICY, SET_COOKIE},
    },
    response::{AppendHeaders, IntoResponse, Response},
    routing::get,
};
use serde::Deserialize;
use tracing::{debug, info, warn};
use warren_fleet::client::info::ClientInfo;
use warren_gateway_config::config::{OidcConfig, PublicUrl, RoleRule};
use warren_identity::bearer_secret;
use warren_net::sampled;
use warren_store::{Scope, StoreError, UserToken, audit_writer::new_entry, clock::now_s};

use crate::{
    api_state::ApiState,
    audit::{OUTCOME_OK, SIGN_IN_ACTION},
    console,
};

mod attempt;
mod claim_mapping;
mod error;
mod exchange_queue;
mod provider;
mod provider_request;

use attempt::SignInAttempt;
use claim_mapping::SsoIdentity;
use error::SignInError;
use exchange_queue::ExchangeQueue;
use provider::OidcClient;

/// The path that starts a sign-in.
const SIGN_IN_PATH: &str = "/console/login";
/// The path to which the identity provider redirects the browser.
const CALLBACK_PATH: &str = "/console/signed-in";

#[derive(Debug, Clone)]
struct SsoService {
    api_state: ApiState,
    provider: Arc<OidcClient>,
    exchanges: Arc<ExchangeQueue>,
    /// The redirect URI, as registered with the identity provider.
    redirect_uri: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct SignInQuery {
    /// The console page to return to.
    page: String,
}

/// The query of an authorization response (RFC 6749, section 4.1.2).
#[derive(Default, Deserialize)]
#[serde(default)]
struct CallbackQuery {
    state: String,
    code: String,
    error: String,
    error_description: String,
}

/// The information about a sign-in that the console receives.
#[derive(Clone, Copy)]
enum SignInResult<'a> {
    Session {
        token: &'a str,
    },
    Problem {
        status: StatusCode,
        message: &'a str,
    },
}

/// Returns the URL that starts a sign-in, if SSO is configured.
pub(crate) fn sign_in_url(config: Option<&OidcConfig>, url: Option<&PublicUrl>) -> Option<String> {
    config.and(url).map(|url| format!("{url}{SIGN_IN_PATH}"))
}

pub(crate) fn router(api_state: &ApiState) -> Router {
    let config = &api_state.context.config;
    let (Some(oidc), Some(url)) = (&config.oidc, &config.public_url) else {
        return Router::new();
    };

    let sso = SsoService {
        api_state: api_state.clone(),
        provider: Arc::new(OidcClient::new(oidc.clone())),
        exchanges: Arc::new(ExchangeQueue::new()),
        redirect_uri: format!("{url}{CALLBACK_PATH}"),
    };
    tokio::spawn(check_sso_config(sso.clone()));

    Router::new()
        .route(SIGN_IN_PATH, get(start_sign_in))
        .route(CALLBACK_PATH, get(handle_callback))
        .with_state(sso)
}

/// Checks the SSO configuration at startup and logs the result.
async fn check_sso_config(sso: SsoService) {
    let issuer = &sso.provider.config.issuer;
    match sso.provider.check_config().await {
        Ok(()) => info!(issuer, redirect_uri = sso.redirect_uri, "SSO enabled"),
        Err(error) => warn!(issuer, %error, "SSO is unavailable"),
    }
}

async fn start_sign_in(
    State(sso): State<SsoService>,
    Extension(client): Extension<ClientInfo>,
    headers: HeaderMap,
    Query(query): Query<SignInQuery>,
) -> Response {
    let attempt = SignInAttempt::new().returning_to(&query.page);
    let url = match sso
        .provider
        .authorization_url(&attempt, &sso.redirect_uri)
        .await
    {
        Ok(url) => url,
        Err(error) => return sign_in_error_page(&client, &error, attempt.page()),
    };

    let cookies = attempt
        .start_cookie_values(&headers)
        .into_iter()
        .map(|cookie| (SET_COOKIE, cookie));
    let headers = [
        (LOCATION, url),
        (CACHE_CONTROL, "no-store".to_owned()),
        (REFERRER_POLICY, "no-referrer".to_owned()),
    ];
    (StatusCode::SEE_OTHER, headers, AppendHeaders(cookies)).into_response()
}

async fn handle_callback(
    State(sso): State<SsoService>,
    Extension(client): Extension<ClientInfo>,
    headers: HeaderMap,
    Query(query): Query<CallbackQuery>,
) -> Response {
    // Check `state` before trusting or displaying anything else in the query.
    let attempt = SignInAttempt::from_cookies(&headers)
        .into_iter()
        .find(|attempt| attempt.matches_state(&query.state));

    // Any site can send the browser here, so only the attempt's own callback may end it.
    let clear_cookie = attempt
        .as_ref()
        .map(|attempt| [(SET_COOKIE, attempt.clear_cookie_value())]);
    let page = attempt.as_ref().map_or("", SignInAttempt::page).to_owned();

    let signed_in = Box::pin(sso.sign_in(&client, attempt, query)).await;
    let response = match signed_in {
        Ok(token) => render_sign_in_result(SignInResult::Session { token: &token }, &page),
        // Already audited under the user's name.
        Err(error @ SignInError::NoRole(_)) => sign_in_error_page(&client, &error, &page),
        Err(error) => {
            let reason = error.to_string();
            sso.api_state
                .audit_failed_sign_in(client.address, "sso", &reason)
                .await;
            sign_in_error_page(&client, &error, &page)
        }
    };

    (clear_cookie, response).into_response()
}

fn sign_in_error_page(client: &ClientInfo, error: &SignInError, page: &str) -> Response {
    let from = client.address;
    let status = error.http_status();

    // Unauthenticated clients must not be able to flood the log.
    if status.is_server_error() {
        sampled!(warn, remote_addr = %from, %error, "SSO sign-in failed");
    } else {
        debug!(remote_addr = %from, %error, "SSO sign-in rejected");
    }

    let message = error.public_message();
    render_sign_in_result(
        SignInResult::Problem {
            status,
            message: &message,
        },
        page,
    )
}

/// Renders the console with the sign-in's result and the page to return to in `meta` elements.
fn render_sign_in_result(result: SignInResult<'_>, page: &str) -> Response {
    let (status, meta) = match result {
        SignInResult::Session { token } => (StatusCode::OK, ("session", token)),
        SignInResult::Problem { status, message } => (status, ("problem", message)),
    };

    (
        status,
        console::index_page_response(&[meta, ("page", page)]),
    )
        .into_response()
}

impl SsoService {
    /// Completes a sign-in and returns the token of the new session.
    async fn sign_in(
        &self,
        client: &ClientInfo,
        attempt: Option<SignInAttempt>,
        query: CallbackQuery,
    ) -> Result<String, SignInError> {
        let attempt = attempt.ok_or(SignInError::InvalidState)?;
        if !query.error.is_empty() {
            return Err(SignInError::from_oauth_error(
                &query.error,
                &query.error_description,
            ));
        }

        let permit = self.exchanges.acquire(&attempt, client.address).await?;
        let claims = self
            .provider
            .fetch_claims(&query.code, &attempt, &self.redirect_uri)
            .await?;
        drop(permit);

        let config = &self.provider.config;
        let identity =
            SsoIdentity::from_claims(&claims, config).ok_or(SignInError::MissingSubject)?;
        let Some(rule) = claim_mapping::find_role_rule(&claims, &config.roles) else {
            let error = SignInError::NoRole(identity.name.clone());
            self.audit_denial(client, &identity, &error).await;
            self.end_sessions(client, &identity).await?;
            return Err(error);
        };

        if !self.api_state.admit_sign_in(identity.id) {
            return Err(SignInError::Overloaded);
        }

        let token = bearer_secret::generate_secret();
        let created_s = now_s();
        let expires_s = Some(created_s + config.session_ttl.as_secs());
        let hash = bearer_secret::hash_secret(&token);

        let scope = match self.resolve_scope(rule).await {
            Err(error @ SignInError::UnknownScope(_)) => {
                self.end_sessions(client, &identity).await?;
                return Err(error);
            }
            scope => scope?,
        };

        let user = identity.to_user_record(
            rule.role,
            scope,
            UserToken {
                hash,
                created_s,
                expires_s,
            },
        );
        let store = self.api_state.sign_in_store(client.address, &user);
        Box::pin(store.console_sessions().start_with_sso(&user)).await?;
        Ok(token)
    }

    /// Audits a sign-in that matches no role rule, under the user's name.
    async fn audit_denial(&self, client: &ClientInfo, identity: &SsoIdentity, error: &SignInError) {
        let user = identity.to_user_record(
            warren_store::UserRole::Viewer,
            Scope::All,
            placeholder_token(),
        );
        self.api_state
            .audit_failure(
                Some(client.address),
                &user,
                SIGN_IN_ACTION,
                "viewer",
                &error.to_string(),
            )
            .await;
    }

    /// Ends the earlier sessions of a user to whom the provider's claims no longer give access.
    async fn end_sessions(
        &self,
        client: &ClientInfo,
        identity: &SsoIdentity,
    ) -> Result<(), StoreError> {
        let store = self.api_state.context.store.for_client(client.address);
        let entry = new_entry("gateway", "users.delete", &identity.name, OUTCOME_OK);
        match store
            .audited(entry)
            .users()
            .delete(identity.id, now_s())
            .await
        {
            Err(StoreError::NotFound { .. }) => Ok(()),
            result => result,
        }
    }

    async fn resolve_scope(&self, rule: &RoleRule) -> Result<Scope, SignInError> {
        let store = &self.api_state.context.store;
        if let Some(label) = &rule.group {
            let groups = store
                .select_groups(&Scope::All)
                .find_by_labels(std::slice::from_ref(label))
                .await?;
            return groups
                .first()
                .map(Scope::from)
                .ok_or_else(|| SignInError::UnknownScope(format!("group `{label}`")));
        }

        let Some(name) = &rule.customer else {
            return Ok(Scope::All);
        };
        let customer = store
            .select_customers(&Scope::All)
            .find_by_names([name])
            .await?
            .pop()
            .ok_or_else(|| SignInError::UnknownScope(format!("customer `{name}`")))?;
        Ok(Scope::Customer(customer.into()))
    }
}

const fn placeholder_token() -> UserToken {
    UserToken {
        hash: [0; 32],
        created_s: 0,
        expires_s: Some(0),
    }
}

#[cfg(test)]
mod tests;
