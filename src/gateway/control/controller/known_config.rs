//! The latest config that a gateway has seen, in the store or at any agent.

use std::sync::Arc;

use warren_core::group::signed_config::{ConfigVersion, SettingKey, SignedConfig};

use super::GroupKey;
use crate::report::AgentReport;

/// Never goes back in time.
#[derive(Debug, Default)]
pub(crate) struct KnownConfig {
    latest: Arc<SignedConfig>,
    /// Whether a retired key has signed `latest`.
    is_retired: bool,
    /// The entries of `latest` that are in conflict.
    conflicts: Vec<SettingKey>,
    /// An agent's config that has to be merged with `latest`.
    diverged: Option<Arc<SignedConfig>>,
}

impl KnownConfig {
    pub(super) const fn latest(&self) -> &Arc<SignedConfig> {
        &self.latest
    }

    pub(super) fn version(&self) -> ConfigVersion {
        self.latest.version()
    }

    /// Returns whether `version` is in the history of the latest config.
    pub(super) fn follows(&self, version: ConfigVersion) -> bool {
        self.latest.follows(version)
    }

    pub(super) const fn is_retired(&self) -> bool {
        self.is_retired
    }

    pub(super) fn conflicts(&self) -> &[SettingKey] {
        &self.conflicts
    }

    pub(super) const fn diverged(&self) -> Option<&Arc<SignedConfig>> {
        self.diverged.as_ref()
    }

    /// Returns a version in `report` that the latest config is not known to include.
    pub(super) fn unknown_version(&self, report: &AgentReport) -> Option<ConfigVersion> {
        [report.config, report.replicated_config]
            .into_iter()
            .find(|version| !self.follows(*version))
    }

    pub(super) fn adopt_if_later(&mut self, config: &Arc<SignedConfig>, key: &GroupKey) {
        // A higher revision is not enough. A restored store uses revision numbers again, and
        // adopting such a config would drop changes.
        if config.version() == self.version() || !config.includes(&self.latest) {
            return;
        }

        self.latest = config.clone();
        self.is_retired = key.is_retired(config);
        self.diverged.take_if(|diverged| config.includes(diverged));
        self.conflicts = config
            .entries()
            .filter(|entry| entry.is_in_conflict)
            .map(|entry| entry.setting.key())
            .collect();
    }

    /// Returns whether a config from an agent was signed by a gateway, and has something new.
    pub(super) fn can_learn_from(&self, config: &SignedConfig, key: &GroupKey) -> bool {
        let is_recognized =
            key.has_signed(config) || key.is_retired(config) && config.is_plausible();
        is_recognized && !self.follows(config.version())
    }

    /// Takes in a config that has passed [`Self::can_learn_from`].
    pub(super) fn learn_from(&mut self, config: Arc<SignedConfig>, key: &GroupKey) {
        // A config with a retired key's signature may be forged. It is never adopted as it is, only
        // merged as untrusted.
        if !key.is_retired(&config) {
            self.adopt_if_later(&config, key);
        }

        if !self.latest.includes(&config) {
            self.diverged = Some(config);
        }
    }
}
