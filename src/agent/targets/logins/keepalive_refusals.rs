//! Remembers the servers that refuse a request for keepalives, so that each session needs only one
//! connection to them.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use warren_core::net::destination::Target;

/// A server is asked again after this long, because its configuration may have changed.
const LIFETIME: Duration = Duration::from_secs(3_600);

/// When each server last refused. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct KeepaliveRefusals(Arc<Mutex<BTreeMap<String, Instant>>>);

impl KeepaliveRefusals {
    pub(super) fn insert(&self, target: &Target) {
        let mut refusals = self.0.lock();
        refusals.retain(|_, refused_at| refused_at.elapsed() < LIFETIME);
        refusals.insert(target.to_string(), Instant::now());
    }

    pub(super) fn contains(&self, target: &Target) -> bool {
        let refused_at = self.0.lock().get(&target.to_string()).copied();
        refused_at.is_some_and(|refused_at| refused_at.elapsed() < LIFETIME)
    }
}
