//! CA rotation: replaces the root certificate in stages, without disconnecting agents.

use std::time::SystemTime;

use tracing::info;
use warren_identity::CertificateAuthority;
use warren_store::{AgentRecord, Store, retention::clock::read_retention_time};

use super::{
    SetupError,
    ca::{CA_SETTING, Ca, StoredCa},
    load_operator_key, local_admin_entry, read_setting,
};
use crate::config::GatewayConfig;

/// A CA rotation command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RotationCommand {
    /// Reports the status without changing anything.
    Status,
    /// Creates a new root and starts distributing it to agents.
    Begin,
    /// Removes the old root.
    Finish {
        /// Finish even if this locks out agents.
        force: bool,
    },
}

/// The stage of a rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RotationStage {
    /// No rotation is in progress.
    Idle,
    /// The new root is being distributed to agents and does not sign yet.
    Distributing,
    /// The new root signs agent certificates.
    Signing,
}

/// The status of a CA rotation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RotationStatus {
    pub stage: RotationStage,
    /// Agents that still use a valid certificate from an earlier stage. The rotation stops waiting
    /// for an agent when its certificate expires.
    pub pending_agents: Vec<AgentRecord>,
}

impl RotationStatus {
    async fn load(store: &Store, stored: &StoredCa) -> Result<Self, SetupError> {
        let stage = match &stored.next {
            None => {
                return Ok(Self {
                    stage: RotationStage::Idle,
                    pending_agents: Vec::new(),
                });
            }
            Some(next) if next.signs => RotationStage::Signing,
            Some(_) => RotationStage::Distributing,
        };

        // Under a wrong clock, the rotation would leave agents behind whose certificates are valid.
        let trusted_s = read_retention_time(store).await?.trusted_s;
        let mut pending_agents = store.agents().list().await?;
        pending_agents.retain(|agent| {
            agent.is_admitted()
                && agent.not_after_s > trusted_s
                && agent.ca_generation < stored.generation
        });

        Ok(Self {
            stage,
            pending_agents,
        })
    }
}

/// Runs one rotation command atomically and returns the resulting status. Safe to call while
/// gateways are running.
///
/// No authentication is required, because the store and the operator key already grant full
/// control.
///
/// # Errors
///
/// Fails if the command is not allowed in the current stage, the operator key is wrong, or the
/// store is unavailable or modified concurrently.
pub async fn rotate_ca(
    config: &GatewayConfig,
    command: RotationCommand,
) -> Result<RotationStatus, SetupError> {
    let store = Store::open_existing(&config.store).await?;
    let result = run_rotation_command(&store, config, command).await;
    store.close().await;
    result
}

async fn run_rotation_command(
    store: &Store,
    config: &GatewayConfig,
    command: RotationCommand,
) -> Result<RotationStatus, SetupError> {
    let Some(text) = store.settings().get(CA_SETTING).await? else {
        return Err(SetupError::NotInitialized {
            path: config.data_dir.clone(),
        });
    };
    let stored = StoredCa::from_json(&text)?;

    let (updated, action, subject) = match command {
        RotationCommand::Status => return RotationStatus::load(store, &stored).await,
        RotationCommand::Begin => (begin(config, stored)?, "ca.begin-rotation", ""),
        RotationCommand::Finish { force } => {
            let updated = finish(store, config, stored, force).await?;
            (
                updated,
                "ca.finish-rotation",
                if force { "forced" } else { "" },
            )
        }
    };
    let entry = local_admin_entry(action, subject);

    let json = updated.to_json()?;
    let audited = store.audited(entry);
    let swap = audited
        .settings()
        .compare_and_swap(CA_SETTING, &text, &json);
    if !swap.await? {
        return Err(SetupError::ConcurrentUpdate);
    }

    RotationStatus::load(store, &updated).await
}

/// Returns `stored` with a new root that does not sign yet.
fn begin(config: &GatewayConfig, stored: StoredCa) -> Result<StoredCa, SetupError> {
    // While there are several operator keys, each has a ciphertext, separated by spaces.
    let has_several_ciphertexts = stored.root.sealed_key.contains(' ');
    if has_several_ciphertexts {
        return Err(SetupError::OperatorKeyRotationInProgress);
    }

    // Verify the key first: no gateway could decrypt a new root encrypted with the wrong one.
    let operator = load_operator_key(&config.operator_key)?;
    CertificateAuthority::import(&stored.root, &operator)?;

    let new_root = CertificateAuthority::generate(SystemTime::now())?.export(&operator)?;
    stored
        .begin_rotation(new_root)
        .ok_or(SetupError::RotationInProgress)
}

/// Returns `stored` without the old root. Without `force`, fails if that would lock out agents.
async fn finish(
    store: &Store,
    config: &GatewayConfig,
    stored: StoredCa,
    force: bool,
) -> Result<StoredCa, SetupError> {
    let RotationStatus {
        stage,
        pending_agents,
    } = RotationStatus::load(store, &stored).await?;
    let updated = stored.finish_rotation(&load_operator_key(&config.operator_key)?)?;

    let is_complete = stage == RotationStage::Signing && pending_agents.is_empty();
    if !is_complete && !force {
        return Err(SetupError::RotationIncomplete {
            stage,
            behind: pending_agents.len(),
        });
    }
    Ok(updated)
}

/// Switches signing to the new root once all agents trust it. Any gateway may call this.
///
/// # Errors
///
/// Fails if the store is unavailable or the CA cannot be reloaded.
pub async fn advance_rotation(store: &Store, ca: &Ca) -> Result<(), SetupError> {
    if !ca.current().is_distributing_new_root() {
        return Ok(());
    }

    let text = read_setting(store, CA_SETTING).await?;
    let stored = StoredCa::from_json(&text)?;
    let Some(updated) = stored.clone().start_signing_with_new_root() else {
        return Ok(());
    };

    let status = RotationStatus::load(store, &stored).await?;
    if !status.pending_agents.is_empty() {
        return Ok(());
    }

    let json = updated.to_json()?;
    if store
        .settings()
        .compare_and_swap(CA_SETTING, &text, &json)
        .await?
    {
        info!("all agents trust the new CA, which now issues agent certificates");
        ca.reload(store).await?;
    }
    Ok(())
}
