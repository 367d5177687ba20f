//! Looks up the metadata of resources, most of which have none.

use std::collections::BTreeMap;

use warren_core::{
    id::{GroupId, Name},
    metadata::Metadata,
};

/// The metadata of the resources of some groups.
#[derive(Debug, Default)]
pub struct ResourceMetadata {
    by_group: BTreeMap<GroupId, BTreeMap<Name, Metadata>>,
    empty: Metadata,
}

impl ResourceMetadata {
    pub fn new(by_group: BTreeMap<GroupId, BTreeMap<Name, Metadata>>) -> Self {
        Self {
            by_group,
            empty: Metadata::default(),
        }
    }

    pub fn get(&self, group: GroupId, resource: &Name) -> &Metadata {
        self.by_group
            .get(&group)
            .and_then(|all| all.get(resource))
            .unwrap_or(&self.empty)
    }
}
