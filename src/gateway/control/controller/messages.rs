//! The inputs and outputs of a [`GroupController`].

use std::{collections::BTreeSet, sync::Arc};

use warren_core::{
    group::{
        epoch_grant::{EpochGrant, SignedGrant},
        signed_config::{ConfigUpdate, ConfigVersion, Conflict, Setting, SignedConfig},
        state::Revision,
    },
    id::{AgentId, Name},
};

use super::GATEWAY_AUTHOR;
#[cfg(doc)]
use super::GroupController;
use crate::{report::Contacts, site::SiteRecord};

/// The gateway's clocks, and a fresh random number.
#[derive(Debug, Clone, Copy)]
pub struct Now {
    /// Monotonic.
    pub ms: u64,
    pub unix_ms: u64,
    pub random: u64,
}

/// What a gateway sees of a group without asking anyone.
#[derive(Debug, Clone, Default)]
pub struct Surroundings {
    /// The agents that have a tunnel to this gateway.
    pub local: Contacts,
    /// Those of [`GroupController::known_agents`] that are revoked.
    pub revoked: BTreeSet<AgentId>,
    /// Whether no other gateway can share the store.
    pub is_standalone: bool,
    pub has_member_at_peer: bool,
    /// A gateway that drains is losing its tunnels, and must not conclude that the agents are lost.
    pub is_draining: bool,
}

/// A group's row in the store.
#[derive(Debug, Clone, Default)]
pub struct StoredState {
    pub config: Arc<SignedConfig>,
    pub site: SiteRecord,
    /// Increases with each write of `site`.
    pub site_version: u64,
    /// The store was restored, and the group has not reported since.
    pub awaits_report: bool,
}

/// Replaces the stored config if it is still `base`.
#[derive(Debug, Clone)]
pub struct ConfigWrite {
    pub base: Arc<SignedConfig>,
    pub next: Arc<SignedConfig>,
    /// The conflicts that `next` adds.
    pub conflicts: Vec<Conflict>,
}

/// The store's response to a [`ConfigWrite`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CommitResult {
    Committed,
    /// The stored config is not `base`.
    Conflict,
    /// Other resources have the listen addresses of these.
    AddressesTaken(Vec<Name>),
}

/// Replaces the stored site record if it is still at `version`.
#[derive(Debug, Clone)]
pub struct SiteWrite {
    pub version: u64,
    pub site: SiteRecord,
    pub awaits_report: bool,
    /// The grant that this write issues.
    pub grant: Option<SignedGrant>,
}

/// I/O that the controller asks for. Each task must be followed by a call of the method that it
/// names.
#[derive(Debug, Clone)]
pub enum Task {
    /// Read the group's row. See [`GroupController::on_loaded`] and
    /// [`GroupController::finish_store_task`].
    Load,
    /// See [`GroupController::on_config_saved`] and [`GroupController::finish_store_task`].
    SaveConfig(ConfigWrite),
    /// See [`GroupController::on_site_saved`] and [`GroupController::finish_store_task`].
    SaveSite(SiteWrite),
    /// Read a config from an agent. See [`GroupController::finish_fetch`].
    Fetch {
        agent: AgentId,
        version: ConfigVersion,
    },
    /// Send a config to a member. See [`GroupController::finish_install`].
    Install {
        agent: AgentId,
        update: ConfigUpdate,
        is_catch_up: bool,
    },
    /// Make the [`GroupController::automatic_edit`]. See
    /// [`GroupController::finish_automatic_edit`].
    Edit,
    /// Find out which agents may replace the revoked members. See
    /// [`GroupController::finish_listing_replacements`].
    ListReplacements,
}

/// An edit that no user asked for.
#[derive(Debug, Clone)]
pub struct AutomaticEdit {
    /// The agent that has declared the resource, or `None` if the gateway assigns ports.
    pub declared_by: Option<AgentId>,
    pub settings: Vec<Setting>,
}

impl AutomaticEdit {
    /// Returns the author to record in the revision.
    pub fn author(&self) -> String {
        match self.declared_by {
            Some(agent) => format!("agent {agent}"),
            None => GATEWAY_AUTHOR.to_owned(),
        }
    }
}

/// Something that has happened, for the log, the metrics and the audit log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notice {
    /// The group had lost installed changes, and has this revision now.
    GroupRestored(Revision),
    EpochStarted(EpochGrant),
    /// The store had lost the voters of this epoch, and an agent supplied them.
    VotersRestored(u64),
}
