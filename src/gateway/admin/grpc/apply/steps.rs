//! Carries out one step of a plan.

use warren_api::{
    enum_names::ApiEnum,
    v1::{AppliedChange, DeleteGroupRequest},
};
use warren_apply::plan::{Operation, Step};
use warren_core::{group::signed_config::SignedConfig, limits::quota::Quota};
use warren_enroll::service_account_rule::ServiceAccountRule;
use warren_identity::bearer_secret;
use warren_problem::Problem;
use warren_store::{
    CallerRecord, Scope, SetupOwner, Store,
    clock::{now_ms, now_s},
};

use crate::{
    api::{ScopedApi, config_editor::ConfigEditor},
    grpc::{callers::derive_scram_verifier, groups::delete_group, webhooks::DEFAULT_OVERLAP_S},
};

/// Maximum number of objects and settings that the files of a customer's own users can own. A run
/// that fails leaves its records behind, so no quota on objects bounds them.
const MAX_OWNED_PER_CUSTOMER: usize = 20_000;

pub(super) async fn carry_out(
    api: &ScopedApi,
    Step {
        operation, changes, ..
    }: &mut Step,
) -> Result<(), Problem> {
    let scope = scope_of(api, operation);
    let store = api.store.checked_for_scope(&scope)?;
    api.audit.set_scope(&scope);
    record_diff(api, operation, changes);

    match &*operation {
        Operation::Claim(owner, keys) => {
            check_room_to_own(store, owner, keys.len()).await?;
            store.owners().claim(owner, keys).await?;
        }
        Operation::Release(owner, keys) => store.owners().release(owner, keys).await?,
        Operation::CreateCustomer(customer) => store.customers().create(customer).await?,
        Operation::CreateGroup(group) => {
            api.check_quota(Quota::Groups, 1).await?;
            store.groups().create(group).await?;
            store.view().refresh().await?;
        }
        Operation::UpdateCustomer(customer, update) => {
            store
                .customers()
                .update(customer.id, update, &Default::default())
                .await?;
        }
        Operation::UpdateGroup(group, update) => {
            store
                .groups()
                .update(group.id, update, Some(group.expected_agents))
                .await?;
        }
        Operation::UpdateResourceMetadata(group, updates) => {
            for (name, update) in updates {
                api.audit
                    .amend(|entry| entry.subject = format!("{}/{name}", group.label()));
                // The plan has checked that the current owner of the external ID is releasing it.
                store
                    .resource_metadata()
                    .update(group.id, name, update, |_| false)
                    .await?;
            }
        }
        Operation::SetServiceAccounts(group, rules) => {
            store
                .groups()
                .set_service_accounts(group.id, &ServiceAccountRule::encode_all(rules)?)
                .await?;
        }
        Operation::SetConfig {
            group,
            patch,
            listen,
        } => {
            let changes = |config: &SignedConfig| {
                Ok(patch.to_settings(config, listen, api.context.config.ingress.host))
            };
            ConfigEditor::new(api, group)
                .deferred()
                .run(&changes)
                .await?;
        }
        Operation::CreateCaller(caller, declared) => {
            api.check_quota(Quota::Callers, 1).await?;
            let token = declared
                .clone()
                .unwrap_or_else(bearer_secret::generate_secret);
            store
                .callers()
                .create(&with_token(api, caller, &token).await?)
                .await?;
            if let (None, Some(change)) = (declared, changes.first_mut()) {
                change.token = token;
            }
        }
        Operation::UpdateCaller(caller, token) => {
            api.enforce_quota(Quota::Callers)?;
            // Narrow the grants before a new token can use them.
            store.callers().update(caller).await?;
            if let Some(token) = token {
                store
                    .callers()
                    .rotate_token(&with_token(api, caller, token).await?)
                    .await?;
            }
        }
        Operation::DeleteCaller(caller) => store.callers().delete(caller.id).await?,
        Operation::DeleteRenamedCaller(caller) => store.callers().delete_for_rename(caller).await?,
        Operation::DeleteGroup(group) => {
            delete_group(
                api,
                DeleteGroupRequest {
                    group: group.id.to_string(),
                    force: false,
                },
            )
            .await?;
        }
        Operation::DeleteCustomer(customer) => {
            store.customers().delete(customer.id, now_s()).await?
        }
        Operation::CreateUser(user) => {
            api.check_quota(Quota::Users, 1).await?;
            store.users().create(user).await?;
        }
        Operation::UpdateUser(user) => store.users().upsert(user).await?,
        Operation::DeleteUser(user) => store.users().delete(user.id, now_s()).await?,
        Operation::CreateWebhook(webhook) => store.webhooks().create(webhook).await?,
        Operation::UpdateWebhook(webhook, change, secret) => {
            store
                .webhooks()
                .update(webhook.id, change, now_ms())
                .await?;
            if let Some(secret) = secret {
                let overlap_ends_s = now_s() + DEFAULT_OVERLAP_S;
                store
                    .webhooks()
                    .rotate_secret(webhook.id, secret, overlap_ends_s)
                    .await?;
            }
        }
        Operation::DeleteWebhook(webhook) => store.webhooks().delete(webhook.id).await?,
    }

    Ok(())
}

