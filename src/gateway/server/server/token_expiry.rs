//! Warns of long-lived tokens that are in use and about to expire.

use std::{collections::BTreeMap, error::Error};

use tokio::time::sleep;
use tracing::debug;
use warren_core::{condition::ConditionKind, group::timing::Timing};
use warren_store::{
    ExpiringToken,
    clock::{format_timestamp, now_s},
};

use super::GatewayComponents;

/// Maximum number of tokens in the metrics, and in the condition. The first to expire are kept.
const MAX_EXPORTED: usize = 1_000;
const MAX_NAMED: usize = 4;
/// Maximum number of one tenant's tokens in the metrics, so that it cannot crowd out another's.
const MAX_PER_TENANT: usize = MAX_EXPORTED / 20;

/// Keeps the list of expiring tokens and their condition up to date. Runs until aborted.
pub(super) async fn watch(components: GatewayComponents) {
    let store = &components.state.store;
    let health = components.registry.health();
    let mut registration_tokens = Vec::new();
    loop {
        match store.tokens().list_expiring(now_s()).await {
            Ok(tokens) => registration_tokens = tokens,
            // The store has a condition of its own, and the last list still holds.
            Err(error) => debug!(
                error = &error as &dyn Error,
                "failed to list expiring tokens"
            ),
        }

        let mut tokens = store
            .view()
            .read(|records| records.expiring_tokens(now_s()));
        tokens.extend_from_slice(&registration_tokens);
        tokens.sort_by_key(|token| (!token.is_in_use, token.expires_s));
        let mut counts = BTreeMap::<_, usize>::new();
        tokens.retain(|token| {
            let count = counts.entry(token.tenant).or_default();
            *count += 1;
            token.tenant.is_none() || *count <= MAX_PER_TENANT
        });
        tokens.truncate(MAX_EXPORTED);

        let conditions = health.gateway_conditions();
        conditions.set(ConditionKind::TokensExpiring, describe(&tokens).as_deref());
        health.set_expiring_tokens(tokens);
        sleep(Timing::current().condition_delay).await;
    }
}

/// Names the first tokens that are in use. Returns `None` if none is.
fn describe(tokens: &[ExpiringToken]) -> Option<String> {
    let mut named = Vec::new();
    for token in tokens
        .iter()
        .filter(|token| token.is_in_use)
        .take(MAX_NAMED)
    {
        let kind = token.kind.into_str();
        let expiry = format_timestamp(token.expires_s);
        named.push(format!("{kind} {} ({expiry})", token.name));
    }
    (!named.is_empty()).then(|| named.join(", "))
}
