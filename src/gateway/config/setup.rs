//! Opens a gateway's persistent state: the data directory, operator key, store and encrypted
//! signing keys.
//!
//! The first start creates all of these and logs the path of the initial admin token. After that, a
//! missing or wrong operator key is fatal, because a new key could not decrypt the existing
//! secrets.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use rand::RngExt;
use thiserror::Error;
use tracing::warn;
use warren_core::id::GatewayId;
use warren_identity::{
    CaError, KeyRing, OperatorKey, SealError, TlsError, TokenError, owner_only_file, permissions,
};
use warren_net::kubernetes::KubernetesError;
use warren_store::{AuditRecord, Store, StoreError, audit_writer, relocate::has_moved};

use crate::config::{GatewayConfig, OperatorKeySource};

mod admin_user;
mod ca;
mod ca_rotation;
mod caller_facing_certificate;
mod deployment;
mod key_ring_rotation;
mod operator_key_rotation;
mod server_certificate;
mod store_move;

pub use admin_user::reset_admin_token;
use admin_user::{TOKEN_FILE, create_initial_admin, set_admin_token};
use ca::CA_SETTING;
pub use ca::{Ca, CaSnapshot, caller_ca};
pub use ca_rotation::{
    RotationCommand, RotationStage, RotationStatus, advance_rotation, rotate_ca,
};
pub use caller_facing_certificate::{
    CallerCertificate, CallerCertificateError, CertificateProblem, check_certificate,
};
use deployment::KnownDeployment;
pub use deployment::{DEPLOYMENT_ID_KEY, check_store, deployment_id};
pub use key_ring_rotation::{RotatedKeys, rotate_keys};
pub use operator_key_rotation::{add_operator_key, drop_other_operator_keys};
pub use server_certificate::{ServerCertificate, certificate_aliases};
pub use store_move::move_store;

const GATEWAY_ID_KEY: &str = "gateway_id";
const REVOCATION_JOURNAL_FILE: &str = "revocations.journal";
const KEY_RING_SETTING: &str = "key_ring";

