//! Exports what operators have set in a group, and restores it into a group that has lost some of it.
//!
//! A restore is a merge, because both copies may have changes that the other lacks. Each entry carries the
//! version that last wrote it. An entry that one copy lacks was deleted there if that copy's lineage includes
//! the entry's version, and is new otherwise. This is the observed-remove rule of Bieniusa et al., "An
//! optimized conflict-free replicated set" (2012), which needs no tombstones and no clocks.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{
    ConfigLineage, ConfigVersion, GroupState, MAX_SECRETS, MemberAdminState, Proposal, RequestId, Revision,
    StoredSecret,
};
use crate::{
    bandwidth::BandwidthLimit,
    config::{GroupConfig, MAX_RESOURCES, Resource},
    destination::EgressRules,
    id::{AgentId, Name},
};

#[cfg(test)]
mod tests;

/// Maximum size of an encoded [`PortableConfig`], in bytes.
pub const MAX_PORTABLE_CONFIG_BYTES: usize = 15 << 20;

/// A group's config, sealed secrets and member settings, independent of any Raft log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PortableConfig {
    pub revision: Revision,
    pub lineage: ConfigLineage,
    pub resources: BTreeMap<Name, Versioned<Resource>>,
    pub destinations: Versioned<EgressRules>,
    pub bandwidth: Versioned<BandwidthLimit>,
    pub secrets: BTreeMap<Name, Versioned<Arc<StoredSecret>>>,
    pub members: BTreeMap<AgentId, Versioned<MemberSettings>>,
}

/// A value, and the change that last wrote it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Versioned<T> {
    pub version: ConfigVersion,
    pub value: T,
}

/// The part of a [`MemberRecord`](super::MemberRecord) that operators set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberSettings {
    pub admin_state: MemberAdminState,
    pub weight: u16,
    pub tier: u8,
}

/// The change that last wrote each entry of a group's state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct EntryVersions {
    resources: BTreeMap<Name, ConfigVersion>,
    destinations: ConfigVersion,
    bandwidth: ConfigVersion,
    secrets: BTreeMap<Name, ConfigVersion>,
    /// Includes the settings, because a restore may bring those of an agent that has yet to join again.
    members: BTreeMap<AgentId, Versioned<MemberSettings>>,
}

/// Bytes are not an encoded [`PortableConfig`].
#[derive(Debug, Error)]
#[error("invalid config in checkpoint")]
pub struct PortableConfigError(#[from] serde_json::Error);

impl PortableConfig {
    /// Encodes the config. Equal configs give equal bytes.
    pub fn to_bytes(&self) -> Vec<u8> {
        // Serialization fails only for map keys that are not strings.
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Decodes the result of [`Self::to_bytes`].
    ///
    /// # Errors
    ///
    /// Fails if the bytes are malformed or come from a newer version with unknown fields.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, PortableConfigError> {
        Ok(serde_json::from_slice(bytes)?)
    }

    /// Returns a config with the changes of both copies. If both changed the same entry, `self` wins. If
    /// neither includes the other, the result is a new version, identified by `request`.
    #[must_use]
    pub fn merge(&self, other: &Self, request: RequestId) -> Self {
        if self.lineage.includes(other.lineage.latest()) {
            return self.clone();
        }
        if other.lineage.includes(self.lineage.latest()) {
            return other.clone();
        }
        let mut merged = self.merge_entries(other);
        merged.lineage.record(request, merged.revision);
        merged
    }

    fn merge_entries(&self, other: &Self) -> Self {
        let lineages = Lineages { ours: &self.lineage, theirs: &other.lineage };
        Self {
            revision: self.revision.max(other.revision),
            lineage: self.lineage.union(&other.lineage),
            resources: lineages.merge_maps(&self.resources, &other.resources, MAX_RESOURCES),
            destinations: lineages.newer(&self.destinations, &other.destinations).clone(),
            bandwidth: lineages.newer(&self.bandwidth, &other.bandwidth).clone(),
            secrets: lineages.merge_maps(&self.secrets, &other.secrets, MAX_SECRETS),
            members: lineages.merge_maps(&self.members, &other.members, usize::MAX),
        }
    }
}

/// The lineages of two copies that are being merged.
struct Lineages<'a> {
    ours: &'a ConfigLineage,
    theirs: &'a ConfigLineage,
}

impl Lineages<'_> {
    fn newer<'v, T>(&self, ours: &'v Versioned<T>, theirs: &'v Versioned<T>) -> &'v Versioned<T> {
        let is_replaced = self.theirs.includes(ours.version)
            && (!self.ours.includes(theirs.version) || theirs.version > ours.version);
        if is_replaced { theirs } else { ours }
    }

    /// Merges two maps. Beyond `limit` entries, those that only `ours` has are dropped.
    fn merge_maps<K: Ord + Clone, T: Clone>(
        &self,
        ours: &BTreeMap<K, Versioned<T>>,
        theirs: &BTreeMap<K, Versioned<T>>,
        limit: usize,
    ) -> BTreeMap<K, Versioned<T>> {
        let in_theirs = theirs.iter().filter_map(|(key, entry)| match ours.get(key) {
            Some(own) => Some((key, self.newer(own, entry))),
            None => (!self.ours.includes(entry.version)).then_some((key, entry)),
        });
        let only_ours = ours
            .iter()
            .filter(|(key, entry)| !theirs.contains_key(*key) && !self.theirs.includes(entry.version));
        in_theirs.chain(only_ours).take(limit).map(|(key, entry)| (key.clone(), entry.clone())).collect()
    }
}

