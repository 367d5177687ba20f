//! Finds and revokes the credentials that a user has issued, which outlive that user.

use std::collections::BTreeSet;

use warren_api::v1::DeleteUserResponse;
use warren_core::id::UserId;
use warren_problem::Problem;
use warren_store::{Creator, TokenState, clock::now_s};

use super::ScopedApi;

/// Returns the value of a `created_by` field.
pub(crate) fn creator_name(creator: Option<&Creator>) -> String {
    creator
        .map(|creator| creator.name.clone())
        .unwrap_or_default()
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
    if text.contains(char::is_control) {
        return Ok(None);
    }

    let prefix = api
        .store
        .scope()
        .label()
        .map(|scope| format!("{scope}/"))
        .unwrap_or_default();
    let mut creators = api.store.callers().find_creators(&prefix, text).await?;
    creators.extend(api.store.tokens().find_creators(&prefix, text).await?);
    creators.extend(api.store.webhooks().find_creators(&prefix, text).await?);
    creators.retain(|creator| creator.name.starts_with(&prefix));

    let ids: BTreeSet<UserId> = creators.iter().map(|creator| creator.id).collect();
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
    // A credential that only looks expired works again once a wrong clock is corrected.
    let trusted_s = api.store.read_trusted_time_s().await?;
    let mut response = DeleteUserResponse {
        id: user.to_string(),
        ..DeleteUserResponse::default()
    };

    for caller in api.store.callers().created_by(user).all().await? {
        if caller.is_expired(trusted_s) {
            continue;
        }
        if revoke {
            api.audit
                .record_old_value(format_args!("caller {}", caller.id));
            api.store
                .checked_for_scope(&caller.scope)?
                .callers()
                .delete(caller.id)
                .await?;
        }
        response.callers.push(caller.label());
    }

    let tokens = api
        .store
        .tokens()
        .created_by(user)
        .in_state(TokenState::Active, trusted_s)
        .all()
        .await?;
    let ids: Vec<_> = tokens.iter().map(|token| token.group).collect();
    let groups = api.store.groups_by_id(&ids).await?;
    for token in tokens {
        let Some(group) = groups.get(&token.group) else {
            continue;
        };
        if revoke {
            api.audit
                .record_old_value(format_args!("token {}", token.id));
            api.store
                .checked_for_group(group)?
                .tokens()
                .revoke(token.id, now_s())
                .await?;
        }
        response.registration_tokens.push(token.id.to_string());
    }

    for webhook in api.store.webhooks().created_by(user).all().await? {
        if revoke {
            api.audit
                .record_old_value(format_args!("webhook {}", webhook.id));
            api.store
                .checked_for_scope(&webhook.scope())?
                .webhooks()
                .delete(webhook.id)
                .await?;
        }
        response.webhooks.push(webhook.id.to_string());
    }

    for other in api.store.users().created_by(user).all().await? {
        if other.token.expires_s.is_none_or(|at_s| at_s > trusted_s) {
            response.users.push(other.label());
        }
    }

    Ok(response)
}