/// Why a gateway's persistent state could not be opened or changed.
#[derive(Debug, Error)]
pub enum SetupError {
    #[error("failed to {action} `{}`", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("operator key file `{}` not found; restore the file, because the secrets in the store are encrypted with that key", path.display())]
    OperatorKeyMissing { path: PathBuf },
    #[error("failed to load the operator key")]
    OperatorKey(#[source] SealError),
    #[error("failed to load the CA from the store")]
    Authority(#[from] CaError),
    #[error("failed to load the key ring from the store")]
    KeyRing(#[from] TokenError),
    #[error("stored setting `{key}` is missing or corrupt")]
    CorruptSetting { key: &'static str },
    #[error("no gateway data found at `{}`; start the gateway once to initialize it", path.display())]
    NotInitialized { path: PathBuf },
    #[error(
        "the store {problem}, so this gateway's agents could not connect; correct the `store` setting, or \
         fill an empty store with --move-from (in Helm, store.moveFromSqlite) or --import; to give up the previous \
         deployment and enroll its agents again, stop its gateways and delete {record}"
    )]
    WrongStore {
        problem: &'static str,
        record: String,
    },
    #[error(
        "the store is empty, and the ConfigMap that shows whether this is a new deployment cannot be read"
    )]
    DeploymentUnknown(#[source] Box<KubernetesError>),
    #[error("this SQLite store has moved to another database; set `store` to that database")]
    StoreMoved,
    #[error(
        "an operator key rotation is in progress; finish it first with --drop-other-operator-keys"
    )]
    OperatorKeyRotationInProgress,
    #[error("a CA rotation is already in progress; check it with `--rotate-ca status`")]
    RotationInProgress,
    #[error("no CA rotation is in progress; start one with `--rotate-ca begin`")]
    NoRotation,
    #[error("{}", incomplete_rotation_message(*stage, *behind))]
    RotationIncomplete { stage: RotationStage, behind: usize },
    #[error(
        "another process changed the keys at the same time; check the current state and try again"
    )]
    ConcurrentUpdate,
    #[error("failed to write the admin token")]
    AdminToken(#[source] owner_only_file::KeyFileError),
    #[error(
        "admin token file `{}` must contain {}",
        path.display(),
        warren_identity::bearer_secret::FORMAT
    )]
    InvalidAdminToken { path: PathBuf },
    #[error("failed to save the gateway ID")]
    SaveGatewayId(#[source] owner_only_file::KeyFileError),
    #[error("failed to load the caller-facing TLS certificate")]
    CallerCertificate(#[from] CallerCertificateError),
    #[error("failed to load the gateway's TLS certificate")]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Returns the conversion of a failure to `action` the file at `path`.
fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> SetupError {
    move |source| SetupError::Io {
        action,
        path: path.to_owned(),
        source,
    }
}

fn incomplete_rotation_message(stage: RotationStage, behind: usize) -> String {
    let locked_out = match stage {
        RotationStage::Distributing => {
            "all agents, because the new CA has not issued any certificates yet".to_owned()
        }
        RotationStage::Signing | RotationStage::Idle if behind == 1 => "1 agent".to_owned(),
        RotationStage::Signing | RotationStage::Idle => format!("{behind} agents"),
    };
    format!(
        "finishing the CA rotation now would lock out {locked_out}; run `--rotate-ca status` to list the \
         pending agents, then either wait for them to switch to the new CA or revoke them; to finish \
         anyway, use `--rotate-ca force-finish`"
    )
}

/// A gateway's ID, open store and decrypted keys.
#[derive(Debug, Clone)]
pub struct GatewayState {
    pub gateway_id: GatewayId,
    pub store: Store,
    pub ca: Ca,
    pub key_ring: Arc<KeyRing>,
    /// Path of the PEM file with the CA certificates that clients should trust.
    pub ca_path: PathBuf,
    /// Path to which the initial admin token was written. An operator may have removed the file.
    pub token_path: PathBuf,
}

impl GatewayState {
    /// Opens the data directory, store and keys, and creates any that do not exist yet. After the
    /// first start, this needs no write, and uses a local copy of the store if the database is
    /// unavailable.
    ///
    /// # Errors
    ///
    /// Fails if the data directory or store is unusable, if the store is not the one that the
    /// gateway has used before, or if the operator key is missing or wrong.
    pub async fn open(config: &GatewayConfig, now: SystemTime) -> Result<Self, SetupError> {
        create_data_dir(&config.data_dir)?;
        let store = Store::open_with_cache(&config.store, &config.store_cache()).await?;
        let path = config.data_dir.join(REVOCATION_JOURNAL_FILE);
        let opened = store.revocations().journal().open_file(&path).await;
        opened.map_err(io_error("read", &path))?;
        Box::pin(Self::load(store, config, now)).await
    }

    async fn load(
        store: Store,
        config: &GatewayConfig,
        now: SystemTime,
    ) -> Result<Self, SetupError> {
        match has_moved(&store).await {
            Ok(true) => return Err(SetupError::StoreMoved),
            // The store's monitor checks again when the database can be opened.
            Ok(false) | Err(StoreError::Unavailable { .. }) => {}
            Err(error) => return Err(error.into()),
        }

        let mut known = Box::pin(KnownDeployment::read(config)).await?;
        if store.read_setting(KEY_RING_SETTING).await?.is_none() {
            known.require_none()?;
        }

        let operator_key = match store.read_setting(CA_SETTING).await? {
            Some(_) => load_operator_key(&config.operator_key)?,
            None => load_or_create_operator_key(&config.operator_key)?,
        };
        let key_ring = load_or_create_key_ring(&store, &operator_key).await?;
        known.confirm(&key_ring, &config.data_dir)?;
        store.pin_deployment(&deployment_id(&key_ring)).await?;

        let ca_path = config.data_dir.join("ca.pem");
        let ca = Ca::open(&store, operator_key, &ca_path, now).await?;
        let gateway_id =
            load_or_create_gateway_id(&store, &config.data_dir.join(GATEWAY_ID_KEY)).await?;

        let token_path = config
            .admin_token_file
            .clone()
            .unwrap_or_else(|| config.data_dir.join(TOKEN_FILE));
        if config.admin_token_file.is_some() {
            set_admin_token(&store, &token_path).await?;
        } else {
            create_initial_admin(&store, &token_path).await?;
        }

        Ok(Self {
            gateway_id,
            store,
            ca,
            key_ring: Arc::new(key_ring),
            ca_path,
            token_path,
        })
    }
}

/// Returns the audit entry for a command that succeeded on the gateway's host.
fn local_admin_entry(action: &str, subject: &str) -> AuditRecord {
    audit_writer::new_entry(
        "local administrator",
        action,
        subject,
        AuditRecord::OUTCOME_OK,
    )
}

async fn read_setting(store: &Store, key: &'static str) -> Result<String, SetupError> {
    let text = store.read_setting(key).await?;
    text.ok_or(SetupError::CorruptSetting { key })
}

async fn load_or_create_key_ring(
    store: &Store,
    operator_key: &OperatorKey,
) -> Result<KeyRing, SetupError> {
    let stored = match store.read_setting(KEY_RING_SETTING).await? {
        Some(stored) => stored,
        None => {
            let generated = KeyRing::generate()?.export(operator_key)?;
            store
                .settings()
                .get_or_insert(KEY_RING_SETTING, &generated)
                .await?
        }
    };
    Ok(KeyRing::import(&stored, operator_key)?)
}

/// Loads the gateway ID from `path`, or creates it. A store that is not shared also holds the ID,
/// so the gateway keeps it if the file is lost.
#[allow(clippy::disallowed_methods, reason = "runs before serving")]
async fn load_or_create_gateway_id(store: &Store, path: &Path) -> Result<GatewayId, SetupError> {
    match fs::read_to_string(path) {
        Ok(stored) => return parse_gateway_id(stored.trim()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(io_error("read", path)(error)),
    }

    let mut id = GatewayId::from_random(rand::rng().random());
    if !store.is_shared() {
        let stored = store
            .settings()
            .get_or_insert(GATEWAY_ID_KEY, &id.to_string())
            .await?;
        id = parse_gateway_id(&stored)?;
    }

    // If two processes start at once, the first one's ID wins.
    owner_only_file::create_private(path, format!("{id}\n").as_bytes())
        .map_err(SetupError::SaveGatewayId)?;
    let stored = fs::read_to_string(path).map_err(io_error("read", path))?;
    parse_gateway_id(stored.trim())
}

fn parse_gateway_id(text: &str) -> Result<GatewayId, SetupError> {
    text.parse().map_err(|_| SetupError::CorruptSetting {
        key: GATEWAY_ID_KEY,
    })
}

/// Loads the operator key, which must exist.
#[allow(clippy::disallowed_methods, reason = "blocking API")]
fn load_operator_key(source: &OperatorKeySource) -> Result<OperatorKey, SetupError> {
    if let OperatorKeySource::File(path) = source
        && !path.exists()
    {
        return Err(SetupError::OperatorKeyMissing { path: path.clone() });
    }

    load_or_create_operator_key(source)
}

#[allow(clippy::disallowed_methods, reason = "blocking API")]
fn load_or_create_operator_key(source: &OperatorKeySource) -> Result<OperatorKey, SetupError> {
    match source {
        OperatorKeySource::Inline(text) => OperatorKey::from_text(text),
        OperatorKeySource::File(path) => OperatorKey::load_or_create(path),
    }
    .map_err(SetupError::OperatorKey)
}

#[allow(clippy::disallowed_methods, reason = "blocking API")]
fn create_data_dir(path: &Path) -> Result<(), SetupError> {
    permissions::create_private_dir(path).map_err(io_error("create directory", path))?;
    let metadata = fs::metadata(path).map_err(io_error("read the permissions of", path))?;
    if let Some(mode) = permissions::insecure_mode(&metadata)
        && !permissions::is_fs_group_dir(&metadata)
    {
        // Only warn, because some volumes do not allow a stricter mode. Secret files have mode 0600
        // anyway.
        warn!(path = %path.display(), mode = format!("{mode:o}"), "data directory is accessible to other users");
    }
    Ok(())
}

/// Atomically writes a world-readable file, unless it already contains `text`.
#[allow(clippy::disallowed_methods, reason = "blocking API")]
fn write_public_file(path: &Path, text: &str) -> Result<(), SetupError> {
    if fs::read_to_string(path).is_ok_and(|found| found == text) {
        return Ok(());
    }
    let temp_path = path.with_extension("pem.new");
    fs::write(&temp_path, text).map_err(io_error("write", path))?;
    permissions::make_world_readable(&temp_path)
        .map_err(io_error("set the permissions of", path))?;
    fs::rename(&temp_path, path).map_err(io_error("replace", path))
}

#[cfg(test)]
mod tests;
