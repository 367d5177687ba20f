//! Decides what a setup file owns, and so what it may change and remove. Performs no I/O.
//!
//! A file owns what it declares. What it owns and no longer declares is removed, and everything
//! else is left alone. Customers and groups hold other people's objects, so a file owns only those
//! that it has created, and each of their settings has its own owner.

use std::collections::{BTreeMap, BTreeSet};

use warren_store::{OwnedKey, SetupOwner};

use crate::conflicts::Conflicts;

/// What the user who applies a document may take from other files.
#[derive(Clone, Copy)]
pub(crate) struct Authority {
    /// Whether the user has global scope.
    pub(crate) is_global: bool,
    /// Whether the user has asked to take objects over.
    pub(crate) take_over: bool,
}

pub(crate) struct Ownership<'a> {
    /// Without one, the document records nothing and removes nothing.
    owner: Option<&'a SetupOwner>,
    records: &'a BTreeMap<OwnedKey, SetupOwner>,
    authority: Authority,
    conflicts: &'a Conflicts,
    declared: BTreeSet<OwnedKey>,
}

impl<'a> Ownership<'a> {
    pub(crate) const fn new(
        owner: Option<&'a SetupOwner>,
        records: &'a BTreeMap<OwnedKey, SetupOwner>,
        authority: Authority,
        conflicts: &'a Conflicts,
    ) -> Self {
        Self {
            owner,
            records,
            authority,
            conflicts,
            declared: BTreeSet::new(),
        }
    }

    /// Whether the file owned `key` before this run.
    pub(crate) fn owns(&self, key: &OwnedKey) -> bool {
        self.owner.is_some() && self.records.get(key) == self.owner
    }

    /// Whether the file owns `key`, and the document has not declared it so far.
    pub(crate) fn has_left(&self, key: &OwnedKey) -> bool {
        self.owns(key) && !self.declared.contains(key)
    }

    /// Whether the file owns the object with this ID, or any part of it.
    pub(crate) fn owns_any_of(&self, id: impl ToString) -> bool {
        self.owners_of(id).any(|owner| Some(owner) == self.owner)
    }

    /// Whether another file owns any part of the object with this ID.
    pub(crate) fn is_shared(&self, id: impl ToString) -> bool {
        self.owners_of(id).any(|owner| Some(owner) != self.owner)
    }

    fn owners_of(&self, id: impl ToString) -> impl Iterator<Item = &SetupOwner> {
        let first = OwnedKey::object(id);
        let records = self.records.range(first.clone()..);
        records
            .take_while(move |(key, _)| key.object == first.object)
            .map(|(_, owner)| owner)
    }

    /// Whether `key` is removed if the document does not declare it.
    pub(crate) fn removes(&self, key: &OwnedKey, prune: bool) -> bool {
        self.owns(key) || (prune && !self.records.contains_key(key))
    }

    /// Makes the file the owner of `key`. Reports a conflict at `path` if it has another one.
    pub(crate) fn declare(&mut self, path: &str, key: OwnedKey) {
        if let Some(other) = self.records.get(&key)
            && !self.owns(&key)
            && !self.may_take_from(other)
        {
            let name = &other.name;
            let advice = if self.is_outranked_by(other) {
                "only a user with global scope can take it over".to_owned()
            } else {
                format!(
                    "if that is this setup, add `owner: {name}`; otherwise remove it there, or take it over"
                )
            };
            self.conflicts.report(
                path,
                format!("managed by the setup file `{name}`; {advice}"),
            );
        }

        self.declared.insert(key);
    }

    /// Declares a customer or group, which the file owns only if it has created it.
    pub(crate) fn declare_container(&mut self, key: OwnedKey, is_new: bool) {
        let other = self.records.get(&key);
        let is_taken =
            self.authority.take_over && other.is_some_and(|other| self.may_take_from(other));
        if is_new || is_taken || self.owns(&key) {
            self.declared.insert(key);
        }
    }

    /// Declares `key` only if the file owns it already.
    pub(crate) fn keep(&mut self, key: OwnedKey) {
        if self.owns(&key) {
            self.declared.insert(key);
        }
    }

    /// Returns the value that the setting `name` of `parent` is to have. `path` is the parent's.
    pub(crate) fn resolve<T: Clone + Default>(
        &mut self,
        path: &str,
        (parent, name): (&OwnedKey, &str),
        declared: Option<&T>,
        current: &T,
        prune: bool,
    ) -> T {
        let key = parent.setting(name);
        match declared {
            Some(value) => {
                self.declare(&format!("{path}.{name}"), key);
                value.clone()
            }
            None if self.removes(&key, prune) => T::default(),
            None => current.clone(),
        }
    }

    /// Returns the keys that the file gains in this run.
    pub(crate) fn gained(&self) -> Vec<OwnedKey> {
        if self.owner.is_none() {
            return Vec::new();
        }
        self.declared
            .iter()
            .filter(|key| !self.owns(key))
            .cloned()
            .collect()
    }

    /// Returns the keys that the file gives up in this run.
    pub(crate) fn lost(&self) -> Vec<OwnedKey> {
        let keys = self.records.keys();
        keys.filter(|key| self.has_left(key)).cloned().collect()
    }

    /// A customer's file always yields to the operator's. It could otherwise keep that file from
    /// changing anything of that customer.
    const fn may_take_from(&self, other: &SetupOwner) -> bool {
        match (self.authority.is_global, other.customer.is_none()) {
            (true, false) => true,
            (false, true) => false,
            _ => self.authority.take_over,
        }
    }

    const fn is_outranked_by(&self, other: &SetupOwner) -> bool {
        !self.authority.is_global && other.customer.is_none()
    }
}
