//! The health of each target of the resources that have several, which decides where sessions go.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use warren_core::{condition::ConditionKind, config::Resource, id::Name, net::destination::Target};

/// How long after a failure one session tries the target again. Health checks normally do so
/// earlier.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// The failure of each failing target, by resource and target.
pub(crate) type FailingTargets = BTreeMap<(Name, Target), TargetFailure>;

/// Why a target failed its latest health check or session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TargetFailure {
    pub(crate) cause: ConditionKind,
    pub(crate) message: String,
}

/// The latest result of each target. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct TargetStates(Arc<Mutex<LatestResults>>);

#[derive(Debug, Default)]
struct LatestResults {
    results: BTreeMap<(Name, Target), TargetResult>,
    has_changed: bool,
}

#[derive(Debug)]
struct TargetResult {
    /// See [`hash_settings`].
    settings: u64,
    /// `None` if the target passed.
    failure: Option<TargetFailure>,
    tried_at: Instant,
}

impl TargetStates {
    /// Returns the targets in the order in which a session should try them: by preference, with
    /// failing ones last. Once per [`RETRY_INTERVAL`], a failing target keeps its place.
    pub(crate) fn session_order<'a>(
        &self,
        name: &Name,
        resource: &'a Resource,
        now: Instant,
    ) -> Vec<&'a Target> {
        let mut latest = self.0.lock();
        let (mut working, failing): (Vec<_>, Vec<_>) = resource.targets().partition(|target| {
            let failed = latest
                .get(name, resource, target)
                .filter(|result| result.failure.is_some());
            let Some(result) = failed else { return true };
            let is_due = now.saturating_duration_since(result.tried_at) >= RETRY_INTERVAL;
            if is_due {
                result.tried_at = now;
            }
            is_due
        });
        working.extend(failing);
        working
    }

    /// Returns the most preferred target that is not failing, or the first one if all are.
    pub fn current<'a>(&self, name: &Name, resource: &'a Resource) -> Option<&'a Target> {
        if resource.fallback_targets.is_empty() {
            return resource.target();
        }
        resource
            .targets()
            .find(|target| !self.is_failing(name, resource, target))
            .or(resource.target())
    }

    /// Returns whether the target's latest result is a failure. A target without a result is not
    /// failing.
    pub(crate) fn is_failing(&self, name: &Name, resource: &Resource, target: &Target) -> bool {
        self.0
            .lock()
            .get(name, resource, target)
            .is_some_and(|result| result.failure.is_some())
    }

    /// Returns whether the target's latest result is a pass.
    pub(crate) fn has_passed(&self, name: &Name, resource: &Resource, target: &Target) -> bool {
        self.0
            .lock()
            .get(name, resource, target)
            .is_some_and(|result| result.failure.is_none())
    }

    /// Records a failure, or a pass if `failure` is `None`. Returns whether the target has started
    /// or stopped failing.
    pub fn record(
        &self,
        name: &Name,
        resource: &Resource,
        target: &Target,
        failure: Option<TargetFailure>,
        now: Instant,
    ) -> bool {
        let mut latest = self.0.lock();
        let previous = latest
            .get(name, resource, target)
            .map(|result| result.failure.take());
        latest.has_changed |= previous.as_ref() != Some(&failure);
        let is_transition = previous.flatten().is_some() != failure.is_some();
        let result = TargetResult {
            settings: hash_settings(resource),
            failure,
            tried_at: now,
        };
        latest
            .results
            .insert((name.clone(), target.clone()), result);
        is_transition
    }

    /// If a result has changed since the last call, returns the failing targets. Forgets the
    /// results that do not belong to the resources that `find_resource` returns.
    pub(crate) fn take_update<'a>(
        &self,
        find_resource: impl Fn(&Name) -> Option<&'a Resource>,
    ) -> Option<FailingTargets> {
        let mut latest = self.0.lock();
        if !std::mem::take(&mut latest.has_changed) {
            return None;
        }
        latest.results.retain(|(name, _), result| {
            find_resource(name).map(hash_settings) == Some(result.settings)
        });
        let results = latest.results.iter();
        Some(
            results
                .filter_map(|(key, result)| Some((key.clone(), result.failure.clone()?)))
                .collect(),
        )
    }

    /// Makes the next [`Self::take_update`] forget the results that a config change has made
    /// obsolete.
    pub(crate) fn mark_changed(&self) {
        self.0.lock().has_changed = true;
    }
}

impl LatestResults {
    fn get(
        &mut self,
        name: &Name,
        resource: &Resource,
        target: &Target,
    ) -> Option<&mut TargetResult> {
        let result = self.results.get_mut(&(name.clone(), target.clone()))?;
        (result.settings == hash_settings(resource)).then_some(result)
    }
}

/// Identifies the settings under which a result holds. A check that finishes after they have
/// changed does not count.
fn hash_settings(resource: &Resource) -> u64 {
    let mut hasher = DefaultHasher::new();
    (
        &resource.kind,
        &resource.fallback_targets,
        &resource.application_check,
    )
        .hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use warren_core::config::ApplicationCheck;

    use super::*;

    fn db() -> Name {
        "db".parse().unwrap()
    }

    fn resource() -> Resource {
        Resource {
            fallback_targets: vec!["b:1".parse().unwrap()],
            ..Resource::new("a:1".parse().unwrap())
        }
    }

    fn refused() -> Option<TargetFailure> {
        Some(TargetFailure {
            cause: ConditionKind::TargetDown,
            message: "refused".into(),
        })
    }

    #[test]
    fn failing_target_is_tried_last_except_by_one_session_per_interval() {
        let [a, b] = ["a:1", "b:1"].map(|text| text.parse::<Target>().unwrap());
        let resource = resource();
        let states = TargetStates::default();
        let start = Instant::now();
        let order = |after| states.session_order(&db(), &resource, start + after);
        assert_eq!(order(Duration::ZERO), [&a, &b]);
        assert!(states.record(&db(), &resource, &a, refused(), start));
        assert_eq!(order(RETRY_INTERVAL / 2), [&b, &a]);
        assert_eq!(order(RETRY_INTERVAL), [&a, &b]);
        assert_eq!(order(RETRY_INTERVAL), [&b, &a]);
        assert_eq!(states.current(&db(), &resource), Some(&b));
        assert!(states.record(&db(), &resource, &a, None, start));
        assert_eq!(order(RETRY_INTERVAL), [&a, &b]);
    }

    #[test]
    fn results_hold_only_for_the_settings_that_were_checked() {
        let [a, b] = ["a:1", "b:1"].map(|text| text.parse::<Target>().unwrap());
        let old = resource();
        let new = Resource {
            application_check: Some(ApplicationCheck::Writable),
            ..resource()
        };
        let states = TargetStates::default();
        assert!(!states.has_passed(&db(), &old, &a));
        states.record(&db(), &old, &a, None, Instant::now());
        states.record(&db(), &old, &b, refused(), Instant::now());
        assert!(states.has_passed(&db(), &old, &a) && !states.has_passed(&db(), &new, &a));
        assert_eq!(states.take_update(|_| Some(&old)).unwrap().len(), 1);
        states.record(&db(), &old, &b, refused(), Instant::now());
        assert_eq!(
            states.take_update(|_| Some(&old)),
            None,
            "the same failure is reported once"
        );
        states.mark_changed();
        assert_eq!(
            states.take_update(|_| Some(&new)),
            Some(FailingTargets::new())
        );
    }
}
