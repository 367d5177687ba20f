//! The `Tokens` service: manages the registration tokens with which agents enroll.

use std::time::Duration;

use tonic::{Code, Request, Response};
use tracing::error;
use warren_api::{
    time,
    v1::{
        CreateTokenRequest, CreateTokenResponse, ListTokensRequest, ListTokensResponse,
        RevokeTokenRequest, RevokeTokenResponse, RotateTokensRequest, RotateTokensResponse, Token,
        TokenState, tokens_server::Tokens,
    },
};
use warren_core::{
    id::TokenId, limits::quota::Quota, message_formatting::error_chain, metadata::MetadataUpdate,
};
use warren_enroll::{
    downloads::{download_path, list_downloads},
    install_commands::{InstallRequest, build_install_commands},
};
use warren_identity::TokenClaims;
use warren_problem::{Problem, RpcResult};
use warren_store::{
    Creator, GroupRecord, TokenRecord,
    clock::{format_timestamp, now_s},
};

use super::AdminServices;
use crate::{
    api::{ScopedApi, pagination::PageRequest, revoke_issued_credentials::creator_name},
    keyed_change::ChangeKind,
    validate,
};

const DEFAULT_TOKEN_LIFETIME: Duration = Duration::from_hours(1);
pub(crate) const MAX_TOKEN_LIFETIME: Duration = Duration::from_secs(365 * 86_400);

impl Tokens for AdminServices {
    async fn create(&self, request: Request<CreateTokenRequest>) -> RpcResult<CreateTokenResponse> {
        self.run_change(request, create_token, |params| params.group.clone())
            .await
    }

    async fn list(&self, request: Request<ListTokensRequest>) -> RpcResult<ListTokensResponse> {
        let api = self.scoped_api(&request)?;
        let params = request.get_ref();
        let page = PageRequest::parse("tokens", params.page_size, &params.page_token)?;

        let now_s = now_s();
        let mut tokens = api.store.tokens();
        if !params.group.is_empty() {
            tokens = tokens.in_groups(&[api.find_group(&params.group).await?.id]);
        }
        if let Some(state) = state_from_proto(params.state()) {
            tokens = tokens.in_state(state, now_s);
        }

        let page = page.fetch(tokens).await?;
        let ids: Vec<_> = page.entries.iter().map(|token| token.group).collect();
        let groups = api.store.groups_by_id(&ids).await.map_err(Problem::from)?;
        let tokens = page
            .entries
            .iter()
            .filter_map(|token| Some(token_to_proto(token, groups.get(&token.group)?, now_s)))
            .collect();

        Ok(Response::new(ListTokensResponse {
            tokens,
            next_page_token: page.next_page_token,
            total_size: page.total_size,
        }))
    }

    async fn rotate(
        &self,
        request: Request<RotateTokensRequest>,
    ) -> RpcResult<RotateTokensResponse> {
        self.run_change(request, rotate_tokens, |params| params.group.clone())
            .await
    }

    async fn revoke(&self, request: Request<RevokeTokenRequest>) -> RpcResult<RevokeTokenResponse> {
        self.run_change(request, revoke_token, |params| params.id.clone())
            .await
    }
}

async fn rotate_tokens(
    api: ScopedApi,
    params: RotateTokensRequest,
) -> Result<RotateTokensResponse, Problem> {
    let group = api.find_group(&params.group).await?;
    let generation = api
        .store
        .checked_for_group(&group)?
        .tokens()
        .invalidate_all(group.id)
        .await?;
    Ok(RotateTokensResponse { generation })
}

async fn revoke_token(
    api: ScopedApi,
    params: RevokeTokenRequest,
) -> Result<RevokeTokenResponse, Problem> {
    let (token, group) = api.find_token(&params.id).await?;
    api.store
        .checked_for_group(&group)?
        .tokens()
        .revoke(token.id, now_s())
        .await?;
    Ok(RevokeTokenResponse {})
}

async fn create_token(
    api: ScopedApi,
    request: CreateTokenRequest,
) -> Result<CreateTokenResponse, Problem> {
    let lifetime = match validate::duration_seconds("ttl", request.ttl, MAX_TOKEN_LIFETIME)? {
        // A container needs its token every time it is recreated.
        None | Some(0) if request.ephemeral => MAX_TOKEN_LIFETIME,
        None | Some(0) => DEFAULT_TOKEN_LIFETIME,
        Some(seconds) => Duration::from_secs(seconds),
    };
    let agent_metadata = MetadataUpdate::new(
        Some(&request.agent_display_name),
        Some(&request.agent_external_id),
        &request.agent_labels,
    )
    .to_metadata()
    .map_err(|error| Problem::invalid_field(&format!("agent_{}", error.field), error.message))?;

    // The owner comes last, so that a dry run checks the rest before the owner exists.
    let group = api.find_group(&request.group).await?;
    check_customer_owns_group(&request, &group)?;
    let store = api.store.checked_for_group(&group)?;
    api.check_quota(Quota::Tokens, 1).await?;
    let members_offline = api
        .context
        .control
        .group(group.id)
        .are_members_offline()
        .await?;

    let now_s = now_s();
    let record = TokenRecord {
        id: TokenId::from_random(rand::random()),
        group: group.id,
        customer: group.customer.as_ref().map(|customer| customer.id),
        created_s: now_s,
        expires_s: now_s + lifetime.as_secs(),
        max_uses: (request.max_uses > 0).then_some(request.max_uses),
        uses: 0,
        generation: group.generation,
        revoked_s: None,
        require_approval: request.require_approval,
        ephemeral: request.ephemeral,
        allow_relay: request.allow_relay,
        members_offline,
        creator: Some(Creator::from(&api.user)),
        agent_metadata,
    };
    let token = sign_token(&api, &record)?;
    record_new_token(&api, &record);

    let install = InstallRequest {
        downloads: &list_downloads(&api.context.config).await,
        download_path: &download_path(&api.context.key_ring, record.id),
        token: &token,
        record: &record,
        expected_agents: group.expected_agents,
        has_site_key: request.site_key_placeholder,
    };
    let install = Some(build_install_commands(&api.context.config, &install));

    let response = CreateTokenResponse {
        info: Some(token_to_proto(&record, &group, now_s)),
        token,
        install,
    };
    api.stage_response(&response, ChangeKind::Administration);
    store.tokens().create(&record).await?;
    Ok(response)
}

