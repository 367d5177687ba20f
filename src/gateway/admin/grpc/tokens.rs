//! The `Tokens` service: manages the registration tokens with which agents enroll.

use std::time::Duration;

use rand::Rng;
use tonic::{Code, Request, Response, Status};
use tracing::error;
use warren_api::{
    time,
    v1::{
        CreateTokenRequest, CreateTokenResponse, ListTokensRequest, ListTokensResponse, RevokeTokenRequest,
        RevokeTokenResponse, RotateTokensRequest, RotateTokensResponse, Token, TokenState,
        tokens_server::Tokens,
    },
};
use warren_core::{id::TokenId, text::causes};
use warren_identity::TokenClaims;
use warren_store::{
    Creator, GroupRecord, Scope, TokenRecord,
    clock::{moment, now_s},
};

use super::Services;
use crate::{
    api::{Api, issued_credentials::creator_name, pagination},
    auth::Actor,
    error::Problem,
    validate,
};

pub(crate) const LIFETIME_MAX: Duration = Duration::from_secs(365 * 86_400);

#[tonic::async_trait]
impl Tokens for Services {
    async fn create(
        &self,
        request: Request<CreateTokenRequest>,
    ) -> Result<Response<CreateTokenResponse>, Status> {
        let work = |api: Api, actor, asked| async move { api.create_token(&actor, asked).await };
        self.change(request, "tokens.create", work, |asked| asked.group.clone()).await
    }

    async fn list(
        &self,
        request: Request<ListTokensRequest>,
    ) -> Result<Response<ListTokensResponse>, Status> {
        let api = self.api(&request)?;
        let groups = match request.get_ref().group.as_str() {
            "" => api.records.groups().await.map_err(Problem::from)?,
            text => vec![api.find_group(text).await?],
        };
        let tokens = api.records.tokens().await.map_err(Problem::from)?;
        let now_s = now_s();
        let tokens = tokens.iter().filter_map(|token| {
            let group = groups.iter().find(|group| group.id == token.group)?;
            Some(shown(token, group, now_s))
        });
        let mut tokens: Vec<_> = tokens.collect();
        let (asked, total) = (request.get_ref(), pagination::count(&tokens));
        // Sort the newest first.
        let key =
            |token: &Token| format!("{:016x},{}", u64::MAX - time::to_millis(token.create_time), token.id);
        let next = pagination::cut(&mut tokens, asked.page_size, &asked.page_token, key)?;
        Ok(Response::new(ListTokensResponse { tokens, next_page_token: next, total_size: total }))
    }

    async fn rotate(
        &self,
        request: Request<RotateTokensRequest>,
    ) -> Result<Response<RotateTokensResponse>, Status> {
        let work = |api: Api, _, asked: RotateTokensRequest| async move {
            let group = api.find_group(&asked.group).await?;
            let generation = api.records.within(&Scope::from(&group))?.tokens().rotate(group.id).await?;
            api.notes.was(format_args!("generation {}", group.generation));
            api.notes.is(format_args!("generation {generation}"));
            Ok(RotateTokensResponse { generation })
        };
        self.change(request, "tokens.rotate", work, |asked| asked.group.clone()).await
    }

    async fn revoke(
        &self,
        request: Request<RevokeTokenRequest>,
    ) -> Result<Response<RevokeTokenResponse>, Status> {
        let work = |api: Api, _, asked: RevokeTokenRequest| async move {
            let (token, group) = api.find_token(&asked.id).await?;
            api.records.within(&Scope::from(&group))?.tokens().revoke(token.id, now_s()).await?;
            Ok(RevokeTokenResponse {})
        };
        self.change(request, "tokens.revoke", work, |asked| asked.id.clone()).await
    }
}

