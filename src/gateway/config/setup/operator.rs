//! Rotation of the operator key, which encrypts the secrets in the store.
//!
//! During a rotation, the secrets are encrypted with both keys, so gateways can switch to the new key in any
//! order.

use std::path::Path;

use warren_identity::{OperatorKey, TokenKey};
use warren_store::{Store, audit};

use super::{
    SetupError, TOKEN_KEY,
    ca::{AUTHORITY, Kept, Root},
    operator_key,
    rotation::HOLDER,
};
use crate::config::GatewayConfig;

/// Encrypts the store's secrets with the key in `path` as well, creating that file if needed, and returns the
/// key's fingerprint. Safe to call while gateways are running, and to repeat after an interruption.
///
/// # Errors
///
/// Fails if a key cannot be loaded, the configured key is wrong, or the store is unavailable or modified
/// concurrently.
pub async fn add_operator_key(config: &GatewayConfig, path: &Path) -> Result<String, SetupError> {
    let own = operator_key(&config.operator_key, true)?;
    let other = OperatorKey::load_or_create(path).map_err(SetupError::OperatorKey)?;
    let seal = |root: Root| {
        let added = root.open(&own)?.export(&other)?.sealed_key;
        Ok(Root { sealed_key: beside(&root.sealed_key, &other, &added), ..root })
    };
    let seal_token_key = |sealed: &str| {
        let added = TokenKey::import(sealed, &own)?.export(&other)?;
        Ok(beside(sealed, &other, &added))
    };
    change(config, "operator-key.add", &other.fingerprint(), seal, seal_token_key).await?;
    Ok(other.fingerprint())
}

/// Removes the copies of the store's secrets that are encrypted with any key but the configured one. Returns
/// that key's fingerprint.
///
/// # Errors
///
/// Fails if the configured key cannot decrypt the secrets, or the store is unavailable or modified
/// concurrently.
pub async fn drop_other_operator_keys(config: &GatewayConfig) -> Result<String, SetupError> {
    let own = operator_key(&config.operator_key, true)?;
    let only = |sealed: &str| own.own_part(sealed).to_owned();
    let keep = |root: Root| {
        root.open(&own)?;
        Ok(Root { sealed_key: only(&root.sealed_key), ..root })
    };
    let keep_token_key = |sealed: &str| {
        TokenKey::import(sealed, &own)?;
        Ok(only(sealed))
    };
    change(config, "operator-key.drop-others", &own.fingerprint(), keep, keep_token_key).await?;
    Ok(own.fingerprint())
}

/// Appends `added` to `sealed`, unless `sealed` already has a ciphertext for the key `other`.
fn beside(sealed: &str, other: &OperatorKey, added: &str) -> String {
    match other.own_part(sealed) {
        "" => format!("{sealed} {added}"),
        _ => sealed.to_owned(),
    }
}

/// Transforms every encrypted secret and writes an audit entry. Nothing is written unless all transforms
/// succeed.
async fn change(
    config: &GatewayConfig,
    action: &str,
    key: &str,
    change_root: impl Fn(Root) -> Result<Root, SetupError>,
    change_token_key: impl Fn(&str) -> Result<String, SetupError>,
) -> Result<(), SetupError> {
    let store = Store::open_existing(&config.store).await?;
    let read = async |name| {
        let text = store.settings().get(name).await?;
        text.ok_or_else(|| SetupError::NoGateway { path: config.data_dir.clone() })
    };
    let (authority, token_key) = (read(AUTHORITY).await?, read(TOKEN_KEY).await?);
    let mut kept = Kept::read(&authority)?;
    kept.root = change_root(kept.root)?;
    if let Some(next) = &mut kept.next {
        next.root = change_root(next.root.clone())?;
    }
    let changed = [
        (AUTHORITY, authority, kept.to_text()?),
        (TOKEN_KEY, token_key.clone(), change_token_key(&token_key)?),
    ];
    for (name, before, after) in changed {
        if before != after && !store.settings().compare_and_swap(name, &before, &after).await? {
            return Err(SetupError::Overtaken);
        }
    }
    audit::write(&store, HOLDER, action, key, "ok").await;
    store.close().await;
    Ok(())
}