fn sign_token(api: &ScopedApi, record: &TokenRecord) -> Result<String, Problem> {
    let ca_fingerprint = api
        .context
        .ca
        .current()
        .gateway_root()
        .fingerprint()
        .to_string();
    let claims = TokenClaims {
        id: record.id,
        group: record.group,
        customer: record.customer,
        org_only: record.customer.is_none(),
        issued_at: record.created_s,
        not_before: None,
        expires_at: record.expires_s,
        max_uses: record.max_uses,
        generation: record.generation,
        ca_fingerprint: Some(ca_fingerprint),
    };

    api.context
        .key_ring
        .registration_tokens()
        .issue(&claims)
        .map_err(|sign_error| {
            error!(
                error = error_chain(&sign_error),
                "failed to sign registration token"
            );
            Problem::new(Code::Internal, sign_error.reason(), sign_error.to_string())
        })
}

/// Describes the token in the request's audit entry.
fn record_new_token(api: &ScopedApi, record: &TokenRecord) {
    let uses = match record.max_uses {
        Some(uses) => uses.to_string(),
        None => "unlimited".to_owned(),
    };
    let ephemeral = if record.ephemeral { ", ephemeral" } else { "" };
    let relay = if record.allow_relay {
        ", relay allowed"
    } else {
        ""
    };

    api.audit.record_new_value(format_args!(
        "token {}, max uses {uses}, expires {}{ephemeral}{relay}",
        record.id,
        format_timestamp(record.expires_s),
    ));
}

/// Checks that the customer in the request, if any, owns the group.
fn check_customer_owns_group(
    request: &CreateTokenRequest,
    group: &GroupRecord,
) -> Result<(), Problem> {
    let requested = &request.customer;
    if request.org_only {
        if !requested.is_empty() {
            return Err(wrong_customer_error(
                "org_only",
                "cannot be combined with `customer`",
            ));
        }
        let Some(owner) = &group.customer else {
            return Ok(());
        };

        let message = format!(
            "group `{}` belongs to customer `{}`, but the request requires a group that has no customer",
            group.name, owner.name
        );
        return Err(wrong_customer_error("org_only", &message));
    }

    if requested.is_empty() {
        return Ok(());
    }

    let message = match &group.customer {
        Some(owner) if owner.name.as_str() == requested || owner.id.to_string() == *requested => {
            return Ok(());
        }
        Some(owner) => format!(
            "group `{}` belongs to customer `{}`, not `{requested}`",
            group.name, owner.name
        ),
        None => format!("group `{}` does not belong to a customer", group.name),
    };
    Err(wrong_customer_error("customer", &message))
}

fn wrong_customer_error(field: &str, message: &str) -> Problem {
    Problem::invalid_field(field, message).with_reason("wrong_customer")
}

const fn state_from_proto(state: TokenState) -> Option<warren_store::TokenState> {
    match state {
        TokenState::Unspecified => None,
        TokenState::Active => Some(warren_store::TokenState::Active),
        TokenState::Expired => Some(warren_store::TokenState::Expired),
        TokenState::Exhausted => Some(warren_store::TokenState::Exhausted),
        TokenState::Rotated => Some(warren_store::TokenState::Rotated),
        TokenState::Revoked => Some(warren_store::TokenState::Revoked),
    }
}

fn token_to_proto(token: &TokenRecord, group: &GroupRecord, now_s: u64) -> Token {
    Token {
        id: token.id.to_string(),
        group: group.name.to_string(),
        customer: group
            .customer
            .as_ref()
            .map(|customer| customer.name.to_string())
            .unwrap_or_default(),
        create_time: time::from_seconds(token.created_s),
        expire_time: time::from_seconds(token.expires_s),
        max_uses: token.max_uses.unwrap_or_default(),
        uses: token.uses,
        generation: token.generation,
        state: match token.state(group.generation, now_s) {
            warren_store::TokenState::Active => TokenState::Active,
            warren_store::TokenState::Expired => TokenState::Expired,
            warren_store::TokenState::Exhausted => TokenState::Exhausted,
            warren_store::TokenState::Rotated => TokenState::Rotated,
            warren_store::TokenState::Revoked => TokenState::Revoked,
        }
        .into(),
        require_approval: token.require_approval,
        ephemeral: token.ephemeral,
        allow_relay: token.allow_relay,
        created_by: creator_name(token.creator.as_ref()),
    }
}