impl Api {
    async fn create_token(
        &self,
        actor: &Actor,
        asked: CreateTokenRequest,
    ) -> Result<CreateTokenResponse, Problem> {
        let group = self.find_group(&asked.group).await?;
        check_owner(&asked, &group)?;
        let lifetime = match validate::seconds("ttl", asked.ttl, LIFETIME_MAX)? {
            None | Some(0) => self.context.config.token_lifetime,
            Some(seconds) => Duration::from_secs(seconds),
        };
        let now_s = now_s();
        let record = TokenRecord {
            id: TokenId::from_random(rand::rng().random()),
            group: group.id,
            customer: group.customer.as_ref().map(|customer| customer.id),
            created_s: now_s,
            expires_s: now_s + lifetime.as_secs(),
            max_uses: (asked.max_uses > 0).then_some(asked.max_uses),
            uses: 0,
            generation: group.generation,
            revoked_s: None,
            approve: asked.require_approval,
            creator: Some(Creator::from(&actor.0)),
        };
        let claims = TokenClaims {
            id: record.id,
            group: group.id,
            customer: record.customer,
            org_only: record.customer.is_none(),
            issued_at: record.created_s,
            not_before: None,
            expires_at: record.expires_s,
            max_uses: record.max_uses,
            generation: record.generation,
        };
        let token = self.context.tokens.issue(&claims).map_err(|failed| {
            error!(error = causes(&failed), "failed to sign registration token");
            Problem::new(Code::Internal, failed.reason(), failed.to_string())
        })?;
        self.records.within(&Scope::from(&group))?.tokens().create(&record).await?;
        let uses = record.max_uses.map_or_else(|| "unlimited".to_owned(), |uses| uses.to_string());
        self.notes.is(format_args!(
            "token {}, max uses {uses}, expires {}",
            record.id,
            moment(record.expires_s)
        ));
        Ok(CreateTokenResponse { info: Some(shown(&record, &group, now_s)), token })
    }
}

/// Checks that the customer in the request, if any, owns the group.
fn check_owner(asked: &CreateTokenRequest, group: &GroupRecord) -> Result<(), Problem> {
    let field = if asked.org_only { "org_only" } else { "customer" };
    let wrong = |message: String| Err(Problem::field(field, message).with_reason("wrong_customer"));
    if asked.org_only && !asked.customer.is_empty() {
        return wrong("cannot be combined with `customer`".to_owned());
    }
    match &group.customer {
        Some(owner) if asked.org_only => wrong(format!(
            "group `{}` belongs to customer `{}`, but the request requires a group that has no customer",
            group.name, owner.name
        )),
        Some(owner) if !asked.customer.is_empty() => {
            if owner.name.as_str() == asked.customer || owner.id.to_string() == asked.customer {
                return Ok(());
            }
            wrong(format!(
                "group `{}` belongs to customer `{}`, not `{}`",
                group.name, owner.name, asked.customer
            ))
        }
        None if !asked.customer.is_empty() => {
            wrong(format!("group `{}` does not belong to a customer", group.name))
        }
        _ => Ok(()),
    }
}

fn shown(token: &TokenRecord, group: &GroupRecord, now_s: u64) -> Token {
    Token {
        id: token.id.to_string(),
        group: group.name.to_string(),
        customer: group.customer.as_ref().map(|customer| customer.name.to_string()).unwrap_or_default(),
        create_time: time::from_seconds(token.created_s),
        expire_time: time::from_seconds(token.expires_s),
        max_uses: token.max_uses.unwrap_or_default(),
        uses: token.uses,
        generation: token.generation,
        state: match token.state(group.generation, now_s) {
            warren_store::TokenState::Active => TokenState::Active,
            warren_store::TokenState::Expired => TokenState::Expired,
            warren_store::TokenState::UsedUp => TokenState::Exhausted,
            warren_store::TokenState::Rotated => TokenState::Rotated,
            warren_store::TokenState::Revoked => TokenState::Revoked,
        }
        .into(),
        require_approval: token.approve,
        created_by: creator_name(token.creator.as_ref()),
    }
}
