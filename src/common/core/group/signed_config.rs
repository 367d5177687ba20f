//! A group's config as gateways sign it, and as the store and every agent keep it.
//!
//! The config is a set of [entries](Entry). A gateway signs a [head](ConfigHead), which has the
//! revision and a digest of all entries. Any one holder can therefore supply the config without
//! being trusted, and an [update](ConfigUpdate) needs only the entries that the receiver lacks.
//!
//! Every holder follows one rule: it replaces its config only with one that
//! [includes](SignedConfig::includes) it. If neither of two configs includes the other, a gateway
//! [merges](SignedConfig::merge) them.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use sha2::{Digest, Sha256};
use thiserror::Error;

use crate::{
    config::{GroupConfig, GroupDocument, ListenAddress, Resource, ResourceType},
    group::{
        signed::{Signed, SigningKey, Statement},
        state::Revision,
    },
    id::{AgentId, GroupId, Name},
};

mod entry;
mod horizon;
mod setting;
#[doc(hidden)]
pub mod testing;
#[cfg(test)]
mod tests;

use entry::Stamp;
pub use entry::{Entry, EntryFields};
use horizon::Horizon;
pub use setting::{MemberSettings, ResourceSetting, Setting, SettingKey, StoredSecret};

/// Maximum size of a config in a message, in bytes.
pub const MAX_CONFIG_BYTES: usize = 12 << 20;
/// Maximum number of secrets in a group.
pub const MAX_SECRETS: usize = 200;
/// How many earlier revisions a head lists.
const MAX_ANCESTORS: usize = 32;
/// How many conflicts a head lists.
const MAX_CONFLICTS: usize = 16;
const MAX_AUTHOR_BYTES: usize = 256;

/// Identifies one config. The default is the empty config.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ConfigVersion {
    pub revision: Revision,
    /// Random, because a store that was restored from a backup uses revision numbers again.
    pub id: u64,
}

/// The signed part of a config.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigHead {
    pub group: GroupId,
    pub version: ConfigVersion,
    pub author: String,
    /// In Unix milliseconds, by the gateway's clock.
    pub at_ms: u64,
    /// The latest merge, if there has been one.
    pub merge: Option<MergeRecord>,
    /// The IDs of the latest earlier revisions, newest first. The list ends at a merge.
    ancestors: Vec<u64>,
    #[serde(default, skip_serializing_if = "Horizon::is_unset")]
    horizon: Horizon,
    /// SHA-256 of the entries' digests, in hexadecimal.
    digest: String,
}

/// What a config remembers about its latest merge.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MergeRecord {
    pub revision: Revision,
    pub at_ms: u64,
    /// Some of the entries that both sides had changed, and that have not been edited since.
    pub conflicts: Vec<SettingKey>,
}

/// A group's resources, listen addresses, sealed secrets and agent settings, at one revision.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SignedConfig {
    /// `None` for the empty config, revision 0.
    head: Option<Signed<ConfigHead>>,
    entries: BTreeMap<SettingKey, Arc<Entry>>,
}

/// A head, with the entries that changed since some earlier revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConfigUpdate {
    pub head: Signed<ConfigHead>,
    pub entries: Vec<Arc<Entry>>,
}

/// An update does not lead to a config that includes the present one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("the update is incomplete, or lacks changes that the present config has")]
pub struct UpdateMismatch;

/// The inputs from which a gateway makes a new revision.
#[derive(Clone, Copy)]
pub struct RevisionInput<'a> {
    pub group: GroupId,
    pub author: &'a str,
    /// The gateway's time, in Unix milliseconds.
    pub now_ms: u64,
    /// A fresh random number.
    pub id: u64,
    /// Whether the changes lose every conflict. That suits what an agent declares, which must not
    /// replace what an operator has set.
    pub is_low_priority: bool,
    pub key: &'a dyn SigningKey,
}

/// An entry that both sides of a merge had changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conflict {
    pub kept: Setting,
    pub discarded: Setting,
}

impl SignedConfig {
    pub const fn head(&self) -> Option<&Signed<ConfigHead>> {
        self.head.as_ref()
    }

    pub fn version(&self) -> ConfigVersion {
        self.head
            .as_ref()
            .map(|head| head.version)
            .unwrap_or_default()
    }

    pub fn revision(&self) -> Revision {
        self.version().revision
    }

    /// Returns the latest merge, if there has been one.
    pub fn last_merge(&self) -> Option<&MergeRecord> {
        self.head.as_ref()?.merge.as_ref()
    }

    /// Returns the latest revision of any pruned tombstone, or 0.
    pub fn pruned_revision(&self) -> Revision {
        self.horizon().revision
    }

