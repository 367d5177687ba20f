//! The `Users` service: manages users and their API tokens.

use std::time::Duration;

use rand::Rng;
use tonic::{Code, Request, Response, Status};
use warren_api::{
    enums::ApiEnum,
    time,
    v1::{
        self, CreateUserRequest, CreateUserResponse, DeleteUserRequest, DeleteUserResponse, GetUserRequest,
        ListUsersRequest, ListUsersResponse, RenewUserRequest, RenewUserResponse, SignOutRequest,
        SignOutResponse, User, WhoamiRequest, WhoamiResponse, users_server::Users,
    },
};
use warren_core::id::UserId;
use warren_identity::secret;
use warren_store::{
    Creator, CustomerRef, Scope, UserRecord, UserRole, UserToken,
    clock::{moment, now_s},
};

use super::Services;
use crate::{
    api::{Api, issued_credentials::creator_name, pagination},
    auth::{self, Actor},
    error::Problem,
    validate,
};

pub(crate) const LIFETIME_MAX: Duration = Duration::from_secs(3_650 * 86_400);
/// Maximum time for which a renewed user's previous token stays valid.
pub(crate) const OVERLAP_MAX: Duration = Duration::from_secs(30 * 86_400);

#[tonic::async_trait]
impl Users for Services {
    async fn create(
        &self,
        request: Request<CreateUserRequest>,
    ) -> Result<Response<CreateUserResponse>, Status> {
        let work = |api: Api, actor: Actor, asked: CreateUserRequest| async move {
            let scope = api.scope_of(&asked).await?;
            let ttl = validate::seconds("ttl", asked.ttl, LIFETIME_MAX)?;
            let (secret, token) = new_token(ttl.unwrap_or_default(), now_s());
            let user = UserRecord {
                id: UserId::from_random(rand::rng().random()),
                name: validate::parse("name", &asked.name)?,
                person: None,
                role: match asked.role() {
                    v1::UserRole::Viewer => UserRole::Viewer,
                    v1::UserRole::Operator => UserRole::Operator,
                    v1::UserRole::Admin => UserRole::Admin,
                    v1::UserRole::Unspecified => {
                        return Err(Problem::field("role", "expected one of: viewer, operator, admin"));
                    }
                },
                scope,
                created_s: token.created_s,
                token,
                former: None,
                creator: Some(Creator::from(&actor.0)),
            };
            api.records.within(&user.scope)?.users().create(&user).await?;
            api.notes.about(user.scope.clone());
            api.notes.is(format_args!("user {}, token {}", user.id, end(&user)));
            Ok(CreateUserResponse { user: Some(shown(&user, now_s())), token: secret })
        };
        let subject = |asked: &CreateUserRequest| {
            let scope = [&asked.customer, &asked.group].into_iter().find(|scope| !scope.is_empty());
            let scope = scope.map(|scope| format!("{scope}/")).unwrap_or_default();
            format!("{scope}{} {}", asked.name, asked.role().json_name())
        };
        self.change(request, "users.create", work, subject).await
    }

    async fn list(&self, request: Request<ListUsersRequest>) -> Result<Response<ListUsersResponse>, Status> {
        let mut users = self.api(&request)?.records.users().await.map_err(Problem::from)?;
        let (asked, total, now_s) = (request.get_ref(), pagination::count(&users), now_s());
        let next = pagination::cut(&mut users, asked.page_size, &asked.page_token, |user| {
            pagination::key_in(&user.scope, &user.name)
        })?;
        let users = users.iter().map(|user| shown(user, now_s)).collect();
        Ok(Response::new(ListUsersResponse { users, next_page_token: next, total_size: total }))
    }

    async fn get(&self, request: Request<GetUserRequest>) -> Result<Response<User>, Status> {
        let user = self.api(&request)?.find_user(&request.get_ref().user).await?;
        Ok(Response::new(shown(&user, now_s())))
    }

    async fn renew(&self, request: Request<RenewUserRequest>) -> Result<Response<RenewUserResponse>, Status> {
        let work = |api: Api, actor: Actor, asked: RenewUserRequest| async move {
            let ttl = validate::seconds("ttl", asked.ttl, LIFETIME_MAX)?;
            let overlap = validate::seconds("overlap", asked.overlap, OVERLAP_MAX)?;
            let mut user = api.find_user(&asked.user).await?;
            if user.person.is_some() {
                let message =
                    format!("user `{}` signs in with SSO and has no API token to renew", user.label());
                return Err(Problem::new(Code::FailedPrecondition, "sso_user", message));
            }
            api.notes.was(format_args!("token {}", end(&user)));
            let before = user.token.expires_s.map(|ends_s| ends_s.saturating_sub(user.token.created_s));
            let lifetime_s = ttl.or(before).unwrap_or_default();
            let (secret, token) = new_token(lifetime_s, now_s());
            user.renew(token, overlap.unwrap_or_default());
            // Whoever holds the token could otherwise hide its origin by renewing it.
            if actor.0.id != user.id {
                user.creator = Some(Creator::from(&actor.0));
            }
            api.records.within(&user.scope)?.users().update_token(&user).await?;
            api.notes.is(format_args!("token {}", end(&user)));
            Ok(RenewUserResponse { user: Some(shown(&user, now_s())), token: secret })
        };
        self.change(request, "users.renew", work, |asked| asked.user.clone()).await
    }

