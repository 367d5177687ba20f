//! One entry of a signed config: a setting, and the revisions that changed it.

use std::{fmt, ops::Deref, str::FromStr};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::{ConfigVersion, Setting};
use crate::group::state::Revision;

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
    /// An operator has yet to choose the value. Until then, a resource admits no caller.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_in_conflict: bool,
    /// The config that set this value.
    pub(super) origin: ConfigVersion,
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
        origin: ConfigVersion,
        is_in_conflict: bool,
        previous: Option<&Self>,
    ) -> Self {
        let mut fields = EntryFields {
            setting,
            revision: origin.revision,
            target_revision: origin.revision,
            access_revision: origin.revision,
            is_in_conflict,
            origin,
        };

        if let Some(previous) = previous
            && let Some((_, old)) = previous.setting.as_resource()
            && let Some((_, new)) = fields.setting.as_resource()
        {
            if new.has_same_target(old) {
                fields.target_revision = previous.target_revision;
            }
            if new.has_same_access(old) && !previous.is_in_conflict {
                fields.access_revision = previous.access_revision;
            }
        }

        Self::encode(fields)
    }

    /// Returns this entry as the result of a merge at `revision`.
    pub(super) fn merged_at(&self, revision: Revision) -> Self {
        Self::encode(EntryFields {
            revision,
            target_revision: revision,
            access_revision: revision,
            ..self.fields.clone()
        })
    }

    pub(super) const fn digest(&self) -> &[u8; 32] {
        &self.digest
    }

    /// The size of the text as an element of a JSON array, in bytes.
    pub(super) const fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    fn encode(fields: EntryFields) -> Self {
        let text = serde_json::to_string(&fields)
            .expect("settings have no map keys that JSON cannot represent");
        Self::from_parts(fields, text)
    }

    fn from_parts(fields: EntryFields, text: String) -> Self {
        // In a message, the text is a JSON string in a list, with two quotes and a comma.
        const FRAMING_BYTES: usize = 3;

        let escapes = text.matches(['"', '\\']).count();
        Self {
            fields,
            digest: Sha256::digest(&text).into(),
            size_bytes: text.len() + escapes + FRAMING_BYTES,
            text,
        }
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