    /// Returns all entries, including those of recently deleted resources and secrets.
    pub fn entries(&self) -> impl Iterator<Item = &Arc<Entry>> {
        self.entries.values()
    }

    pub fn entry(&self, key: &SettingKey) -> Option<&Arc<Entry>> {
        self.entries.get(key)
    }

    /// Returns the value of `key`, which is the unset one if there is no entry.
    pub fn setting(&self, key: &SettingKey) -> Setting {
        self.entries
            .get(key)
            .map_or_else(|| key.unset(), |entry| entry.setting.clone())
    }

    pub fn resources(&self) -> impl Iterator<Item = (&Name, &ResourceSetting)> {
        self.entries()
            .filter_map(|entry| entry.setting.as_resource())
    }

    pub fn resource(&self, name: &Name) -> Option<&ResourceSetting> {
        Some(
            self.entries
                .get(&SettingKey::Resource(name.clone()))?
                .setting
                .as_resource()?
                .1,
        )
    }

    pub fn resource_type(&self, name: &Name) -> Option<ResourceType> {
        self.resource(name)
            .map(|known| known.resource.resource_type())
    }

    /// Returns the address for new settings of a resource that name none. A change of type keeps
    /// only the host.
    pub fn kept_address(&self, name: &Name, resource: &Resource) -> ListenAddress {
        let Some(known) = self.resource(name) else {
            return ListenAddress::default();
        };
        let is_same_type = known.resource.resource_type() == resource.resource_type();
        if is_same_type {
            known.listen
        } else {
            ListenAddress {
                port: 0,
                ..known.listen
            }
        }
    }

    pub fn secrets(&self) -> impl Iterator<Item = (&Name, &Arc<StoredSecret>)> {
        self.entries().filter_map(|entry| match &entry.setting {
            Setting::Secret(name, Some(secret)) => Some((name, secret)),
            _ => None,
        })
    }

    pub fn member_settings(&self, agent: AgentId) -> MemberSettings {
        match self.setting(&SettingKey::Agent(agent)) {
            Setting::Agent(_, settings) => settings,
            _ => MemberSettings::default(),
        }
    }

    /// Returns the destinations and the bandwidth limit, without any resources.
    pub fn group_settings(&self) -> GroupConfig {
        let mut document = GroupDocument::default();
        self.setting(&SettingKey::Destinations)
            .apply_to(&mut document);
        self.setting(&SettingKey::Bandwidth).apply_to(&mut document);
        document.config
    }

    /// Returns the part of the config that operators edit as a document.
    pub fn to_document(&self) -> GroupDocument {
        let mut document = GroupDocument::default();
        self.entries()
            .for_each(|entry| entry.setting.apply_to(&mut document));
        document
    }

    /// Returns an upper bound on the size of the entries in a message, in bytes.
    pub fn size_bytes(&self) -> usize {
        self.entries().map(|entry| entry.size_bytes()).sum()
    }

    /// Returns the entries that differ from those of `older`.
    pub fn changes_from<'a>(&'a self, older: &'a Self) -> impl Iterator<Item = &'a Arc<Entry>> {
        self.entries
            .iter()
            .filter(|(key, entry)| older.entry(key) != Some(entry))
            .map(|(_, entry)| entry)
    }

    /// Returns the entries of `older` that this config has deleted, and whose tombstones it has
    /// pruned.
    pub fn pruned_from<'a>(&'a self, older: &'a Self) -> impl Iterator<Item = &'a Arc<Entry>> {
        let has_pruned = !self.horizon().is_unset();
        let candidates = older.entries.iter().take_while(move |_| has_pruned);
        candidates
            .filter(|(key, _)| self.entry(key).is_none())
            .map(|(_, entry)| entry)
    }