/// Returns the scope that the user needs for `operation`.
fn scope_of(api: &ScopedApi, operation: &Operation) -> Scope {
    match operation {
        Operation::CreateCustomer(_)
        | Operation::UpdateCustomer(..)
        | Operation::DeleteCustomer(_) => Scope::All,
        Operation::CreateGroup(group)
        | Operation::UpdateGroup(group, _)
        | Operation::UpdateResourceMetadata(group, _)
        | Operation::SetServiceAccounts(group, _)
        | Operation::SetConfig { group, .. }
        | Operation::DeleteGroup(group) => Scope::from(group),
        Operation::CreateCaller(caller, _)
        | Operation::UpdateCaller(caller, _)
        | Operation::DeleteCaller(caller)
        | Operation::DeleteRenamedCaller(caller) => caller.scope.clone(),
        Operation::CreateUser(user) | Operation::UpdateUser(user) | Operation::DeleteUser(user) => {
            user.scope.clone()
        }
        Operation::CreateWebhook(webhook)
        | Operation::UpdateWebhook(webhook, ..)
        | Operation::DeleteWebhook(webhook) => webhook.scope(),
        Operation::Claim(..) | Operation::Release(..) => api.user.scope.clone(),
    }
}

/// Adds the planned `changes` to the audit entry, unless `operation` records its own.
fn record_diff(api: &ScopedApi, operation: &Operation, changes: &[AppliedChange]) {
    let records_own_diff = matches!(
        operation,
        Operation::UpdateCustomer(..)
            | Operation::UpdateGroup(..)
            | Operation::UpdateResourceMetadata(..)
            | Operation::SetConfig { .. }
    );
    if records_own_diff {
        return;
    }

    for change in changes {
        let kind = change.kind().json_name();
        for (sign, value) in change.diff.iter().filter_map(|line| line.split_once(' ')) {
            api.audit
                .record_line(format!("{sign} {kind} {} {value}", change.name));
        }
    }
}

/// Fails if `added` more objects would take the owner's customer past [`MAX_OWNED_PER_CUSTOMER`].
async fn check_room_to_own(store: &Store, owner: &SetupOwner, added: usize) -> Result<(), Problem> {
    let Some(customer) = owner.customer else {
        return Ok(());
    };

    let owned = store.owners().count_of_customer(customer).await? as usize;
    if owned + added > MAX_OWNED_PER_CUSTOMER {
        let message = format!(
            "a customer's setup files can own at most {MAX_OWNED_PER_CUSTOMER} objects and settings"
        );
        return Err(Problem::invalid_field("document", message));
    }
    Ok(())
}

async fn with_token(
    api: &ScopedApi,
    caller: &CallerRecord,
    token: &str,
) -> Result<CallerRecord, Problem> {
    let scram_verifier = Some(derive_scram_verifier(api, token).await?);
    Ok(CallerRecord {
        token_hash: bearer_secret::hash_secret(token),
        scram_verifier,
        ..caller.clone()
    })
}
