//! The name of a resource across all groups.

use std::ops::RangeInclusive;

use warren_core::id::{GroupId, Name};

/// Identifies a resource by its group and name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ResourceKey {
    pub group: GroupId,
    pub resource: Name,
}

impl ResourceKey {
    /// Returns the range of all of a group's keys.
    pub fn range_of_group(group: GroupId) -> RangeInclusive<Self> {
        let [first, last] = ["0", &"z".repeat(Name::MAX_LEN)].map(|name| Self {
            group,
            resource: name.parse().expect("the name is valid"),
        });
        first..=last
    }
}
