//! Keeps a gateway from taking a lost store for a first installation.
//!
//! A deployment's ID derives from its key ring, which is the first record in a store and is in every
//! backup. A ring also has its earlier IDs, but a backup with stolen keys lacks the later one.
//! A gateway records the ID outside the store: in its data
//! directory and, because a pod may lose that, next to the CA certificate that it publishes.

use std::{error::Error, fs, io, path::Path};

use serde_json::Value;
use tracing::warn;
use warren_identity::{KeyRing, owner_only_file};
use warren_net::kubernetes::KubernetesError;
use warren_store::Store;

use super::{KEY_RING_SETTING, SetupError, io_error, load_operator_key};
use crate::config::GatewayConfig;

/// The name of the file, and the key in the ConfigMap, that hold the [`deployment_id`].
pub const DEPLOYMENT_ID_KEY: &str = "deployment_id";

/// Returns the ID that all gateways on a store share. It is not secret.
pub fn deployment_id(key: &KeyRing) -> String {
    id_of(key.public_key())
}

fn id_of(public_key: &[u8; 32]) -> String {
    let prefix = std::array::from_fn(|index| public_key[index]);
    format!("{:032x}", u128::from_be_bytes(prefix))
}

/// Checks the configured store as a starting gateway would, but adds no records to it.
///
/// # Errors
///
/// Fails if a deployment is known, and the store is unavailable, empty or not that deployment's.
pub async fn check_store(config: &GatewayConfig) -> Result<(), SetupError> {
    let mut known = KnownDeployment::read(config).await?;
    if known.records.is_empty() {
        return known.require_none();
    }
    let store = Store::open(&config.store).await?;
    let Some(sealed) = store.settings().get(KEY_RING_SETTING).await? else {
        return known.require_none();
    };
    let key = KeyRing::import(&sealed, &load_operator_key(&config.operator_key)?)?;
    known.require_same(&key)
}

/// The deployment IDs that were recorded before this start.
#[derive(Debug, Default)]
pub(super) struct KnownDeployment {
    records: Vec<DeploymentRecord>,
    config_map_error: Option<KubernetesError>,
}

#[derive(Debug)]
struct DeploymentRecord {
    id: String,
    location: String,
}

impl KnownDeployment {
    /// Call this before reading the store, which another gateway may be initializing.
    #[allow(clippy::disallowed_methods, reason = "runs before serving")]
    pub(super) async fn read(config: &GatewayConfig) -> Result<Self, SetupError> {
        let mut known = Self::default();
        let path = config.data_dir.join(DEPLOYMENT_ID_KEY);
        match fs::read_to_string(&path) {
            Ok(id) => known.records.push(DeploymentRecord {
                id: id.trim().to_owned(),
                location: format!("`{}`", path.display()),
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(io_error("read", &path)(error)),
        }

        let (Some(api), Some(name)) = (config.kubernetes.api(), &config.kubernetes.ca_config_map)
        else {
            return Ok(known);
        };

        match api.get(&name.api_path()).await {
            Ok(body) => {
                let object: Value = serde_json::from_slice(&body).unwrap_or_default();
                if let Some(id) = object["data"][DEPLOYMENT_ID_KEY].as_str() {
                    known.records.push(DeploymentRecord {
                        id: id.to_owned(),
                        location: format!("the key `{DEPLOYMENT_ID_KEY}` of ConfigMap {name}"),
                    });
                }
            }
            // The ConfigMap is not set up yet, which the condition `ca_unpublished` reports.
            Err(KubernetesError::Status { status, .. }) if matches!(status.as_u16(), 403 | 404) => {
            }
            Err(error) => known.config_map_error = Some(error),
        }
        Ok(known)
    }

    /// Fails unless an empty store may be initialized.
    pub(super) fn require_none(&mut self) -> Result<(), SetupError> {
        if let Some(record) = self.records.first() {
            return Err(record.to_error("is empty"));
        }
        match self.config_map_error.take() {
            Some(error) => Err(SetupError::DeploymentUnknown(Box::new(error))),
            None => Ok(()),
        }
    }

    fn require_same(&self, key: &KeyRing) -> Result<(), SetupError> {
        let ids: Vec<_> = key.public_keys().iter().map(id_of).collect();
        match self.records.iter().find(|record| !ids.contains(&record.id)) {
            Some(record) => {
                Err(record.to_error("belongs to another deployment or predates a key rotation"))
            }
            None => Ok(()),
        }
    }

    /// Records the store's ID in `data_dir`. Fails if another ID is known.
    #[allow(clippy::disallowed_methods, reason = "runs before serving")]
    pub(super) fn confirm(&self, key: &KeyRing, data_dir: &Path) -> Result<(), SetupError> {
        self.require_same(key)?;
        let line = deployment_id(key) + "\n";
        let path = data_dir.join(DEPLOYMENT_ID_KEY);
        // A gateway must also start on a full disk.
        if !fs::read_to_string(&path).is_ok_and(|saved| saved == line)
            && let Err(error) = owner_only_file::write_private(&path, line.as_bytes())
        {
            warn!(
                error = &error as &dyn Error,
                "failed to save the deployment ID"
            );
        }
        Ok(())
    }
}

impl DeploymentRecord {
    fn to_error(&self, problem: &'static str) -> SetupError {
        SetupError::WrongStore {
            problem,
            record: self.location.clone(),
        }
    }
}
