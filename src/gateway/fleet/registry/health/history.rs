//! The history of a group's resources: what the store has, and what this gateway has yet to save.

use std::collections::BTreeMap;

use warren_core::{id::Name, status::ResourceHistory};

#[derive(Debug, Clone, Default)]
pub struct GroupHistory {
    stored: BTreeMap<Name, ResourceHistory>,
    /// Each counts from the start, and stays until it has been read back from the store.
    unsaved: BTreeMap<Name, ResourceHistory>,
}

impl GroupHistory {
    pub fn get(&self, resource: &Name) -> Option<&ResourceHistory> {
        let unsaved = self.unsaved.get(resource);
        unsaved.or_else(|| self.stored.get(resource))
    }

    pub fn is_empty(&self) -> bool {
        self.stored.is_empty() && self.unsaved.is_empty()
    }

    pub fn set(&mut self, resource: Name, history: ResourceHistory) {
        self.unsaved.insert(resource, history);
    }

    pub const fn unsaved(&self) -> &BTreeMap<Name, ResourceHistory> {
        &self.unsaved
    }

    /// Returns whether the records have changed.
    pub fn replace_stored(&mut self, stored: BTreeMap<Name, ResourceHistory>) -> bool {
        self.unsaved.retain(|name, own| {
            let saved = stored.get(name);
            saved.is_none_or(|saved| saved.changed_s < own.changed_s)
        });
        // An empty map would keep its allocation, in every idle group.
        if self.unsaved.is_empty() {
            self.unsaved = BTreeMap::new();
        }

        let has_changed = self.stored != stored;
        self.stored = stored;
        has_changed
    }

    /// Drops the unsaved records of deleted resources.
    pub fn retain_resources(&mut self, exists: impl Fn(&Name) -> bool) {
        self.unsaved.retain(|name, _| exists(name));
    }
}