impl GroupState {
    /// Returns everything that operators have set. The result changes only when the lineage does.
    pub fn export_config(&self) -> PortableConfig {
        let versions = &self.entry_versions;
        PortableConfig {
            revision: self.revision,
            lineage: self.lineage.clone(),
            resources: with_versions(&self.config.resources, &versions.resources),
            destinations: Versioned {
                version: versions.destinations,
                value: self.config.destinations.clone(),
            },
            bandwidth: Versioned { version: versions.bandwidth, value: self.config.bandwidth },
            secrets: with_versions(&self.secrets, &versions.secrets),
            members: versions.members.clone(),
        }
    }

    /// Returns a state without members or history whose [`Self::export_config`] is `saved`.
    pub fn from_portable_config(saved: PortableConfig) -> Self {
        let mut state = Self::default();
        state.config = state.import_all_but_config(saved);
        state.resource_revisions =
            state.config.resources.keys().map(|name| (name.clone(), state.revision)).collect();
        state
    }

    /// Merges `saved` into the state, as a revision above those of both. Does nothing if the state already
    /// includes it.
    pub(super) fn restore(&mut self, saved: &PortableConfig, proposal: &Proposal) {
        if self.lineage.includes(saved.lineage.latest()) {
            return;
        }
        let mut merged = self.export_config().merge_entries(saved);
        // An agent that finds its quick-start resource missing declares it with default settings. That must
        // not replace what an operator has set, such as the allowed callers.
        let declared_by_agent = |name: &Name| {
            let revision = self.resource_revisions.get(name);
            self.history
                .iter()
                .any(|entry| Some(&entry.revision) == revision && entry.author.starts_with("agent "))
        };
        for (name, entry) in &saved.resources {
            if !self.lineage.includes(entry.version) && declared_by_agent(name) {
                merged.resources.insert(name.clone(), entry.clone());
            }
        }
        merged.members.retain(|id, _| !self.departed.contains(id));
        let config = self.import_all_but_config(merged);
        self.lineage.record(proposal.request, self.revision + 1);
        for id in self.members.keys().copied().collect::<BTreeSet<_>>() {
            self.apply_saved_settings(id);
        }
        self.append_revision(config, proposal);
    }

    /// Takes over the secrets, the revision and all versions from `saved`, and returns its config.
    fn import_all_but_config(&mut self, saved: PortableConfig) -> GroupConfig {
        let (resources, resource_versions) = split_versions(saved.resources);
        let (secrets, secret_versions) = split_versions(saved.secrets);
        self.entry_versions = EntryVersions {
            resources: resource_versions,
            destinations: saved.destinations.version,
            bandwidth: saved.bandwidth.version,
            secrets: secret_versions,
            members: saved.members,
        };
        (self.secrets, self.revision, self.lineage) = (secrets, saved.revision, saved.lineage);
        GroupConfig { resources, destinations: saved.destinations.value, bandwidth: saved.bandwidth.value }
    }

    /// Records the version of a change from the current config to `config`.
    pub(super) fn record_config_version(&mut self, config: &GroupConfig, request: RequestId) {
        let revision = self.revision + Revision::from(*config != self.config);
        let (version, versions) = (self.lineage.record(request, revision), &mut self.entry_versions);
        versions.resources.retain(|name, _| config.resources.contains_key(name));
        for (name, resource) in &config.resources {
            if self.config.resources.get(name) != Some(resource) {
                versions.resources.insert(name.clone(), version);
            }
        }
        if self.config.destinations != config.destinations {
            versions.destinations = version;
        }
        if self.config.bandwidth != config.bandwidth {
            versions.bandwidth = version;
        }
    }

    /// Records the version of a change that has stored or deleted a secret.
    pub(super) fn record_secret_version(&mut self, name: &Name, request: RequestId) {
        self.entry_versions.secrets.insert(name.clone(), self.lineage.record(request, self.revision));
        self.entry_versions.secrets.retain(|name, _| self.secrets.contains_key(name));
    }

    /// Records the version of a change that has set a member's settings or removed the member.
    pub(super) fn record_member_version(&mut self, id: AgentId, request: RequestId) {
        if let Some(member) = self.members.get(&id) {
            let value =
                MemberSettings { admin_state: member.admin_state, weight: member.weight, tier: member.tier };
            self.entry_versions
                .members
                .insert(id, Versioned { version: self.lineage.record(request, self.revision), value });
        } else if self.entry_versions.members.remove(&id).is_some() {
            self.lineage.record(request, self.revision);
        }
    }

    /// Gives a member the settings that operators last chose for it, if any.
    pub(super) fn apply_saved_settings(&mut self, id: AgentId) {
        if let (Some(member), Some(saved)) = (self.members.get_mut(&id), self.entry_versions.members.get(&id))
        {
            let MemberSettings { admin_state, weight, tier } = saved.value;
            (member.admin_state, member.weight, member.tier) = (admin_state, weight, tier);
        }
    }
}

fn with_versions<T: Clone>(
    values: &BTreeMap<Name, T>,
    versions: &BTreeMap<Name, ConfigVersion>,
) -> BTreeMap<Name, Versioned<T>> {
    let entries = values.iter().map(|(name, value)| {
        let version = versions.get(name).copied().unwrap_or_default();
        (name.clone(), Versioned { version, value: value.clone() })
    });
    entries.collect()
}

fn split_versions<T>(
    entries: BTreeMap<Name, Versioned<T>>,
) -> (BTreeMap<Name, T>, BTreeMap<Name, ConfigVersion>) {
    entries.into_iter().map(|(name, entry)| ((name.clone(), entry.value), (name, entry.version))).unzip()
}
