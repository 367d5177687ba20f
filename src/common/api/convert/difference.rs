//! A member reports its config once, and then only what changes. So a report of a large group costs the gateway little.
//!
//! A difference refers to the report before it in the same call, and never to what another agent has said.

use std::{collections::BTreeMap, sync::Arc};

use prost::Message;
use warren_core::{config::RESOURCES_MAX, id::Name};

use super::{
    ConvertError, Snapshot, SnapshotResource, read_resource,
    snapshot::{DOCUMENT_MAX, cut, read_rest},
};
use crate::v1;

/// All resources together, as encoded. Differences must not add up to more than one message can hold.
const RESOURCES_BYTES_MAX: usize = 16 << 20;

/// The config that a member has sent in one call so far.
#[derive(Debug, Default)]
pub struct SentConfig {
    resources: BTreeMap<String, v1::Resource>,
    document: String,
}

/// The config that a gateway has received in one call so far.
#[derive(Debug, Default)]
pub struct ReportedConfig {
    pub(super) resources: Arc<BTreeMap<Name, Arc<SnapshotResource>>>,
    pub(super) document: Arc<String>,
    /// The length of each resource as it was encoded, bytes.
    lengths: BTreeMap<Name, usize>,
}

impl SentConfig {
    /// Removes from a whole `snapshot` what the gateway has already. The result must be sent.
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
    /// Reads the call's next snapshot. Bounds and errors are those of [`super::read_snapshot`]. After an error the call must end.
    pub fn read(&mut self, snapshot: &v1::GroupSnapshot) -> Result<Snapshot, ConvertError> {
        self.follow(snapshot)?;
        read_rest(snapshot, self)
    }

    /// Like [`Self::read`], for a snapshot that a newer one has replaced already.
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

    /// The length of the document and all resources, bytes.
    pub fn bytes(&self) -> usize {
        self.document.len() + self.lengths.values().sum::<usize>()
    }
}

/// Bytes that two texts have in common, from where they are read.
fn common(one: impl Iterator<Item = char>, other: impl Iterator<Item = char>) -> usize {
    one.zip(other).take_while(|(one, other)| one == other).map(|(same, _)| same.len_utf8()).sum()
}

/// The start and the end of `document` that stay. `None` if they overlap, or cut a character.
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
