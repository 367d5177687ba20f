//! Delta encoding of the config in snapshots, which keeps the reports of large groups small.
//!
//! An agent sends its full config once, and then only changes. A delta refers to the previous snapshot of the
//! same RPC, never to one from another agent.

use std::{collections::BTreeMap, sync::Arc};

use prost::Message;
use warren_core::{config::MAX_RESOURCES, id::Name};

use super::{
    ConvertError, Snapshot, SnapshotResource,
    group_view_snapshot::{MAX_DOCUMENT_LEN, decode_with_config, truncate_message},
    read_resource,
};
use crate::v1;

/// Maximum encoded size of all resources in a config, however many deltas it arrived in.
const MAX_RESOURCES_BYTES: usize = 16 << 20;

/// Encodes an agent's config as deltas against what it has already sent to the gateway in the same RPC.
#[derive(Debug, Default)]
pub struct ConfigDeltaEncoder {
    resources: BTreeMap<String, v1::Resource>,
    document: String,
}

/// Reconstructs a config on the gateway from the deltas that an agent sends in one RPC.
#[derive(Debug, Default)]
pub struct ConfigDeltaDecoder {
    pub(super) resources: Arc<BTreeMap<Name, Arc<SnapshotResource>>>,
    pub(super) document: Arc<String>,
    /// The encoded length of each resource, in bytes.
    encoded_lengths: BTreeMap<Name, usize>,
}

impl ConfigDeltaEncoder {
    /// Reduces a full `snapshot` to a delta. The result must be sent, because the next delta builds on it.
    pub fn encode_delta(&mut self, mut snapshot: v1::GroupSnapshot) -> v1::GroupSnapshot {
        let mut previous = std::mem::take(&mut self.resources);
        for resource in std::mem::take(&mut snapshot.resources) {
            if previous.remove(&resource.name).as_ref() != Some(&resource) {
                snapshot.resources.push(resource.clone());
            }
            self.resources.insert(resource.name.clone(), resource);
        }
        let (old, new) = (&self.document, &snapshot.document);
        let start = common_prefix_len(old.chars(), new.chars());
        let end = common_prefix_len(old[start..].chars().rev(), new[start..].chars().rev());
        let between = new[start..new.len() - end].to_owned();
        self.document = std::mem::replace(&mut snapshot.document, between);
        let removed = previous.into_keys().collect();
        snapshot.delta = Some(v1::Delta { removed, prefix_length: start as u64, suffix_length: end as u64 });
        snapshot
    }
}

impl ConfigDeltaDecoder {
    /// Applies and decodes the next snapshot of the RPC.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot is invalid or exceeds a limit. The RPC must then be closed.
    pub fn decode(&mut self, snapshot: &v1::GroupSnapshot) -> Result<Snapshot, ConvertError> {
        self.apply_delta(snapshot)?;
        decode_with_config(snapshot, self)
    }

    /// Applies a snapshot's config changes without decoding its other fields. Use this to skip a snapshot
    /// when a newer one is already queued.
    ///
    /// # Errors
    ///
    /// Fails if the delta is invalid or the config exceeds a limit. The RPC must then be closed.
    pub fn apply_delta(&mut self, snapshot: &v1::GroupSnapshot) -> Result<(), ConvertError> {
        let empty = v1::Delta::default();
        let delta = snapshot.delta.as_ref().unwrap_or_else(|| {
            *self = Self::default();
            &empty
        });
        check_resource_count(snapshot.resources.len().max(delta.removed.len()))?;
        for name in &delta.removed {
            let name = name.parse()?;
            self.encoded_lengths.remove(&name);
            Arc::make_mut(&mut self.resources).remove(&name);
        }
        for resource in &snapshot.resources {
            let mut decoded =
                SnapshotResource { resource: read_resource(resource)?, revision: resource.revision };
            truncate_message(&mut decoded.resource.description);
            let name: Name = resource.name.parse()?;
            self.encoded_lengths.insert(name.clone(), resource.encoded_len());
            Arc::make_mut(&mut self.resources).insert(name, Arc::new(decoded));
        }
        check_resource_count(self.resources.len())?;
        if self.encoded_lengths.values().sum::<usize>() > MAX_RESOURCES_BYTES {
            return Err(ConvertError::TooLong { what: "the resource list", max: MAX_RESOURCES_BYTES });
        }

        let (start, end) =
            unchanged_prefix_and_suffix(&self.document, delta).ok_or(ConvertError::InvalidDelta)?;
        if start.len() + snapshot.document.len() + end.len() > MAX_DOCUMENT_LEN {
            return Err(ConvertError::TooLong { what: "the config", max: MAX_DOCUMENT_LEN });
        }
        if !snapshot.document.is_empty() || start.len() + end.len() < self.document.len() {
            self.document = Arc::new([start, &snapshot.document, end].concat());
        }
        Ok(())
    }

    /// The total size of the document and all resources, in bytes.
    pub fn size_bytes(&self) -> usize {
        self.document.len() + self.encoded_lengths.values().sum::<usize>()
    }
}

/// Returns the length in bytes of the common prefix of two character sequences.
fn common_prefix_len(one: impl Iterator<Item = char>, other: impl Iterator<Item = char>) -> usize {
    one.zip(other).take_while(|(one, other)| one == other).map(|(same, _)| same.len_utf8()).sum()
}

/// Returns the prefix and suffix of `document` that a delta keeps, or `None` if they overlap or split a
/// character.
fn unchanged_prefix_and_suffix<'a>(document: &'a str, delta: &v1::Delta) -> Option<(&'a str, &'a str)> {
    let (start, rest) = document.split_at_checked(delta.prefix_length.try_into().ok()?)?;
    Some((start, rest.get(rest.len().checked_sub(delta.suffix_length.try_into().ok()?)?..)?))
}

const fn check_resource_count(found: usize) -> Result<(), ConvertError> {
    match found > MAX_RESOURCES {
        true => Err(ConvertError::TooMany { what: "resources", found, max: MAX_RESOURCES }),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests;
