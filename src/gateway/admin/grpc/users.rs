//! The `Users` service: manages users and their API tokens.

use std::time::Duration;

use tonic::{Code, Request, Response};
use warren_api::{
    enum_names::ApiEnum,
    time,
    v1::{
        self, CreateUserRequest, CreateUserResponse, DeleteUserRequest, DeleteUserResponse,
        GetUserRequest, ListUsersRequest, ListUsersResponse, RenewUserRequest, RenewUserResponse,
        SignOutRequest, SignOutResponse, User, WhoamiRequest, WhoamiResponse, users_server::Users,
    },
};
use warren_apply::rules::describe_expiry;
use warren_core::{id::UserId, limits::quota::Quota, metadata::MetadataFilter};
use warren_identity::bearer_secret;
use warren_problem::{Problem, RpcResult};
use warren_store::{Creator, Scope, UserRecord, UserRole, UserToken, clock::now_s};

use super::AdminServices;
use crate::{
    api::{
        ScopedApi,
        owner_warning::warn_if_owned,
        pagination::PageRequest,
        revoke_issued_credentials::{
            creator_name, find_deleted_creator, list_or_revoke_issued_credentials,
        },
    },
    auth,
    keyed_change::ChangeKind,
    validate,
};

pub(crate) const MAX_TOKEN_LIFETIME: Duration = Duration::from_secs(3_650 * 86_400);
/// Maximum time for which a renewed user's previous token stays valid.
pub(crate) const MAX_TOKEN_OVERLAP: Duration = Duration::from_secs(30 * 86_400);

impl Users for AdminServices {
    async fn create(&self, request: Request<CreateUserRequest>) -> RpcResult<CreateUserResponse> {
        self.run_change(request, create_user, |params| {
            let scope = if !params.customer.is_empty() {
                format!("{}/", params.customer)
            } else if !params.group.is_empty() {
                format!("{}/", params.group)
            } else {
                String::new()
            };
            format!("{scope}{} {}", params.name, params.role().json_name())
        })
        .await
    }

    async fn list(&self, request: Request<ListUsersRequest>) -> RpcResult<ListUsersResponse> {
        let api = self.scoped_api(&request)?;
        let params = request.get_ref();
        let page = PageRequest::parse("users", params.page_size, &params.page_token)?;
        let filter = MetadataFilter::parse(&params.search, "", &[]).map_err(Problem::from)?;

        let page = page.fetch(api.store.users().matching(&filter)).await?;
        let now_s = now_s();
        let users = page
            .entries
            .iter()
            .map(|user| user_to_proto(user, now_s))
            .collect();
        Ok(Response::new(ListUsersResponse {
            users,
            next_page_token: page.next_page_token,
            total_size: page.total_size,
        }))
    }

    async fn get(&self, request: Request<GetUserRequest>) -> RpcResult<User> {
        let user = self
            .scoped_api(&request)?
            .find_user(&request.get_ref().user)
            .await?;
        Ok(Response::new(user_to_proto(&user, now_s())))
    }

    async fn renew(&self, request: Request<RenewUserRequest>) -> RpcResult<RenewUserResponse> {
        self.run_change(request, renew_user, |params| params.user.clone())
            .await
    }

    async fn delete(&self, request: Request<DeleteUserRequest>) -> RpcResult<DeleteUserResponse> {
        self.run_change(request, delete_user, |params| params.user.clone())
            .await
    }

    async fn whoami(&self, request: Request<WhoamiRequest>) -> RpcResult<WhoamiResponse> {
        let api = self.scoped_api(&request)?;
        let user = &api.user;
        // The request may use the user's previous token, which has its own expiration time.
        let token = bearer_token(&request);
        let expires_s = user
            .matching_token_expiry(|hash| bearer_secret::matches_hash(token, hash))
            .filter(|expiry_s| *expiry_s != u64::MAX);
        Ok(Response::new(WhoamiResponse {
            user: Some(user_to_proto(user, now_s())),
            token_expire_time: expires_s.and_then(time::from_seconds),
            sso: user.sso_name.is_some(),
            gateway_id: api.context.gateway.to_string(),
            gateway_version: warren_core::release::version().to_owned(),
        }))
    }

