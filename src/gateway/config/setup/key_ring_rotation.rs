//! Recovery from a breach: replaces the operator key, the CA and the key ring at once.
//!
//! The store changes in one transaction. The rest follows by itself: gateways with the old keys
//! stop, agents renew their certificates with their own keys, and each group's config is signed
//! again when its agents connect.

use std::{
    path::{Path, PathBuf},
    time::SystemTime,
};

use warren_identity::{CertificateAuthority, KeyRing, OperatorKey};
use warren_store::{IssuedCredential, SettingSwap, Store, clock::now_s};

use super::{
    CA_SETTING, GatewayState, KEY_RING_SETTING, SetupError, ca::StoredCa, create_data_dir,
    load_operator_key, local_admin_entry, read_setting, reset_admin_token,
};
use crate::config::GatewayConfig;

/// The ring's version in plain text, for gateways that can no longer decrypt it. Unset at first.
const VERSION_SETTING: &str = "key_ring_version";

/// The result of [`rotate_keys`].
#[derive(Debug)]
pub struct RotatedKeys {
    pub version: usize,
    /// Whether the given operator key could decrypt the store before.
    pub reuses_operator_key: bool,
    /// The credentials to reissue.
    pub credentials: Vec<IssuedCredential>,
    /// The file with the new admin token, if the tokens were revoked.
    pub admin_token: Option<PathBuf>,
}

/// Replaces every key. The new operator key is in the file `path`, which is created if needed.
/// With `revokes_tokens`, no token of a user or caller works afterward.
///
/// Safe to repeat after an interruption, which rotates the keys once more.
///
/// # Errors
///
/// Fails if neither operator key decrypts the store, or if that is unavailable or modified
/// concurrently.
pub async fn rotate_keys(
    config: &GatewayConfig,
    path: &Path,
    revokes_tokens: bool,
) -> Result<RotatedKeys, SetupError> {
    let store = Store::open_existing(&config.store).await?;
    create_data_dir(&config.data_dir)?;
    let new_key = OperatorKey::load_or_create(path).map_err(SetupError::OperatorKey)?;

    let sealed_ring = read_setting(&store, KEY_RING_SETTING).await?;
    let old_key = match new_key.find_own_ciphertext(&sealed_ring) {
        None => &load_operator_key(&config.operator_key)?,
        Some(_) => &new_key,
    };
    let old_ring = KeyRing::import(&sealed_ring, old_key)?;
    let new_ring = old_ring.rotate()?;
    let version = new_ring.version();

    let sealed_ca = read_setting(&store, CA_SETTING).await?;
    let root = CertificateAuthority::generate(SystemTime::now())?;
    let new_ca = StoredCa::from_json(&sealed_ca)?.revoke_for(&root, old_key, &new_key)?;

    let old_version = store.settings().get(VERSION_SETTING).await?;
    let settings = [
        SettingSwap {
            key: KEY_RING_SETTING,
            current: Some(sealed_ring),
            new: new_ring.export(&new_key)?,
        },
        SettingSwap {
            key: CA_SETTING,
            current: Some(sealed_ca),
            new: new_ca.to_json()?,
        },
        SettingSwap {
            key: VERSION_SETTING,
            current: old_version,
            new: version.to_string(),
        },
    ];
    let reseal = |purpose: &str, sealed: &str| {
        let plaintext = old_ring.row_key().open(purpose, sealed).ok()?;
        new_ring.row_key().seal(purpose, &plaintext).ok()
    };

    let subject = format!("version {version}");
    let entry = local_admin_entry("keys.rotate", &subject);
    let audited = store.audited(entry);
    let rotate = audited
        .settings()
        .rotate_keys(&settings, &reseal, revokes_tokens);
    if !Box::pin(rotate).await? {
        return Err(SetupError::ConcurrentUpdate);
    }

    let credentials = store.settings().list_credentials(now_s()).await?;
    store.close().await;

    let admin_token = if revokes_tokens {
        Some(reset_admin_token(config).await?)
    } else {
        None
    };

    Ok(RotatedKeys {
        version,
        reuses_operator_key: old_key.fingerprint() == new_key.fingerprint(),
        credentials,
        admin_token,
    })
}

impl GatewayState {
    /// Returns whether the keys were rotated since this process has loaded them.
    pub async fn has_retired_keys(&self) -> Result<bool, SetupError> {
        let stored = self.store.settings().get(VERSION_SETTING).await?;
        let version = stored.and_then(|text| text.parse::<usize>().ok());
        Ok(version.is_some_and(|version| version > self.key_ring.version()))
    }
}
