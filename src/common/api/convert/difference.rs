//! Delta encoding of the config in snapshots, which keeps the reports of large groups small.
//!
//! An agent sends its full config once, and then only changes. A delta refers to the previous snapshot of the
//! same RPC, never to one from another agent.

use std::{collections::BTreeMap, sync::Arc};

use prost::Message;
use warren_core::{config::RESOURCES_MAX, id::Name};

use super::{
    ConvertError, Snapshot, SnapshotResource, read_resource,
    snapshot::{DOCUMENT_MAX, cut, read_rest},
};
use crate::v1;

/// Maximum encoded size of all resources. Deltas must not accumulate more than one message could hold.
const RESOURCES_BYTES_MAX: usize = 16 << 20;

/// The agent's side: remembers the config sent so far in one RPC.
#[derive(Debug, Default)]
pub struct SentConfig {
    resources: BTreeMap<String, v1::Resource>,
    document: String,
}

/// The gateway's side: reconstructs the config from the deltas received in one RPC.
#[derive(Debug, Default)]
pub struct ReportedConfig {
    pub(super) resources: Arc<BTreeMap<Name, Arc<SnapshotResource>>>,
    pub(super) document: Arc<String>,
    /// The encoded length of each resource, in bytes.
    lengths: BTreeMap<Name, usize>,
}

impl SentConfig {
    /// Reduces a full `snapshot` to a delta. The result must be sent, because the next delta builds on it.
    pub fn shorten(&mut self, mut snapshot: v1::GroupSnapshot) -> v1::GroupSnapshot {
        let mut before = std::mem::take(&mut self.resources);
        for resource in std::mem::take(&mut snapshot.resources) {
            if before.remove(&resource.name).as_ref() != Some(&resource) {
                snapshot.resources.push(resource.clone());
            }
            self.resources.insert(resource.name.clone(), resource);
        }
        let (old, new) = (&self.document, &snapshot.document);
        let start = common(old.chars(), new.chars());
        let end = common(old[start..].chars().rev(), new[start..].chars().rev());
        let between = new[start..new.len() - end].to_owned();
        self.document = std::mem::replace(&mut snapshot.document, between);
        let removed = before.into_keys().collect();
        snapshot.delta = Some(v1::Delta { removed, prefix_length: start as u64, suffix_length: end as u64 });
        snapshot
    }
}

impl ReportedConfig {
    /// Applies and decodes the next snapshot of the RPC.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot is invalid or exceeds a limit. The RPC must then be closed.
    pub fn read(&mut self, snapshot: &v1::GroupSnapshot) -> Result<Snapshot, ConvertError> {
        self.follow(snapshot)?;
        read_rest(snapshot, self)
    }

    /// Applies the config changes of a snapshot without decoding the rest, for when a newer one is already
    /// queued.
    ///
    /// # Errors
    ///
    /// Fails if the delta is invalid or the config exceeds a limit. The RPC must then be closed.
    pub fn follow(&mut self, snapshot: &v1::GroupSnapshot) -> Result<(), ConvertError> {
        let whole = v1::Delta::default();
        let difference = snapshot.delta.as_ref().unwrap_or_else(|| {
            *self = Self::default();
            &whole
        });
        within_bound(snapshot.resources.len().max(difference.removed.len()))?;
        for name in &difference.removed {
            let name = name.parse()?;
            self.lengths.remove(&name);
            Arc::make_mut(&mut self.resources).remove(&name);
        }
        for resource in &snapshot.resources {
            let mut read =
                SnapshotResource { resource: read_resource(resource)?, revision: resource.revision };
            cut(&mut read.resource.description);
            let name: Name = resource.name.parse()?;
            self.lengths.insert(name.clone(), resource.encoded_len());
            Arc::make_mut(&mut self.resources).insert(name, Arc::new(read));
        }
        within_bound(self.resources.len())?;
        if self.lengths.values().sum::<usize>() > RESOURCES_BYTES_MAX {
            return Err(ConvertError::TooLong { what: "the resource list", max: RESOURCES_BYTES_MAX });
        }

        let (start, end) = kept(&self.document, difference).ok_or(ConvertError::Difference)?;
        if start.len() + snapshot.document.len() + end.len() > DOCUMENT_MAX {
            return Err(ConvertError::TooLong { what: "the config", max: DOCUMENT_MAX });
        }
        if !snapshot.document.is_empty() || start.len() + end.len() < self.document.len() {
            self.document = Arc::new([start, &snapshot.document, end].concat());
        }
        Ok(())
    }

    /// The total size of the document and all resources, in bytes.
    pub fn bytes(&self) -> usize {
        self.document.len() + self.lengths.values().sum::<usize>()
    }
}

/// Returns the length in bytes of the common prefix of two character sequences.
fn common(one: impl Iterator<Item = char>, other: impl Iterator<Item = char>) -> usize {
    one.zip(other).take_while(|(one, other)| one == other).map(|(same, _)| same.len_utf8()).sum()
}

/// Returns the prefix and suffix of `document` that a delta keeps, or `None` if they overlap or split a
/// character.
fn kept<'a>(document: &'a str, difference: &v1::Delta) -> Option<(&'a str, &'a str)> {
    let (start, rest) = document.split_at_checked(difference.prefix_length.try_into().ok()?)?;
    Some((start, rest.get(rest.len().checked_sub(difference.suffix_length.try_into().ok()?)?..)?))
}

const fn within_bound(found: usize) -> Result<(), ConvertError> {
    match found > RESOURCES_MAX {
        true => Err(ConvertError::TooMany { what: "resources", found, max: RESOURCES_MAX }),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests;
