//! A group's config as gateways sign it, and as the store and every agent keep it.
//!
//! The config is a set of [entries](Entry). A gateway signs a [head](ConfigHead), which has the
//! revision and a digest of all entries. Any one holder can therefore supply the config without
//! being trusted, and an [update](ConfigUpdate) needs only the entries that the receiver lacks.
//!
//! Every holder follows one rule: it replaces its config only with one that
//! [includes](SignedConfig::includes) it. If neither of two configs includes the other, a gateway
//! [merges](SignedConfig::merge) them.
//!
//! Changes are ordered by a version vector (Parker et al., 1983), never by a clock. Each revision is
//! on a *branch*, on which every revision includes the earlier ones. A head has the latest revision
//! that it includes of each branch, and an entry has the version that made it.
//!
//! Every member verifies the signature, so a malicious leader can withhold a change but not forge
//! one.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map},
    sync::Arc,
};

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

pub use entry::{Entry, EntryFields};
pub use setting::{MemberSettings, ResourceSetting, Setting, SettingKey, StoredSecret};

/// Maximum size of a config in a message, in bytes.
pub const MAX_CONFIG_BYTES: usize = 12 << 20;
/// Maximum number of secrets in a group.
pub const MAX_SECRETS: usize = 200;
/// How many branches a head lists. The changes of a forgotten one can no longer be ordered, so a
/// merge takes them for conflicts.
pub const MAX_BRANCHES: usize = 1_000;
const MAX_AUTHOR_BYTES: usize = 256;

/// Identifies one config. The default is the empty config.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ConfigVersion {
    pub revision: Revision,
    /// The branch. Random, because a store that was restored from a backup uses revision numbers
    /// again.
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
    lineage: Lineage,
    /// SHA-256 of the entries' digests, in hexadecimal.
    digest: String,
}

/// What a config remembers about those that it includes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Lineage {
    /// The latest revision of each branch.
    branches: BTreeMap<u64, Revision>,
    last_merge: Option<Revision>,
    /// The latest revision of any pruned tombstone, or 0.
    horizon: Revision,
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
    /// The branch: a fresh random number, or one whose every revision the new one includes.
    pub id: u64,
    pub key: &'a dyn SigningKey,
}

/// A value that could not be kept, because it cannot be ordered against another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conflict {
    pub kept: Setting,
    pub discarded: Setting,
}

/// Whether the other config in a merge is known to be genuine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Trust {
    Trusted,
    MayBeForged,
}

