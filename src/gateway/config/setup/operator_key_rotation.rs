//! Rotation of the operator key, which encrypts the secrets in the store.
//!
//! During a rotation, the secrets are encrypted with both keys, so gateways can switch to the new
//! key in any order.

use std::path::Path;

use warren_identity::{CertificateAuthority, KeyRing, OperatorKey, SealedCa};
use warren_store::{Store, StoreError, StoreLocation};

use super::{
    KEY_RING_SETTING, SetupError,
    ca::{CA_SETTING, StoredCa},
    load_operator_key, local_admin_entry,
};
use crate::config::GatewayConfig;

/// Adds a copy of the store's secrets that is encrypted with the key in the file `path`, and
/// returns that key's fingerprint. Creates the key file if needed. Safe to call while gateways are
/// running, and to repeat after an interruption.
///
/// # Errors
///
/// Fails if a key cannot be loaded, the configured key is wrong, or the store is unavailable or
/// modified concurrently.
pub async fn add_operator_key(config: &GatewayConfig, path: &Path) -> Result<String, SetupError> {
    let key = load_operator_key(&config.operator_key)?;
    let new_key = OperatorKey::load_or_create(path).map_err(SetupError::OperatorKey)?;
    seal_with_new_key(&config.store, &key, &new_key).await?;
    Ok(new_key.fingerprint())
}

pub(super) async fn seal_with_new_key(
    location: &StoreLocation,
    key: &OperatorKey,
    new_key: &OperatorKey,
) -> Result<(), SetupError> {
    update_secrets(
        location,
        "operator-key.add",
        &new_key.fingerprint(),
        |root| {
            let added = CertificateAuthority::import(&root, key)?
                .export(new_key)?
                .sealed_key;
            Ok(SealedCa {
                sealed_key: append_ciphertext(&root.sealed_key, new_key, &added),
                ..root
            })
        },
        |key_ring| {
            let added = KeyRing::import(key_ring, key)?.export(new_key)?;
            Ok(append_ciphertext(key_ring, new_key, &added))
        },
    )
    .await
}

/// Removes the copies of the store's secrets that are encrypted with any key but the configured
/// one. Returns that key's fingerprint.
///
/// # Errors
///
/// Fails if the configured key cannot decrypt the secrets, or the store is unavailable or modified
/// concurrently.
pub async fn drop_other_operator_keys(config: &GatewayConfig) -> Result<String, SetupError> {
    let key = load_operator_key(&config.operator_key)?;
    update_secrets(
        &config.store,
        "operator-key.drop-others",
        &key.fingerprint(),
        |root| {
            CertificateAuthority::import(&root, &key)?;
            Ok(SealedCa {
                sealed_key: key
                    .find_own_ciphertext(&root.sealed_key)
                    .unwrap_or_default()
                    .to_owned(),
                ..root
            })
        },
        |key_ring| {
            KeyRing::import(key_ring, &key)?;
            Ok(key
                .find_own_ciphertext(key_ring)
                .unwrap_or_default()
                .to_owned())
        },
    )
    .await?;

    Ok(key.fingerprint())
}

/// Appends the ciphertext `added` to the space-separated list `sealed`, unless the list already has
/// a ciphertext for `new_key`.
fn append_ciphertext(sealed: &str, new_key: &OperatorKey, added: &str) -> String {
    match new_key.find_own_ciphertext(sealed) {
        None => format!("{sealed} {added}"),
        Some(_) => sealed.to_owned(),
    }
}

/// Transforms every encrypted secret and writes an audit entry. Nothing is written unless all
/// transforms succeed.
async fn update_secrets(
    location: &StoreLocation,
    action: &str,
    key: &str,
    change_root: impl Fn(SealedCa) -> Result<SealedCa, SetupError>,
    change_key_ring: impl Fn(&str) -> Result<String, SetupError>,
) -> Result<(), SetupError> {
    let store = Store::open_existing(location).await?;
    let authority = require_setting(&store, location, CA_SETTING).await?;
    let key_ring = require_setting(&store, location, KEY_RING_SETTING).await?;

    let mut stored = StoredCa::from_json(&authority)?;
    stored.root = change_root(stored.root)?;
    if let Some(next) = &mut stored.next {
        next.root = change_root(next.root.clone())?;
    }
    let changed = [
        (CA_SETTING, authority, stored.to_json()?),
        (
            KEY_RING_SETTING,
            key_ring.clone(),
            change_key_ring(&key_ring)?,
        ),
    ];

    let store = store.audited(local_admin_entry(action, key));
    for (name, before, after) in changed {
        let swap = store.settings().compare_and_swap(name, &before, &after);
        if !swap.await? {
            return Err(SetupError::ConcurrentUpdate);
        }
    }

    store.close().await;
    Ok(())
}

async fn require_setting(
    store: &Store,
    location: &StoreLocation,
    name: &'static str,
) -> Result<String, StoreError> {
    let text = store.settings().get(name).await?;
    text.ok_or_else(|| StoreError::NotInitialized {
        path: location.to_string(),
    })
}
