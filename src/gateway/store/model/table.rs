//! The tables whose changes gateways follow, and sets of their rows.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use strum::{EnumString, IntoStaticStr};

/// A table whose changes are in the feed. Unless noted, its key is the ID of the row.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    EnumString,
    IntoStaticStr,
    strum::VariantArray,
)]
#[strum(serialize_all = "snake_case")]
pub enum Table {
    /// By the key of the setting.
    Settings,
    Customers,
    Groups,
    /// By group.
    Agents,
    /// By group. Its config entries change only together with it.
    GroupStates,
    /// By group.
    ResourceMetadata,
    /// By group.
    ResourceHistory,
    Locks,
    Callers,
    /// By port number.
    Ports,
    /// By row number.
    RevokedCredentials,
    /// Heartbeats are not changes.
    Gateways,
    Users,
    /// By user.
    ConsoleSessions,
}

/// The rows of one table that must be read again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Keys<K: Ord> {
    All,
    Only(BTreeSet<K>),
}

impl<K: Ord + Clone> Keys<K> {
    pub fn contains(&self, key: &K) -> bool {
        match self {
            Self::All => true,
            Self::Only(keys) => keys.contains(key),
        }
    }

    /// Returns those of these keys that `map` has.
    pub fn among<V>(&self, map: &BTreeMap<K, V>) -> Vec<K> {
        match self {
            Self::All => map.keys().cloned().collect(),
            Self::Only(keys) => keys
                .iter()
                .filter(|key| map.contains_key(key))
                .cloned()
                .collect(),
        }
    }

    /// Returns the entries of `map` that have these keys.
    pub fn select<'a, V>(
        &self,
        map: &'a BTreeMap<K, V>,
    ) -> impl Iterator<Item = (&'a K, &'a V)> + use<'a, K, V> {
        let keys = self.among(map).into_iter();
        keys.filter_map(|key| map.get_key_value(&key))
    }

    /// Removes the entries that have these keys, and returns their values.
    pub fn remove_from<V>(&self, map: &mut BTreeMap<K, V>) -> Vec<V> {
        let keys = self.among(map);
        keys.iter().filter_map(|key| map.remove(key)).collect()
    }

    /// Adds keys to read.
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        match (self, other) {
            (Self::Only(mut keys), Self::Only(other)) => {
                keys.extend(other);
                Self::Only(keys)
            }
            _ => Self::All,
        }
    }
}
