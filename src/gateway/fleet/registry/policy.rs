//! What access decisions need to know about a group.

use std::{collections::BTreeMap, sync::Arc};

use warren_core::id::{CustomerId, Name};

use super::{GroupLocks, RoutedResource};

/// Everything about a group that the decision depends on.
#[derive(Debug, Clone, Default)]
pub struct GroupPolicy {
    pub resources: Arc<BTreeMap<Name, Arc<RoutedResource>>>,
    pub customer: Option<CustomerId>,
    pub locks: GroupLocks,
}