/// Whether new entries are decided, or wait for an operator's choice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Resolution {
    Decided,
    InConflict,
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

    /// Returns the revision of the latest merge, if there has been one.
    pub fn last_merge(&self) -> Option<Revision> {
        self.head.as_ref()?.lineage.last_merge
    }

    /// Returns the latest revision of any pruned tombstone, or 0.
    pub fn pruned_revision(&self) -> Revision {
        self.head.as_ref().map_or(0, |head| head.lineage.horizon)
    }

    fn has_pruned(&self) -> bool {
        self.pruned_revision() > 0
    }

    /// Returns whether an operator has yet to choose the value of `key`.
    pub fn is_in_conflict(&self, key: &SettingKey) -> bool {
        self.entry(key).is_some_and(|entry| entry.is_in_conflict)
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
        let entry = self.entry(&SettingKey::Resource(name.clone()))?;
        let (_, resource) = entry.setting.as_resource()?;
        Some(resource)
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
        for entry in self.entries() {
            entry.setting.apply_to(&mut document);
        }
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
        let candidates = if self.has_pruned() {
            older.entries.iter()
        } else {
            btree_map::Iter::default()
        };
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

    /// Returns the resources that a merge with `other` may change, delete or close.
    pub fn outdated_by<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a Name> {
        self.entries.iter().filter_map(|(key, ours)| {
            let (name, _) = ours.setting.as_resource()?;
            (!self.knows_entry_of(other, key)).then_some(name)
        })
    }

    /// Returns whether this config is `version`, or was made with knowledge of all its changes.
    pub fn follows(&self, version: ConfigVersion) -> bool {
        let head = self.head.as_ref();
        let latest = head.and_then(|head| head.lineage.branches.get(&version.id));
        version == ConfigVersion::default() || latest >= Some(&version.revision)
    }

    /// Returns whether this config [follows](Self::follows) the version of `other`.
    pub fn includes(&self, other: &Self) -> bool {
        self.follows(other.version())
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
        // This config may have entries whose deletion is forgotten. Only an update with all entries
        // replaces those.
        let entries = Self::apply_update(self.entries.clone(), update)
            .or_else(|| Self::apply_update(BTreeMap::new(), update))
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

    /// Applies `update` to `entries`. Returns `None` if the result is not what was signed.
    fn apply_update(
        mut entries: BTreeMap<SettingKey, Arc<Entry>>,
        update: &ConfigUpdate,
    ) -> Option<BTreeMap<SettingKey, Arc<Entry>>> {
        for entry in &update.entries {
            entries.insert(entry.setting.key(), entry.clone());
        }
        horizon::prune(&mut entries, update.head.lineage.horizon);

        (digest(&entries) == update.head.digest).then_some(entries)
    }

    /// Returns the next revision, or `None` if `settings` change nothing.
    ///
    /// Changing an entry resolves its conflict, and so does saving it by itself. A document that
    /// merely repeats it is no choice, except for the bandwidth limit, which only documents set.
    pub fn edit(&self, mut settings: Vec<Setting>, input: RevisionInput<'_>) -> Option<Self> {
        let is_alone = settings.len() == 1;
        settings.retain(|setting| {
            let key = setting.key();
            let is_chosen = is_alone || key == SettingKey::Bandwidth;
            *setting != self.setting(&key) || (is_chosen && self.is_in_conflict(&key))
        });
        self.revise(settings, Resolution::Decided, input)
    }

    /// Returns the next revision, in which the kept values are in conflict, or `None` if there are
    /// none.
    pub fn with_conflicts(&self, conflicts: &[Conflict], input: RevisionInput<'_>) -> Option<Self> {
        let kept = conflicts.iter().map(|conflict| conflict.kept.clone());
        self.revise(kept.collect(), Resolution::InConflict, input)
    }

    /// Returns a config that includes both, at a revision above both. Each entry comes from the
    /// side that knew the other's. If neither did and the values differ, the entry is in conflict.
    pub fn merge(&self, other: &Self, input: RevisionInput<'_>) -> (Self, Vec<Conflict>) {
        self.merge_with(other, input, Trust::Trusted)
    }

    /// Like [`Self::merge`], with a config that may be forged. Each of its changes is a conflict,
    /// and none of its resources is kept, because agents check even a closed one.
    pub fn merge_untrusted(&self, other: &Self, input: RevisionInput<'_>) -> (Self, Vec<Conflict>) {
        self.merge_with(other, input, Trust::MayBeForged)
    }

    /// Returns whether the head is within the bounds that leave room for a merge. A forged one
    /// could otherwise make the result impossible to store, or prune every later tombstone.
    pub fn is_plausible(&self) -> bool {
        let Lineage {
            branches, horizon, ..
        } = self.lineage();
        let latest = branches.values().copied().fold(horizon, u64::max);
        self.revision() <= u64::from(u32::MAX)
            && latest <= self.revision()
            && self.follows(self.version())
            && branches.len() <= MAX_BRANCHES
    }

    /// Returns the next revision with the same entries, signed with the key in `input`.
    pub fn sign_again(&self, input: RevisionInput<'_>) -> Self {
        let version = input.version_after(self.revision());
        Self::sign(self.entries.clone(), version, self.lineage(), input)
    }

    fn merge_with(
        &self,
        other: &Self,
        input: RevisionInput<'_>,
        trust: Trust,
    ) -> (Self, Vec<Conflict>) {
        let version = input.version_after(self.revision().max(other.revision()));
        let keys: BTreeSet<_> = self.entries.keys().chain(other.entries.keys()).collect();

        let mut entries = BTreeMap::new();
        let mut conflicts = Vec::new();
        for key in keys {
            let merged = if self.entry(key) == other.entry(key) {
                self.entry(key).cloned()
            } else if self.knows_entry_of(other, key) {
                self.entry(key)
                    .map(|entry| Arc::new(entry.merged_at(version.revision)))
            } else if trust == Trust::Trusted && other.knows_entry_of(self, key) {
                other
                    .entry(key)
                    .map(|entry| Arc::new(entry.merged_at(version.revision)))
            } else {
                let entry = self.merge_concurrent(other, key, trust, version, &mut conflicts);
                Some(Arc::new(entry))
            };
            entries.extend(merged.map(|entry| (key.clone(), entry)));
        }

        let mut lineage = self.lineage();
        for (branch, revision) in other.lineage().branches {
            let latest = lineage.branches.entry(branch).or_default();
            *latest = revision.max(*latest);
        }
        lineage.last_merge = Some(version.revision);
        lineage.horizon = lineage.horizon.max(other.pruned_revision());

        (Self::sign(entries, version, lineage, input), conflicts)
    }

    /// Returns the entry for `key` where neither side's change takes precedence, and adds each value
    /// that it discards to `conflicts`.
    fn merge_concurrent(
        &self,
        other: &Self,
        key: &SettingKey,
        trust: Trust,
        version: ConfigVersion,
        conflicts: &mut Vec<Conflict>,
    ) -> Entry {
        let ours = self.setting(key);
        let theirs = other.setting(key);
        let is_disputed = ours != theirs || self.is_in_conflict(key) || other.is_in_conflict(key);

        let (kept, is_in_conflict) = match &ours {
            Setting::Resource(_, own) if trust == Trust::MayBeForged => {
                (ours.clone(), is_disputed && own.is_some())
            }
            _ => (ours.safest_with(&theirs), is_disputed),
        };

        for discarded in [ours, theirs] {
            if discarded != kept {
                conflicts.push(Conflict {
                    kept: kept.clone(),
                    discarded,
                });
            }
        }

        Entry::new(kept, version, is_in_conflict, None)
    }

    /// Returns whether this config was made with knowledge of the last change to `key` in `other`.
    fn knows_entry_of(&self, other: &Self, key: &SettingKey) -> bool {
        let can_be_deleted = matches!(key, SettingKey::Resource(_) | SettingKey::Secret(_));
        match other.entry(key) {
            Some(entry) => self.follows(entry.origin) || self.entry(key) == Some(entry),
            // Its tombstone may have been pruned.
            None if can_be_deleted && other.has_pruned() => self.includes(other),
            None => true,
        }
    }

    fn revise(
        &self,
        settings: Vec<Setting>,
        resolution: Resolution,
        input: RevisionInput<'_>,
    ) -> Option<Self> {
        if settings.is_empty() {
            return None;
        }

        let version = input.version_after(self.revision());
        let is_in_conflict = resolution == Resolution::InConflict;
        let mut entries = self.entries.clone();
        for setting in settings {
            let key = setting.key();
            let previous = self.entry(&key).map(Arc::as_ref);
            let entry = Entry::new(setting, version, is_in_conflict, previous);
            entries.insert(key, Arc::new(entry));
        }

        let mut lineage = self.lineage();
        while lineage.branches.len() >= MAX_BRANCHES {
            let oldest = lineage.branches.values().copied().min();
            lineage.branches.retain(|_, latest| Some(*latest) > oldest);
        }

        Some(Self::sign(entries, version, lineage, input))
    }

    fn lineage(&self) -> Lineage {
        let lineage = self.head.as_ref().map(|head| head.lineage.clone());
        lineage.unwrap_or_default()
    }

    fn sign(
        mut entries: BTreeMap<SettingKey, Arc<Entry>>,
        version: ConfigVersion,
        mut lineage: Lineage,
        input: RevisionInput<'_>,
    ) -> Self {
        lineage.branches.insert(version.id, version.revision);
        lineage.horizon = lineage.horizon.max(horizon::required_for(&entries));
        horizon::prune(&mut entries, lineage.horizon);
        let head = ConfigHead {
            group: input.group,
            version,
            author: input.author[..input.author.floor_char_boundary(MAX_AUTHOR_BYTES)].to_owned(),
            at_ms: input.now_ms,
            lineage,
            digest: digest(&entries),
        };
        Self {
            head: Some(Signed::new(head, input.key)),
            entries,
        }
    }
}

impl RevisionInput<'_> {
    const fn version_after(&self, revision: Revision) -> ConfigVersion {
        ConfigVersion {
            revision: revision + 1,
            id: self.id,
        }
    }
}

fn digest(entries: &BTreeMap<SettingKey, Arc<Entry>>) -> String {
    let mut hasher = Sha256::new();
    for entry in entries.values() {
        hasher.update(entry.digest());
    }
    hex::encode(hasher.finalize())
}

impl Statement for ConfigHead {
    const PURPOSE: &'static str = "config";
    // A branch takes up to 44 bytes, and a merge lists the branches of both sides.
    const MAX_BYTES: usize = 256 * MAX_BRANCHES;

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
