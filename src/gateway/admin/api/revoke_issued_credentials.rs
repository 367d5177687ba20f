//! Finds and revokes the credentials that a user has issued, which outlive that user.

use std::collections::BTreeSet;

use warren_api::v1::DeleteUserResponse;
use warren_core::id::UserId;
use warren_store::{
    Creator, TokenState,
    clock::{format_timestamp, now_s},
};

use super::ScopedApi;
use crate::error::Problem;

/// Returns the value of a `created_by` field.
pub(crate) fn creator_name(creator: Option<&Creator>) -> String {
    creator
        .map(|creator| creator.name.clone())
        .unwrap_or_default()
}

/// Describes a token's expiration time for the audit log.
pub(crate) fn describe_expiry(expires_s: Option<u64>) -> String {
    expires_s.map_or_else(
        || "never expires".to_owned(),
        |at_s| format!("expires {}", format_timestamp(at_s)),
    )
}

/// Looks up a former user in the requester's scope, by ID or name, among the creators of callers,
/// registration tokens and webhooks.
///
/// # Errors
/// Fails if several former users had that name, or if the store fails.
pub(crate) async fn find_deleted_creator(
    api: &ScopedApi,
    text: &str,
) -> Result<Option<UserId>, Problem> {
    let callers = api
        .store
        .callers()
        .await?
        .into_iter()
        .filter_map(|caller| caller.creator);
    let tokens = api
        .store
        .tokens()
        .await?
        .into_iter()
        .filter_map(|token| token.creator);
    let webhooks = api
        .store
        .webhooks()
        .await?
        .into_iter()
        .filter_map(|webhook| webhook.creator);
    let prefix = api
        .store
        .scope()
        .label()
        .map(|scope| format!("{scope}/"))
        .unwrap_or_default();
    let is_match = |creator: &Creator| {
        let name = creator.name.strip_prefix(&prefix);
        name.is_some_and(|name| {
            name == text || creator.name == text || creator.id.to_string() == text
        })
    };
    let ids: BTreeSet<UserId> = callers
        .chain(tokens)
        .chain(webhooks)
        .filter(is_match)
        .map(|creator| creator.id)
        .collect();
    if ids.len() > 1 {
        let ids: Vec<_> = ids.iter().map(ToString::to_string).collect();
        return Err(Problem::ambiguous("user", text, &ids));
    }
    Ok(ids.first().copied())
}

/// Lists the valid credentials that `user` issued, within the requester's scope. If `revoke` is
/// set, also deletes the listed callers and webhooks, and revokes the listed registration tokens.
///
/// # Errors
/// Fails if the store fails. Repeating the request revokes the remainder.
pub(crate) async fn list_or_revoke_issued_credentials(
    api: &ScopedApi,
    user: UserId,
    revoke: bool,
) -> Result<DeleteUserResponse, Problem> {
    let is_issued = |creator: Option<&Creator>| creator.is_some_and(|creator| creator.id == user);
    let now_s = now_s();
    let mut response = DeleteUserResponse {
        id: user.to_string(),
        ..DeleteUserResponse::default()
    };
    for caller in api.store.callers().await? {
        if is_issued(caller.creator.as_ref()) && !caller.is_expired(now_s) {
            if revoke {
                api.store
                    .checked_for_scope(&caller.scope)?
                    .callers()
                    .delete(caller.id)
                    .await?;
                api.audit
                    .record_old_value(format_args!("caller {}", caller.id));
            }
            response.callers.push(caller.label());
        }
    }
    let groups = api.store.groups().await?;
    for token in api.store.tokens().await? {
        if is_issued(token.creator.as_ref())
            && let Some(group) = groups.iter().find(|group| group.id == token.group)
            && token.state(group.generation, now_s) == TokenState::Active
        {
            if revoke {
                api.store
                    .checked_for_group(group)?
                    .tokens()
                    .revoke(token.id, now_s)
                    .await?;
                api.audit
                    .record_old_value(format_args!("token {}", token.id));
            }
            response.registration_tokens.push(token.id.to_string());
        }
    }
    for webhook in api.store.webhooks().await? {
        if is_issued(webhook.creator.as_ref()) {
            if revoke {
                api.store
                    .checked_for_scope(&webhook.scope())?
                    .webhooks()
                    .delete(webhook.id)
                    .await?;
                api.audit
                    .record_old_value(format_args!("webhook {}", webhook.id));
            }
            response.webhooks.push(webhook.id.to_string());
        }
    }
    for other in api.store.users().await? {
        if is_issued(other.creator.as_ref())
            && other.token.expires_s.is_none_or(|at_s| at_s > now_s)
        {
            response.users.push(other.label());
        }
    }
    Ok(response)
}
