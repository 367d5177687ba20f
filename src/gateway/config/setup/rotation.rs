//! CA rotation: replaces the root certificate in stages, without disconnecting agents.

use std::time::SystemTime;

use tracing::info;
use warren_core::id::{AgentId, GroupId, Name};
use warren_store::{AgentRecord, Store, audit, clock::now_s};

use super::{
    SetupError,
    ca::{AUTHORITY, Ca, Kept, Root},
    operator_key,
};
use crate::config::GatewayConfig;

/// The actor recorded in the audit log for commands that access the store directly.
pub(super) const HOLDER: &str = "local administrator";

/// A CA rotation command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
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
pub enum Stage {
    /// No rotation is in progress.
    Settled,
    /// The new root is being distributed to agents and does not sign yet.
    Spreading,
    /// The new root signs agent certificates.
    Signing,
}

/// The status of a CA rotation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rotation {
    pub stage: Stage,
    /// Agents that have not completed this stage yet.
    pub behind: Vec<Behind>,
}

/// An agent that still uses a valid certificate from an earlier stage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Behind {
    pub agent: AgentId,
    pub name: Name,
    pub group: GroupId,
    /// When the certificate expires, in Unix seconds. After that, the rotation stops waiting for the agent.
    pub certificate_expires_s: u64,
}

impl Rotation {
    async fn of(store: &Store, kept: &Kept) -> Result<Self, SetupError> {
        let stage = match &kept.next {
            None => return Ok(Self { stage: Stage::Settled, behind: Vec::new() }),
            Some(next) if next.signs => Stage::Signing,
            Some(_) => Stage::Spreading,
        };
        let now_s = now_s();
        let is_behind = |agent: &&AgentRecord| {
            agent.is_in() && agent.not_after_s > now_s && agent.generation < kept.generation
        };
        let agents = store.agents().list().await?;
        let behind = agents.iter().filter(is_behind).map(|agent| Behind {
            agent: agent.id,
            name: agent.name.clone(),
            group: agent.group,
            certificate_expires_s: agent.not_after_s,
        });
        Ok(Self { stage, behind: behind.collect() })
    }
}

/// Runs one rotation command atomically and returns the resulting status. Safe to call while gateways are
/// running.
///
/// No authentication is required, because the store and the operator key already grant full control.
///
/// # Errors
///
/// Fails if the command is not allowed in the current stage, the operator key is wrong, or the store is
/// unavailable or modified concurrently.
pub async fn rotate_ca(config: &GatewayConfig, step: Step) -> Result<Rotation, SetupError> {
    let store = Store::open_existing(&config.store).await?;
    let done = step_on(&store, config, step).await;
    store.close().await;
    done
}

async fn step_on(store: &Store, config: &GatewayConfig, step: Step) -> Result<Rotation, SetupError> {
    let no_gateway = || SetupError::NoGateway { path: config.data_dir.clone() };
    let text = store.settings().get(AUTHORITY).await?.ok_or_else(no_gateway)?;
    let kept = Kept::read(&text)?;
    let (action, fresh) = match step {
        Step::Status => return Rotation::of(store, &kept).await,
        Step::Begin => {
            if kept.root.sealed_key.contains(' ') {
                return Err(SetupError::TwoOperatorKeys);
            }
            let operator = operator_key(&config.operator_key, true)?;
            // Verify the key first: no gateway could decrypt a new root encrypted with the wrong one.
            kept.root.open(&operator)?;
            let fresh = Root::generate(&operator, SystemTime::now())?;
            ("ca.begin-rotation", kept.begin(fresh).ok_or(SetupError::RotationBegun)?)
        }
        Step::Finish { force } => {
            let Rotation { stage, behind } = Rotation::of(store, &kept).await?;
            let is_due = stage == Stage::Signing && behind.is_empty();
            let fresh = kept.finish().ok_or(SetupError::NoRotation)?;
            if !is_due && !force {
                return Err(SetupError::RotationEarly { stage, behind: behind.len() });
            }
            ("ca.finish-rotation", fresh)
        }
    };
    if !store.settings().compare_and_swap(AUTHORITY, &text, &fresh.to_text()?).await? {
        return Err(SetupError::Overtaken);
    }
    let by_force = if step == (Step::Finish { force: true }) { "forced" } else { "" };
    audit::write(store, HOLDER, action, by_force, "ok").await;
    Rotation::of(store, &fresh).await
}

/// Switches signing to the new root once all agents trust it. Any gateway may call this.
///
/// # Errors
///
/// Fails if the store is unavailable or the CA cannot be reloaded.
pub async fn advance(store: &Store, ca: &Ca) -> Result<(), SetupError> {
    if !ca.current().is_spreading() {
        return Ok(());
    }
    let text = store.settings().get(AUTHORITY).await?.ok_or(SetupError::Setting { key: AUTHORITY })?;
    let kept = Kept::read(&text)?;
    let Some(fresh) = kept.clone().sign_with_next() else { return Ok(()) };
    if Rotation::of(store, &kept).await?.behind.is_empty()
        && store.settings().compare_and_swap(AUTHORITY, &text, &fresh.to_text()?).await?
    {
        info!("all agents trust the new CA, which now issues agent certificates");
        ca.follow(store).await?;
    }
    Ok(())
}