    async fn sign_out(&self, request: Request<SignOutRequest>) -> RpcResult<SignOutResponse> {
        // The auth middleware has already verified this token.
        let hash = bearer_secret::hash_secret(bearer_token(&request));
        let api = self.scoped_api(&request)?;

        let sessions = api.store.unscoped().console_sessions();
        let user = warren_store::Keys::Only([api.user.id].into());
        let own = sessions.list_of_users(&user).await.map_err(Problem::from)?;
        if !own.iter().any(|session| session.token.hash == hash) {
            return Ok(Response::new(SignOutResponse {}));
        }

        self.run_change(
            request,
            |api, _| end_console_session(api, hash),
            |_| String::new(),
        )
        .await
    }
}

async fn end_console_session(api: ScopedApi, hash: [u8; 32]) -> Result<SignOutResponse, Problem> {
    let store = api.store.unscoped();
    store.console_sessions().end(&hash).await?;
    Ok(SignOutResponse {})
}

async fn create_user(
    api: ScopedApi,
    params: CreateUserRequest,
) -> Result<CreateUserResponse, Problem> {
    let limit_s = own_expiry(&api).await?;
    let ttl = validate::duration_seconds("ttl", params.ttl, MAX_TOKEN_LIFETIME)?;
    let (secret, token) = generate_token(TokenTerms {
        ttl_s: ttl,
        default_ttl_s: None,
        not_after_s: limit_s,
    })?;

    let user = UserRecord {
        id: UserId::from_random(rand::random()),
        name: validate::parse_field("name", &params.name)?,
        sso_name: None,
        role: match params.role() {
            v1::UserRole::Viewer => UserRole::Viewer,
            v1::UserRole::Operator => UserRole::Operator,
            v1::UserRole::Admin => UserRole::Admin,
            v1::UserRole::Unspecified => {
                let message = "expected one of: viewer, operator, admin";
                return Err(Problem::invalid_field("role", message));
            }
        },
        // The owner comes last, so that a dry run checks the rest before the owner exists.
        scope: resolve_new_user_scope(&api, &params).await?,
        created_s: token.created_s,
        token,
        previous_token: None,
        creator: Some(Creator::from(&api.user)),
    };
    api.check_quota(Quota::Users, 1).await?;

    api.audit.set_scope(&user.scope);
    let expiry = describe_expiry(user.token.expires_s);
    api.audit
        .record_new_value(format_args!("user {}, token {expiry}", user.id));

    let response = CreateUserResponse {
        user: Some(user_to_proto(&user, now_s())),
        token: secret,
    };
    api.stage_response(&response, ChangeKind::Administration);
    api.store
        .checked_for_scope(&user.scope)?
        .users()
        .create(&user)
        .await?;
    Ok(response)
}

async fn renew_user(
    api: ScopedApi,
    params: RenewUserRequest,
) -> Result<RenewUserResponse, Problem> {
    let ttl = validate::duration_seconds("ttl", params.ttl, MAX_TOKEN_LIFETIME)?;
    let overlap = validate::duration_seconds("overlap", params.overlap, MAX_TOKEN_OVERLAP)?;
    let limit_s = own_expiry(&api).await?;

    let mut user = api.find_user(&params.user).await?;
    warn_if_owned(&api, "user", &user.label(), user.id).await?;
    if user.sso_name.is_some() {
        let message = format!(
            "user `{}` signs in with SSO and has no API token to renew",
            user.label()
        );
        return Err(Problem::failed_precondition("sso_user", message));
    }

    api.audit.record_old_value(format_args!(
        "token {}",
        describe_expiry(user.token.expires_s)
    ));
    let previous_ttl_s = user
        .token
        .expires_s
        .map(|expires_s| expires_s.saturating_sub(user.token.created_s));

    let (secret, token) = generate_token(TokenTerms {
        ttl_s: ttl,
        default_ttl_s: previous_ttl_s,
        not_after_s: limit_s,
    })?;
    user.rotate_token(token, overlap.unwrap_or_default());
    // The token's holder could otherwise hide its origin by renewing it.
    if api.user.id != user.id {
        user.creator = Some(Creator::from(&api.user));
    }
    api.audit.record_new_value(format_args!(
        "token {}",
        describe_expiry(user.token.expires_s)
    ));

    let response = RenewUserResponse {
        user: Some(user_to_proto(&user, now_s())),
        token: secret,
    };
    api.stage_response(&response, ChangeKind::Administration);
    api.store
        .checked_for_scope(&user.scope)?
        .users()
        .update_token(&user)
        .await?;
    Ok(response)
}

