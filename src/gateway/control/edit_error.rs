//! Why a config change was refused, or could not be confirmed.

use thiserror::Error;
use warren_core::{
    config::{MAX_RESOURCES, feature_level::FeatureLevel},
    group::{
        signed_config::{MAX_CONFIG_BYTES, MAX_SECRETS, SettingKey},
        state::Revision,
    },
};

/// Why an edit failed. Only [`Self::Unconfirmed`] has changed anything.
#[derive(Debug, Clone, PartialEq, Eq, Error, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum EditError {
    #[error("no agents in the group are connected to this gateway or to a reachable peer gateway")]
    #[strum(serialize = "no_agent_available")]
    NoAgent,
    #[error(
        "no quorum: {reachable} of {voters} voters are reachable and config changes need {}; sessions are not \
         affected; {}",
        voters / 2 + 1,
        if *voters == 2 { "a group of two recovers by itself within 20 seconds of losing an agent" }
        else { "start the missing agents, or recover the group if they are gone for good" }
    )]
    NoQuorum { voters: usize, reachable: usize },
    #[error("the group currently has no leader; try again shortly")]
    NoLeader,
    #[error(
        "the store lacks config changes that the group has; the gateway restores them, so try again shortly"
    )]
    #[strum(serialize = "config_rolled_back")]
    Restoring,
    #[error(
        "the store was restored, and the group's agents may have a newer config; wait for them to reconnect, or \
         ask a global admin to accept the restore"
    )]
    #[strum(serialize = "store_restored")]
    AwaitingReport,
    #[error("{0} is in conflict after a restore; save it directly with the value that you want")]
    #[strum(serialize = "config_conflict")]
    InConflict(SettingKey),
    #[error("the group's config keeps changing; try again")]
    #[strum(serialize = "busy")]
    Contended,
    #[error(
        "this change requires feature level {needs}, but the group is at level {level}; upgrade all of its agents \
         and revoke any that are no longer in use"
    )]
    #[strum(serialize = "feature_level_too_low")]
    Level {
        needs: FeatureLevel,
        level: FeatureLevel,
    },
    #[error("a group can have at most {MAX_RESOURCES} resources")]
    TooManyResources,
    #[error("a group can have at most {MAX_SECRETS} secrets")]
    TooManySecrets,
    #[error("a group's config, with its secrets, can take at most {} MiB", MAX_CONFIG_BYTES >> 20)]
    #[strum(serialize = "config_too_large")]
    TooLarge,
    #[error(
        "the change was committed as revision {revision} and may still be applied, but it is not confirmed: {cause}"
    )]
    Unconfirmed { revision: Revision, cause: String },
}

impl EditError {
    /// Returns a stable code for API clients.
    pub fn reason(&self) -> &'static str {
        self.into()
    }
}
