//! Moves a deployment from SQLite to the configured store.

#![allow(clippy::disallowed_methods, reason = "one-shot command")]

use std::{fs, path::Path};

use warren_identity::{KeyRing, OperatorKey};
use warren_store::{
    Store, StoreLocation,
    relocate::{self, has_moved},
};

use super::{
    KEY_RING_SETTING, SetupError, drop_other_operator_keys, load_operator_key,
    operator_key_rotation::seal_with_new_key,
};
use crate::config::GatewayConfig;

/// Moves the SQLite store in `file` to the configured store, and encrypts its secrets with the
/// configured operator key. Safe to repeat, and to call while a gateway uses `file`. That gateway
/// keeps serving, but can no longer change anything.
///
/// # Errors
///
/// Fails if the configured store is unavailable or not empty, or if no key decrypts the secrets.
pub async fn move_store(config: &GatewayConfig, file: &Path) -> Result<(), SetupError> {
    let location = StoreLocation::Sqlite(file.to_owned());
    let source = Store::open_existing(&location).await?;
    let target = Store::open(&config.store).await?;

    if !has_moved(&source).await? {
        let key = load_operator_key(&config.operator_key)?;
        let sealed = source.settings().get(KEY_RING_SETTING).await?;
        let sealed = sealed.unwrap_or_default();
        if let Err(wrong_key) = KeyRing::import(&sealed, &key) {
            let previous = find_key_next_to(file, &sealed).ok_or(wrong_key)?;
            seal_with_new_key(&location, &previous, &key).await?;
        }
        relocate::move_store(&source, &target, file).await?;
    }

    source.close().await;
    target.close().await;
    drop_other_operator_keys(config).await.map(drop)
}

/// Finds the `operator.key*` that decrypts `sealed`. A key that the gateway has generated on a pod's
/// volume cannot be copied to a Secret, because the image has no shell.
fn find_key_next_to(file: &Path, sealed: &str) -> Option<OperatorKey> {
    let entries = fs::read_dir(file.with_file_name(".")).ok()?.flatten();
    entries
        .filter(|entry| {
            entry
                .file_name()
                .to_string_lossy()
                .starts_with("operator.key")
        })
        .filter_map(|entry| OperatorKey::load_or_create(&entry.path()).ok())
        .find(|key| KeyRing::import(sealed, key).is_ok())
}