    async fn delete(
        &self,
        request: Request<DeleteUserRequest>,
    ) -> Result<Response<DeleteUserResponse>, Status> {
        let work = |api: Api, _, asked: DeleteUserRequest| async move {
            let id = match api.find_user(&asked.user).await {
                Ok(user) => {
                    api.records.within(&user.scope)?.users().delete(user.id, now_s()).await?;
                    api.notes.was(format_args!("user {}, {}", user.id, user.role));
                    user.id
                }
                Err(problem) if asked.revoke_tokens && problem.code == Code::NotFound => {
                    api.find_creator(&asked.user).await?.ok_or(problem)?
                }
                Err(problem) => return Err(problem),
            };
            api.review_issued(id, asked.revoke_tokens).await
        };
        self.change(request, "users.delete", work, |asked| asked.user.clone()).await
    }

    async fn whoami(&self, request: Request<WhoamiRequest>) -> Result<Response<WhoamiResponse>, Status> {
        let Actor(user) = Actor::of(&request)?;
        // The request may use the user's previous token, which has its own expiration time.
        let header = request.metadata().get("authorization").and_then(|value| value.to_str().ok());
        let token = auth::bearer(header).unwrap_or_default();
        let expires_s = user.end_of(|hash| secret::matches(token, hash)).filter(|end_s| *end_s != u64::MAX);
        Ok(Response::new(WhoamiResponse {
            user: Some(shown(&user, now_s())),
            token_expire_time: expires_s.and_then(time::from_seconds),
            sso: user.person.is_some(),
            gateway_id: self.api(&request)?.context.gateway.to_string(),
            gateway_version: env!("CARGO_PKG_VERSION").to_owned(),
        }))
    }

    async fn sign_out(&self, request: Request<SignOutRequest>) -> Result<Response<SignOutResponse>, Status> {
        let Actor(user) = Actor::of(&request)?;
        // The auth middleware has already verified this token.
        let token =
            auth::bearer(request.metadata().get("authorization").and_then(|value| value.to_str().ok()));
        let hash = secret::hash_secret(token.unwrap_or_default());
        if user.person.is_none() {
            return Ok(Response::new(SignOutResponse {}));
        }
        let work = |api: Api, _, _| async move {
            api.records.within(&user.scope)?.users().sign_out(&hash, now_s()).await?;
            Ok(SignOutResponse {})
        };
        self.change(request, "users.sign-out", work, |_| String::new()).await
    }
}

impl Api {
    /// Returns the scope of a new user, which defaults to that of its creator.
    async fn scope_of(&self, asked: &CreateUserRequest) -> Result<Scope, Problem> {
        match (asked.customer.as_str(), asked.group.as_str()) {
            ("", "") => Ok(self.records.scope().clone()),
            (customer, "") => {
                let customer = self.find_customer(customer).await?;
                Ok(Scope::Customer(CustomerRef { id: customer.id, name: customer.name }))
            }
            ("", group) => Ok(Scope::from(&self.find_group(group).await?)),
            _ => Err(Problem::field("group", "cannot be combined with `customer`")),
        }
    }
}

/// Generates a bearer token and its stored form. A `lifetime_s` of 0 means that it never expires.
fn new_token(lifetime_s: u64, now_s: u64) -> (String, UserToken) {
    let secret = secret::new_secret();
    let expires_s = (lifetime_s > 0).then_some(now_s + lifetime_s);
    let token = UserToken { hash: secret::hash_secret(&secret), created_s: now_s, expires_s };
    (secret, token)
}

fn end(user: &UserRecord) -> String {
    user.token
        .expires_s
        .map_or_else(|| "never expires".to_owned(), |ends_s| format!("expires {}", moment(ends_s)))
}

fn shown(user: &UserRecord, now_s: u64) -> User {
    let former = user.former.filter(|former| former.expires_s > now_s);
    let scope = user.scope.label().unwrap_or_default();
    let (customer, group) = match user.scope {
        Scope::Group(_) => (String::new(), scope),
        Scope::All | Scope::Customer(_) => (scope, String::new()),
    };
    User {
        id: user.id.to_string(),
        name: user.called().to_owned(),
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
        previous_token_expire_time: former.and_then(|former| time::from_seconds(former.expires_s)),
        created_by: creator_name(user.creator.as_ref()),
    }
}