    /// Returns the new values of the settings that have changed since `older`.
    pub fn changed_settings<'a>(&'a self, older: &'a Self) -> impl Iterator<Item = Setting> {
        let deleted = self.pruned_from(older).filter_map(|entry| {
            Some(entry.setting.key().unset()).filter(|unset| *unset != entry.setting)
        });
        self.changes_from(older)
            .map(|entry| entry.setting.clone())
            .chain(deleted)
    }

    /// Describes how this config differs from `older`, one line for each old and new value.
    pub fn diff_from(&self, older: &Self) -> Vec<String> {
        self.changed_settings(older)
            .flat_map(|new| older.setting(&new.key()).diff(&new))
            .collect()
    }

    /// Returns the resources that a merge with `other` would delete, or give another port or access
    /// rule.
    pub fn access_outdated_by<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a Name> {
        self.entries.iter().filter_map(|(key, ours)| {
            let (name, known) = ours.setting.as_resource()?;
            let is_outdated = other
                .entry(key)
                .map_or(other.horizon().covers(ours), |theirs| {
                    theirs.stamp > ours.stamp
                        && theirs
                            .setting
                            .as_resource()
                            .is_none_or(|(_, new)| !new.has_same_access(known))
                });
            is_outdated.then_some(name)
        })
    }

    /// Returns whether the head alone shows that this config includes `version`. If it does not,
    /// only [`Self::includes`] can tell.
    pub fn follows(&self, version: ConfigVersion) -> bool {
        version == ConfigVersion::default()
            || self.head.as_ref().is_some_and(|head| head.follows(version))
    }

    /// Returns whether this config is `other`, or a later one that was made with knowledge of all
    /// its changes.
    pub fn includes(&self, other: &Self) -> bool {
        let horizon = self.horizon();
        let is_superseded = |(key, old): (&SettingKey, &Arc<Entry>)| match self.entries.get(key) {
            // A name may have been used again after its deletion was forgotten.
            Some(new) => new.supersedes(old) || horizon.covers(old) && new.stamp > old.stamp,
            None => horizon.covers(old),
        };
        self.follows(other.version())
            || self.revision() > other.revision()
                && horizon.join(other.horizon()) == horizon
                && other.entries.iter().all(is_superseded)
    }

    /// Returns the update for a holder of an included config at `revision`, or `None` for the empty
    /// config.
    pub fn update_since(&self, revision: Revision) -> Option<ConfigUpdate> {
        let revision = if revision < self.pruned_revision() {
            0
        } else {
            revision
        };
        let entries = self
            .entries()
            .filter(|entry| entry.revision > revision)
            .cloned()
            .collect();
        Some(ConfigUpdate {
            head: self.head.clone()?,
            entries,
        })
    }

    /// Returns the config that `update` leads to. The caller verifies the signature.
    ///
    /// # Errors
    ///
    /// Fails if the result is not the config that was signed, or does not include this one.
    pub fn with_update(&self, update: &ConfigUpdate) -> Result<Self, UpdateMismatch> {
        let apply = |mut entries: BTreeMap<_, _>| {
            entries.extend(
                update
                    .entries
                    .iter()
                    .map(|entry| (entry.setting.key(), entry.clone())),
            );
            update.head.horizon.prune(&mut entries);
            (digest(&entries) == update.head.digest).then_some(entries)
        };
        // This config may have entries whose deletion is forgotten. Only an update with all entries
        // replaces those.
        let entries = apply(self.entries.clone())
            .or_else(|| apply(BTreeMap::new()))
            .ok_or(UpdateMismatch)?;
        let updated = Self {
            head: Some(update.head.clone()),
            entries,
        };
        if updated.includes(self) {
            Ok(updated)
        } else {
            Err(UpdateMismatch)
        }
    }

    /// Returns the next revision, or `None` if `settings` change nothing. Setting an entry that is
    /// in conflict counts as a change, because it resolves the conflict.
    pub fn edit(&self, settings: Vec<Setting>, input: RevisionInput<'_>) -> Option<Self> {
        let revision = self.revision() + 1;
        // A hybrid logical clock (Kulkarni et al., 2014): stamps increase even if the gateways'
        // clocks disagree.
        let latest_ms = self
            .entries()
            .map(|entry| entry.stamp.at_ms)
            .max()
            .unwrap_or(0);
        let mut merge = self.last_merge().cloned();
        let mut entries = self.entries.clone();
        for setting in settings {
            let key = setting.key();
            if let Some(merge) = &mut merge {
                merge.conflicts.retain(|conflict| *conflict != key);
            }
            if setting == self.setting(&key) {
                continue;
            }
            let previous = self.entries.get(&key).map(Arc::as_ref);
            let at_ms = match input.is_low_priority {
                true => previous.map_or(self.horizon().at_ms, |previous| previous.stamp.at_ms) + 1,
                false => input.now_ms.max(latest_ms + 1),
            };
            let entry = Entry::new(
                setting,
                Stamp {
                    at_ms,
                    id: input.id,
                },
                revision,
                previous,
            );
            entries.insert(key, Arc::new(entry));
        }
        if entries == self.entries && merge.as_ref() == self.last_merge() {
            return None;
        }
        let earlier = self
            .head
            .iter()
            .flat_map(|head| [&head.version.id].into_iter().chain(&head.ancestors));
        let ancestors = earlier.copied().take(MAX_ANCESTORS).collect();
        Some(Self::sign(
            entries,
            revision,
            ancestors,
            merge,
            self.horizon(),
            input,
        ))
    }

    /// Returns a config that includes both, at a revision above both. Each entry comes from the
    /// side that changed it last. Deletions count as changes.
    pub fn merge(&self, other: &Self, input: RevisionInput<'_>) -> (Self, Vec<Conflict>) {
        let revision = self.revision().max(other.revision()) + 1;
        let horizon = self.horizon().join(other.horizon());
        let mut entries = BTreeMap::new();
        let mut conflicts = Vec::new();
        for (key, entry) in self.entries.iter().chain(&other.entries) {
            if entries.contains_key(key) {
                continue;
            }
            let merged = match (self.entry(key), other.entry(key)) {
                (Some(ours), Some(theirs)) if ours == theirs => entry.clone(),
                (Some(ours), Some(theirs)) => {
                    let (kept, discarded) = if ours.stamp > theirs.stamp {
                        (ours, theirs)
                    } else {
                        (theirs, ours)
                    };
                    let is_known = kept.knows(discarded.stamp) || horizon.covers(discarded);
                    if !is_known && kept.setting != discarded.setting {
                        conflicts.push(Conflict {
                            kept: kept.setting.clone(),
                            discarded: discarded.setting.clone(),
                        });
                    }
                    Arc::new(kept.merged(Some(discarded), revision))
                }
                (Some(_), None) if other.horizon().covers(entry) => continue,
                (None, Some(_)) if self.horizon().covers(entry) => continue,
                _ => Arc::new(entry.merged(None, revision)),
            };
            entries.insert(key.clone(), merged);
        }
        let unresolved = self
            .last_merge()
            .into_iter()
            .flat_map(|merge| merge.conflicts.clone());
        let mut keys: Vec<_> = conflicts
            .iter()
            .map(|conflict| conflict.kept.key())
            .collect();
        keys.extend(
            unresolved.filter(|key| conflicts.iter().all(|conflict| conflict.kept.key() != *key)),
        );
        keys.truncate(MAX_CONFLICTS);
        let merge = MergeRecord {
            revision,
            at_ms: input.now_ms,
            conflicts: keys,
        };
        (
            Self::sign(entries, revision, Vec::new(), Some(merge), horizon, input),
            conflicts,
        )
    }

    fn horizon(&self) -> Horizon {
        self.head
            .as_ref()
            .map(|head| head.horizon)
            .unwrap_or_default()
    }

    fn sign(
        mut entries: BTreeMap<SettingKey, Arc<Entry>>,
        revision: Revision,
        ancestors: Vec<u64>,
        merge: Option<MergeRecord>,
        horizon: Horizon,
        input: RevisionInput<'_>,
    ) -> Self {
        let horizon = horizon.advanced_for(&entries);
        horizon.prune(&mut entries);
        let head = ConfigHead {
            group: input.group,
            version: ConfigVersion {
                revision,
                id: input.id,
            },
            author: input.author[..input.author.floor_char_boundary(MAX_AUTHOR_BYTES)].to_owned(),
            at_ms: input.now_ms,
            merge,
            ancestors,
            horizon,
            digest: digest(&entries),
        };
        Self {
            head: Some(Signed::new(head, input.key)),
            entries,
        }
    }
}

impl ConfigHead {
    fn follows(&self, version: ConfigVersion) -> bool {
        match self.version.revision.checked_sub(version.revision) {
            None => false,
            Some(0) => self.version.id == version.id,
            Some(age) => usize::try_from(age - 1)
                .is_ok_and(|index| self.ancestors.get(index) == Some(&version.id)),
        }
    }
}

fn digest(entries: &BTreeMap<SettingKey, Arc<Entry>>) -> String {
    let mut hasher = Sha256::new();
    entries
        .values()
        .for_each(|entry| hasher.update(entry.digest()));
    hex::encode(hasher.finalize())
}

impl Statement for ConfigHead {
    const PURPOSE: &'static str = "config";

    fn group(&self) -> GroupId {
        self.group
    }
}

impl std::fmt::Debug for RevisionInput<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RevisionInput")
            .field("author", &self.author)
            .finish_non_exhaustive()
    }
}

impl Serialize for SignedConfig {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.update_since(0).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for SignedConfig {
    /// Checks the entries against the digest in the head, but not the signature.
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match Option::<ConfigUpdate>::deserialize(deserializer)? {
            Some(update) => Self::default()
                .with_update(&update)
                .map_err(de::Error::custom),
            None => Ok(Self::default()),
        }
    }
}
