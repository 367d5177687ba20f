//! Remembers which of a resource's targets have failed recently, so that sessions try the others first.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use warren_core::{config::Resource, destination::Target, id::Name};

/// How long after a failure one session tries the target again. Health checks normally do so earlier.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// How long a failure is remembered without being confirmed. This drops the entries of deleted resources.
const RETENTION: Duration = Duration::from_secs(3_600);

/// When each failing target was last tried. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct FailedTargets(Arc<Mutex<HashMap<(Name, Target), Instant>>>);

impl FailedTargets {
    /// Returns the targets in the order in which a session should try them: by preference, with failing ones
    /// last. Once per [`RETRY_INTERVAL`], a failing target keeps its place.
    pub(crate) fn session_order<'a>(
        &self,
        name: &Name,
        resource: &'a Resource,
        now: Instant,
    ) -> Vec<&'a Target> {
        let mut failed = self.0.lock();
        let (mut working, failing): (Vec<_>, Vec<_>) = resource.targets().partition(|target| {
            let Some(tried) = failed.get_mut(&(name.clone(), (*target).clone())) else { return true };
            let is_due = now.saturating_duration_since(*tried) >= RETRY_INTERVAL;
            if is_due {
                *tried = now;
            }
            is_due
        });
        working.extend(failing);
        working
    }

    /// Returns the most preferred target that is not failing, or the first one if all are.
    pub(crate) fn current<'a>(&self, name: &Name, resource: &'a Resource) -> Option<&'a Target> {
        if resource.fallback_targets.is_empty() {
            return resource.target();
        }
        let failed = self.0.lock();
        let mut targets = resource.targets();
        targets.find(|target| !failed.contains_key(&(name.clone(), (*target).clone()))).or(resource.target())
    }

    /// Records a failure. Returns whether the target was working before.
    pub(crate) fn record_failure(&self, name: &Name, target: &Target, now: Instant) -> bool {
        let mut failed = self.0.lock();
        let is_new = failed.insert((name.clone(), target.clone()), now).is_none();
        if is_new {
            failed.retain(|_, tried| now.saturating_duration_since(*tried) < RETENTION);
        }
        is_new
    }

    /// Records a success. Returns whether the target was failing before.
    pub(crate) fn record_success(&self, name: &Name, target: &Target) -> bool {
        self.0.lock().remove(&(name.clone(), target.clone())).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failing_target_is_tried_last_except_by_one_session_per_interval() {
        let [a, b] = ["a:1", "b:1"].map(|text| text.parse::<Target>().unwrap());
        let resource = Resource { fallback_targets: vec![b.clone()], ..Resource::new(a.clone()) };
        let (failed, name, start) = (FailedTargets::default(), "db".parse::<Name>().unwrap(), Instant::now());
        let order = |after| failed.session_order(&name, &resource, start + after);
        assert_eq!(order(Duration::ZERO), [&a, &b]);
        assert!(failed.record_failure(&name, &a, start));
        assert_eq!(order(RETRY_INTERVAL / 2), [&b, &a]);
        assert_eq!(order(RETRY_INTERVAL), [&a, &b]);
        assert_eq!(order(RETRY_INTERVAL), [&b, &a]);
        assert_eq!(failed.current(&name, &resource), Some(&b));
        assert!(failed.record_success(&name, &a));
        assert_eq!(order(RETRY_INTERVAL), [&a, &b]);
    }
}