async fn delete_user(
    api: ScopedApi,
    params: DeleteUserRequest,
) -> Result<DeleteUserResponse, Problem> {
    let id = match api.find_user(&params.user).await {
        Ok(user) => {
            warn_if_owned(&api, "user", &user.label(), user.id).await?;
            api.audit
                .record_old_value(format_args!("user {}, {}", user.id, user.role));
            api.store
                .checked_for_scope(&user.scope)?
                .users()
                .delete(user.id, now_s())
                .await?;
            user.id
        }
        Err(problem) if params.revoke_tokens && problem.code == Code::NotFound => {
            find_deleted_creator(&api, &params.user)
                .await?
                .ok_or(problem)?
        }
        Err(problem) => return Err(problem),
    };

    list_or_revoke_issued_credentials(&api, id, params.revoke_tokens).await
}

/// Returns the scope of a new user, which defaults to that of its creator.
async fn resolve_new_user_scope(
    api: &ScopedApi,
    request: &CreateUserRequest,
) -> Result<Scope, Problem> {
    match (request.customer.as_str(), request.group.as_str()) {
        ("", "") => Ok(api.store.scope().clone()),
        (customer, "") => Ok(Scope::Customer(api.find_customer(customer).await?.into())),
        ("", group) => Ok(Scope::from(&api.find_group(group).await?)),
        _ => Err(Problem::invalid_field(
            "group",
            "cannot be combined with `customer`",
        )),
    }
}

fn bearer_token<T>(request: &Request<T>) -> &str {
    let header = request
        .metadata()
        .get("authorization")
        .and_then(|value| value.to_str().ok());
    auth::parse_bearer_token(header).unwrap_or_default()
}

/// Returns when the access of the requesting user ends, in Unix seconds.
pub(super) async fn own_expiry(api: &ScopedApi) -> Result<Option<u64>, Problem> {
    if api.user.sso_name.is_some() || api.user.token.expires_s.is_none() {
        return Ok(api.user.token.expires_s);
    }
    // The request may be from a console session, which ends sooner than its user's token.
    let stored = api.find_user(&api.user.id.to_string()).await?;
    Ok(stored.token.expires_s)
}

/// What determines when a new token expires.
#[derive(Clone, Copy)]
struct TokenTerms {
    /// The lifetime in the request, where 0 means that the token never expires.
    ttl_s: Option<u64>,
    /// The lifetime if the request has none. It is shortened if necessary, instead of rejected.
    default_ttl_s: Option<u64>,
    /// When the issuer's own access ends, in Unix seconds. The token cannot outlive that, or else
    /// its issuer could make temporary access permanent.
    not_after_s: Option<u64>,
}

/// Generates a bearer token and its stored form.
fn generate_token(terms: TokenTerms) -> Result<(String, UserToken), Problem> {
    let now_s = now_s();
    let wanted_s = match terms.ttl_s.or(terms.default_ttl_s) {
        None | Some(0) => None,
        Some(ttl_s) => Some(now_s + ttl_s),
    };

    let expires_s = wanted_s.into_iter().chain(terms.not_after_s).min();
    if terms.ttl_s.is_some() && expires_s != wanted_s {
        let message = "the token would outlive your own access; use a shorter lifetime, or an admin token that does not expire";
        return Err(Problem::invalid_field("ttl", message));
    }

    let secret = bearer_secret::generate_secret();
    let token = UserToken {
        hash: bearer_secret::hash_secret(&secret),
        created_s: now_s,
        expires_s,
    };
    Ok((secret, token))
}

fn user_to_proto(user: &UserRecord, now_s: u64) -> User {
    let previous = user
        .previous_token
        .filter(|previous| previous.expires_s > now_s);
    let scope = user.scope.label().unwrap_or_default();
    let (customer, group) = match user.scope {
        Scope::Group(_) => (String::new(), scope),
        Scope::All | Scope::Customer(_) => (scope, String::new()),
    };

    User {
        id: user.id.to_string(),
        name: user.display_name().to_owned(),
        role: match user.role {
            UserRole::Viewer => v1::UserRole::Viewer,
            UserRole::Operator => v1::UserRole::Operator,
            UserRole::Admin => v1::UserRole::Admin,
        }
        .into(),
        create_time: time::from_seconds(user.created_s),
        customer,
        group,
        expire_time: user.token.expires_s.and_then(time::from_seconds),
        previous_token_expire_time: previous
            .and_then(|previous| time::from_seconds(previous.expires_s)),
        created_by: creator_name(user.creator.as_ref()),
    }
}
