//! One entry of a signed config: a setting, and the record of its changes that a merge needs.

use std::{fmt, ops::Deref, str::FromStr};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::Setting;
use crate::group::state::Revision;

/// How many earlier changes an entry lists. Older ones are assumed to be known, which can hide a
/// conflict but never changes the result of a merge.
const MAX_REPLACED: usize = 8;

/// Orders the changes to an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Stamp {
    pub(super) at_ms: u64,
    /// The ID of the revision that made the change.
    pub(super) id: u64,
}

/// The fields of an [`Entry`].
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EntryFields {
    pub setting: Setting,
    /// The revision in which the entry last changed.
    pub revision: Revision,
    /// For a resource, the last revision that changed what agents do with its sessions.
    pub target_revision: Revision,
    /// For a resource, the last revision that changed who may connect.
    pub access_revision: Revision,
    pub(super) stamp: Stamp,
    /// The latest changes that this one replaced, newest first.
    replaced: Vec<Stamp>,
}

/// An immutable entry. Its text form is JSON.
pub struct Entry {
    fields: EntryFields,
    /// Kept as it was signed, because another version might serialize the fields differently.
    text: String,
    digest: [u8; 32],
    size_bytes: usize,
}

impl Entry {
    pub(super) fn new(
        setting: Setting,
        stamp: Stamp,
        revision: Revision,
        previous: Option<&Self>,
    ) -> Self {
        let mut fields = EntryFields {
            setting,
            revision,
            target_revision: revision,
            access_revision: revision,
            stamp,
            replaced: Vec::new(),
        };
        if let Some(previous) = previous {
            fields.record_replaced(previous);
            if let Some(((_, old), (_, new))) = previous
                .setting
                .as_resource()
                .zip(fields.setting.as_resource())
            {
                if new.has_same_target(old) {
                    fields.target_revision = previous.target_revision;
                }
                if new.has_same_access(old) {
                    fields.access_revision = previous.access_revision;
                }
            }
        }
        Self::encode(fields)
    }

    /// Returns this entry as the result of a merge at `revision`, in which it replaces `discarded`.
    pub(super) fn merged(&self, discarded: Option<&Self>, revision: Revision) -> Self {
        let mut fields = EntryFields {
            revision,
            target_revision: revision,
            access_revision: revision,
            ..self.fields.clone()
        };
        if let Some(discarded) = discarded {
            fields.record_replaced(discarded);
        }
        Self::encode(fields)
    }

    /// Returns whether this entry is the change with `stamp`, or was made with knowledge of it.
    pub(super) fn knows(&self, stamp: Stamp) -> bool {
        let oldest_listed = self.replaced.get(MAX_REPLACED - 1);
        stamp == self.stamp
            || self.replaced.contains(&stamp)
            || oldest_listed.is_some_and(|oldest| stamp < *oldest)
    }

    /// Returns whether this entry is `old`, or a later one that knows all of its changes.
    pub(super) fn supersedes(&self, old: &Self) -> bool {
        self == old
            || self.revision > old.revision
                && self.knows(old.stamp)
                && old.replaced.iter().all(|stamp| self.knows(*stamp))
    }

    pub(super) const fn digest(&self) -> &[u8; 32] {
        &self.digest
    }

    /// The size of the text as an element of a JSON array, in bytes.
    pub(super) const fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    fn encode(fields: EntryFields) -> Self {
        // Serialization fails only for map keys that are not strings.
        let text = serde_json::to_string(&fields).unwrap_or_default();
        Self::from_parts(fields, text)
    }

    fn from_parts(fields: EntryFields, text: String) -> Self {
        let escapes = text.matches(['"', '\\']).count();
        Self {
            fields,
            digest: Sha256::digest(&text).into(),
            size_bytes: text.len() + escapes + 3,
            text,
        }
    }
}

impl EntryFields {
    fn record_replaced(&mut self, old: &Self) {
        self.replaced.extend(
            old.replaced
                .iter()
                .chain([&old.stamp])
                .filter(|stamp| **stamp != self.stamp),
        );
        self.replaced.sort_unstable_by(|one, other| other.cmp(one));
        self.replaced.dedup();
        self.replaced.truncate(MAX_REPLACED);
    }
}

impl Deref for Entry {
    type Target = EntryFields;

    fn deref(&self) -> &EntryFields {
        &self.fields
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        self.digest == other.digest
    }
}

impl Eq for Entry {}

impl fmt::Debug for EntryFields {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at revision {}", self.setting.key(), self.revision)
    }
}

impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.fields.fmt(f)
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl FromStr for Entry {
    type Err = serde_json::Error;

    fn from_str(text: &str) -> Result<Self, serde_json::Error> {
        Ok(Self::from_parts(
            serde_json::from_str(text)?,
            text.to_owned(),
        ))
    }
}

crate::text_value!(Entry);
