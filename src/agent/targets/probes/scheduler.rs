//! Tracks each resource's health and schedules its next probe. Performs no I/O and does not read
//! the clock.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use tokio::sync::watch;
use warren_agent_records::audit_log::entry::LockSet;
use warren_core::{
    config::{ApplicationCheck, HealthCheckMode, Resource, ResourceKind},
    group::{
        state::{HealthChange, HealthState, Revision},
        view::GroupView,
    },
    id::Name,
    net::destination::{EgressRules, Target},
    status::target_health::{CheckResult, HealthTracker},
};

use crate::{DialOutcome, timeouts::HealthCheckTimeouts};

/// Maximum number of concurrent probes of resources that are down. Each may take its whole timeout,
/// so they must leave slots for the resources that callers are using.
pub(super) const MAX_DOWN_PROBES: usize = 32;
/// While a resource's health is changing, the probe interval is divided by this factor.
const FAST_PROBE_DIVISOR: u32 = 5;
/// A probe's result counts for this many intervals, each with the wait for a free slot.
const RESULT_TTL_INTERVALS: u32 = 3;
const OVERDUE_DETAIL: &str = "health is unknown, because the health check is overdue";

/// The health and error message of each resource.
pub(crate) type HealthByResource = BTreeMap<Name, (HealthState, String)>;

/// This agent's current health results.
#[derive(Debug, Default)]
pub struct HealthResults {
    pub health: HealthByResource,
    pub progress: ProbeProgress,
}

/// The progress of health checks, as reported to gateways.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProbeProgress {
    /// The latest config revision for which every resource has been probed.
    pub revision: Revision,
    /// Resources that are still marked down, but passed their last probe.
    pub(crate) recovering: BTreeSet<Name>,
}

/// What one probe has found.
#[derive(Debug, Clone, Copy)]
pub(super) struct ProbeResult<'a> {
    pub(super) evidence: CheckResult,
    pub(super) detail: &'a str,
}

impl ProbeResult<'static> {
    pub(super) const PASS: Self = Self {
        evidence: CheckResult::Pass,
        detail: "",
    };
}

/// The settings that determine what a probe of a resource checks. When they change, the results of
/// earlier probes no longer apply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ProbeSpec {
    kind: ResourceKind,
    fallback_targets: Vec<Target>,
    application_check: Option<ApplicationCheck>,
    /// When one of the resource's sealed secrets last changed, in milliseconds since the Unix
    /// epoch.
    secret_updated_ms: Option<u64>,
}

impl ProbeSpec {
    pub(super) fn new(resource: &Resource, view: &GroupView) -> Self {
        Self {
            kind: resource.kind.clone(),
            fallback_targets: resource.fallback_targets.clone(),
            application_check: resource.application_check.clone(),
            secret_updated_ms: secret_updated_ms(resource, view),
        }
    }

    /// Returns whether [`Self::new`] would return this spec, without cloning the settings.
    fn matches(&self, resource: &Resource, view: &GroupView) -> bool {
        self.kind == resource.kind
            && self.fallback_targets == resource.fallback_targets
            && self.application_check == resource.application_check
            && self.secret_updated_ms == secret_updated_ms(resource, view)
    }

    fn has_target(&self, target: &Target) -> bool {
        self.kind.target() == Some(target) || self.fallback_targets.contains(target)
    }
}

/// When a resource is probed next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Schedule {
    Due(Instant),
    /// The result of the running probe schedules the next one.
    Running,
    Off,
}

impl Schedule {
    const fn due(self) -> Option<Instant> {
        match self {
            Self::Due(at) => Some(at),
            Self::Running | Self::Off => None,
        }
    }

    /// Brings a scheduled probe forward to `deadline`, unless it is due earlier.
    fn advance_to(&mut self, deadline: Instant) {
        if let Self::Due(at) = self {
            *at = deadline.min(*at);
        }
    }
}

/// The health state and probe schedule of all resources.
#[derive(Debug, Default)]
pub(super) struct ProbeScheduler {
    resources: BTreeMap<Name, ResourceProbeState>,
    /// The group's destination rules, kept to detect changes.
    rules: EgressRules,
    /// The next [`Self::apply_config`] turns off the probes of these resources.
    pub(super) locks: LockSet,
    revision: Revision,
    reset_resources: Vec<Name>,
    results: watch::Sender<HealthResults>,
    timeouts: HealthCheckTimeouts,
}

#[derive(Debug)]
struct ResourceProbeState {
    spec: ProbeSpec,
    mode: HealthCheckMode,
    tracker: HealthTracker,
    schedule: Schedule,
    /// How long the latest probe waited for a free slot.
    queue_delay: Duration,
    /// Whether the resource's health has been determined at least once. Until then, there is
    /// nothing to report.
    is_evaluated: bool,
    /// When the last probe stops counting or, if probes are disabled, the last failed session.
    expires_at: Option<Instant>,
}

impl ProbeScheduler {
    /// Subscribes to the results that should be reported to the group.
    pub(super) fn subscribe(&self) -> watch::Receiver<HealthResults> {
        self.results.subscribe()
    }

    /// Applies the group's config. New and changed resources become due immediately. Returns the
    /// names of resources that were removed or no longer select this agent.
    pub(super) fn apply_config(&mut self, view: &GroupView, now: Instant) -> Vec<Name> {
        let rules = &view.state.config.destinations;
        if self.rules != *rules {
            self.rules = rules.clone();
            self.make_all_due(now);
        }

        let before = self.resources.len();
        let removed = self.drop_outdated_resources(view);
        let has_dropped = self.resources.len() < before;

        for (name, resource) in &view.state.config.resources {
            if view.state.selects(view.me, name) {
                self.apply_resource(name, resource, view, now);
            }
        }

        if has_dropped {
            self.results.send_modify(|results| {
                results.health.retain(|name, _| {
                    self.resources
                        .get(name)
                        .is_some_and(|state| state.is_evaluated)
                });
            });
        }

        self.revision = view.state.revision;
        self.publish_probed_revision_and_recovering();
        removed
    }

    /// Forgets the resources that have changed or are gone. Returns the names of the latter.
    fn drop_outdated_resources(&mut self, view: &GroupView) -> Vec<Name> {
        let resources = &view.state.config.resources;
        let mut removed = Vec::new();
        self.resources
            .retain(|name, state| match resources.get(name) {
                Some(resource) if view.state.selects(view.me, name) => {
                    state.spec.matches(resource, view)
                }
                _ => {
                    removed.push(name.clone());
                    false
                }
            });
        removed
    }

    /// Starts tracking a resource if it is new, and follows a change of its health check mode.
    fn apply_resource(&mut self, name: &Name, resource: &Resource, view: &GroupView, now: Instant) {
        let state = self
            .resources
            .entry(name.clone())
            .or_insert_with(|| ResourceProbeState {
                spec: ProbeSpec::new(resource, view),
                mode: HealthCheckMode::AgentDefault,
                // A restarted agent resumes from the health that it last reported.
                tracker: HealthTracker::from_status(view.state.resource_status(view.me, name)),
                schedule: Schedule::Due(now),
                queue_delay: Duration::ZERO,
                is_evaluated: false,
                expires_at: Some(now + self.timeouts.min_result_ttl),
            });

        // Failing the probes instead would keep the port closed for a while after the lock.
        let mode = if self.locks.covers(name) {
            HealthCheckMode::Off
        } else {
            resource.probe
        };
        let before = std::mem::replace(&mut state.mode, mode);
        if before == mode {
            return;
        }

        if before == HealthCheckMode::Off {
            state.is_evaluated = false;
        }

        if mode == HealthCheckMode::Off {
            state.schedule = Schedule::Off;
            state.expires_at = None;
            // The results of earlier probes no longer count.
            self.results
                .send_modify(|results| state.set_health(name, HealthState::Up, "", results));
            self.reset_resources.push(name.clone());
        } else {
            state.schedule = Schedule::Due(now);
            state.expires_at = Some(now + self.timeouts.min_result_ttl);
        }
    }

    fn publish_probed_revision_and_recovering(&self) {
        let recovering = self
            .resources
            .iter()
            .filter(|(_, state)| state.is_down() && state.tracker.may_change_on_next_check())
            .map(|(name, _)| name.clone())
            .collect();
        let all_evaluated = self.resources.values().all(|state| state.is_evaluated);

        self.results.send_if_modified(|results| {
            let revision = if all_evaluated {
                self.revision
            } else {
                results.progress.revision
            };
            let previous = std::mem::replace(
                &mut results.progress,
                ProbeProgress {
                    revision,
                    recovering,
                },
            );
            previous != results.progress
        });
    }

    /// Makes every scheduled probe due now, for use after the destination rules have changed. A
    /// probe that is already waiting keeps its turn.
    pub(super) fn make_all_due(&mut self, now: Instant) {
        for state in self.resources.values_mut() {
            state.schedule.advance_to(now);
        }
    }

    /// Makes the probes of unhealthy resources with this target due now, for use after its last
    /// session has freed a slot.
    pub(super) fn recheck_if_unhealthy(&mut self, target: &Target, now: Instant) {
        for state in self.resources.values_mut() {
            if state.tracker.status() != HealthState::Up && state.spec.has_target(target) {
                state.schedule.advance_to(now);
            }
        }
    }

    /// Returns the resource whose probe has been due for longest, and marks its probe as running.
    /// Every resource therefore gets its turn, even if probes become due faster than they finish.
    pub(super) fn take_due_probe(&mut self, now: Instant) -> Option<(Name, ProbeSpec)> {
        let (due, name) = self.next_probe().filter(|(due, _)| *due <= now)?;
        let name = name.clone();
        let state = self.resources.get_mut(&name)?;
        state.schedule = Schedule::Running;
        state.queue_delay = now - due;
        Some((name, state.spec.clone()))
    }

    /// Returns the earliest probe that [`MAX_DOWN_PROBES`] does not hold back, and when it is due.
    fn next_probe(&self) -> Option<(Instant, &Name)> {
        let running = self
            .resources
            .values()
            .filter(|state| state.schedule == Schedule::Running);
        let may_probe_down = running.filter(|state| state.is_down()).count() < MAX_DOWN_PROBES;

        self.resources
            .iter()
            .filter(|(_, state)| may_probe_down || !state.is_down())
            .filter_map(|(name, state)| Some((state.schedule.due()?, name)))
            .min()
    }

    /// Returns whether a resource has no probe scheduled, because one is running or they are off.
    pub(super) fn is_probe_running_or_off(&self, name: &Name) -> bool {
        self.resources
            .get(name)
            .is_some_and(|state| state.schedule.due().is_none())
    }

    /// Returns the earliest time at which a probe is due or a result expires.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.resources
            .values()
            .filter_map(|state| state.expires_at)
            .chain(self.next_probe().map(|(due, _)| due))
            .min()
    }

    /// Records a session's dial outcome, which counts only if the resource's probes are disabled.
    /// Returns the new health if it changed.
    pub(super) fn record_dial_outcome(
        &mut self,
        outcome: &DialOutcome,
        now: Instant,
    ) -> Option<HealthState> {
        let state = self.resources.get_mut(&outcome.resource)?;
        if !state.spec.has_target(&outcome.target) || state.mode != HealthCheckMode::Off {
            return None;
        }

        let (status, expires_at) = match outcome.failure {
            Some(_) => (
                HealthState::Suspect,
                Some(now + self.timeouts.session_failure_ttl),
            ),
            None => (HealthState::Up, None),
        };
        state.expires_at = expires_at;

        if state.tracker.status() == status {
            return None;
        }

        let detail = outcome.failure.as_deref().unwrap_or_default();
        self.results
            .send_modify(|results| state.set_health(&outcome.resource, status, detail, results));
        Some(status)
    }

    /// Expires old results. Without probes, the resource is up again, because the agent could not
    /// otherwise learn that its target has recovered. With probes, it is reported as suspect until
    /// the next one, which neither closes its port nor counts as healthy.
    pub(super) fn expire_results(&mut self, now: Instant) {
        for (name, state) in &mut self.resources {
            if state.expires_at.take_if(|until| *until <= now).is_some() {
                self.results.send_modify(|results| {
                    if state.mode == HealthCheckMode::Off {
                        state.set_health(name, HealthState::Up, "", results);
                    } else {
                        // The tracker keeps its status, so that one more probe confirms it.
                        let unknown = (HealthState::Suspect, OVERDUE_DETAIL.to_owned());
                        results.health.insert(name.clone(), unknown);
                    }
                });
                self.reset_resources.push(name.clone());
            }
        }
    }

    /// Takes the resources whose health was reset by a config change or an expired result.
    pub(super) fn take_reset_resources(&mut self) -> Vec<Name> {
        std::mem::take(&mut self.reset_resources)
    }

    /// Records a probe's result, and schedules the next probe after `interval` ± 20%. Returns the
    /// new health if it changed. The result is ignored if `spec`, with which the probe started, is
    /// no longer current.
    pub(super) fn record_probe(
        &mut self,
        name: &Name,
        spec: &ProbeSpec,
        result: ProbeResult<'_>,
        interval: Duration,
        now: Instant,
        random: u64,
    ) -> Option<HealthState> {
        let ProbeResult { evidence, detail } = result;
        let published = self.health_of(name);
        let state = self
            .resources
            .get_mut(name)
            .filter(|state| state.spec == *spec)?;
        let interval = match state.mode {
            // The setting changed while the probe was running.
            HealthCheckMode::Off => return None,
            HealthCheckMode::Interval(every) => every,
            HealthCheckMode::AgentDefault => interval,
        };

        let ttl = (interval + state.queue_delay) * RESULT_TTL_INTERVALS;
        state.expires_at = Some(now + ttl.max(self.timeouts.min_result_ttl));

        let changed = state.tracker.record_check(evidence);
        let interval = if state.tracker.may_change_on_next_check() {
            interval / FAST_PROBE_DIVISOR
        } else {
            interval
        };
        state.schedule = Schedule::Due(now + jittered(interval, random));

        // A target may go on failing for a different reason.
        let is_new_error = evidence != CheckResult::Pass
            && self
                .results
                .borrow()
                .health
                .get(name)
                .is_none_or(|(_, previous)| previous != detail);

        // The published status also differs after a result has expired.
        let status = state.tracker.status();
        if published != Some(status) || is_new_error || !state.is_evaluated {
            state.is_evaluated = true;
            self.results.send_modify(|results| {
                results
                    .health
                    .insert(name.clone(), (status, detail.to_owned()));
            });
        }

        self.publish_probed_revision_and_recovering();
        changed
    }

    /// Brings the resource's next probe forward to `deadline`, unless it is due earlier.
    pub(super) fn make_due_by(&mut self, name: &Name, deadline: Instant) {
        if let Some(state) = self.resources.get_mut(name) {
            state.schedule.advance_to(deadline);
        }
    }

    /// Returns the published health, or else the health that the resource started with.
    pub(super) fn health_of(&self, name: &Name) -> Option<HealthState> {
        let tracked = self.resources.get(name)?.tracker.status();
        let results = self.results.borrow();
        Some(
            results
                .health
                .get(name)
                .map_or(tracked, |(status, _)| *status),
        )
    }
}

impl ResourceProbeState {
    fn is_down(&self) -> bool {
        self.tracker.status() == HealthState::Down
    }

    /// Sets the health directly, without a probe.
    fn set_health(
        &mut self,
        name: &Name,
        status: HealthState,
        detail: &str,
        results: &mut HealthResults,
    ) {
        self.tracker = HealthTracker::from_status(status);
        self.is_evaluated = true;
        results
            .health
            .insert(name.clone(), (status, detail.to_owned()));
    }
}

fn secret_updated_ms(resource: &Resource, view: &GroupView) -> Option<u64> {
    let secrets = resource.kind.credential_secrets().into_iter();
    secrets
        .filter_map(|secret| Some(view.state.secrets.get(secret)?.at_ms))
        .max()
}

/// Returns the results that differ from the group's replicated state. Returns nothing until this
/// agent is a member.
pub(super) fn unreported_health_changes(
    results: &HealthResults,
    view: &GroupView,
) -> Vec<HealthChange> {
    let state = &view.state;
    if !state.members.contains_key(&view.me) {
        return Vec::new();
    }

    let mut changes = Vec::new();
    for (name, (status, detail)) in &results.health {
        let is_replicated = state.resource_status(view.me, name) == *status;
        if state.selects(view.me, name) && !is_replicated {
            let resource = Some(name.clone());
            let detail = detail.clone();
            changes.push(HealthChange {
                member: view.me,
                resource,
                status: *status,
                detail,
            });
        }
    }
    changes
}

/// Returns `interval` ± 20%, so that agents do not probe in lockstep.
fn jittered(interval: Duration, random: u64) -> Duration {
    interval.mul_f64(0.8 + 0.4 * (random as f64 / u64::MAX as f64))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use warren_core::{
        config::Resource,
        group::{
            signed_config::{Setting, testing},
            state::{GroupCommand, GroupState, Proposal, RequestId},
        },
        id::AgentId,
    };

    use super::*;

    const INTERVAL: Duration = Duration::from_secs(10);

    struct GroupFixture {
        state: GroupState,
        requests: u128,
    }

    impl GroupFixture {
        fn new() -> Self {
            let mut group = Self {
                state: GroupState::default(),
                requests: 0,
            };
            let name = "a".to_owned();
            let peer_address = "127.0.0.1:1".to_owned();
            group.apply(GroupCommand::Join {
                member: me(),
                name,
                peer_address,
                version: "1".into(),
            });
            group
        }

        fn apply(&mut self, command: GroupCommand) {
            self.requests += 1;
            let request = RequestId(self.requests);
            let proposal = Proposal {
                request,
                at_ms: 0,
                command,
            };
            self.state.apply(&proposal).unwrap();
        }

        fn put(&mut self, target: &str) {
            self.put_with_probe(target, HealthCheckMode::AgentDefault);
        }

        fn put_with_probe(&mut self, target: &str, probe: HealthCheckMode) {
            let resource = Resource {
                probe,
                ..Resource::new(target.parse().unwrap())
            };
            testing::install(&mut self.state, vec![testing::resource(db(), resource)]);
        }

        fn view(&self) -> GroupView {
            GroupView {
                epoch: 1,
                quorum: true,
                ..GroupView::new(me(), Arc::new(self.state.clone()))
            }
        }
    }

    fn me() -> AgentId {
        AgentId::from_random(1)
    }

    fn db() -> Name {
        "db".parse().unwrap()
    }

    fn run_due_probe(
        scheduler: &mut ProbeScheduler,
        evidence: CheckResult,
        now: Instant,
    ) -> Option<HealthState> {
        let Some((name, spec)) = scheduler.take_due_probe(now) else {
            panic!("nothing is due")
        };
        scheduler.record_probe(
            &name,
            &spec,
            ProbeResult {
                evidence,
                detail: "refused",
            },
            INTERVAL,
            now,
            u64::MAX / 2,
        )
    }

    fn unreported_health(scheduler: &ProbeScheduler, group: &GroupFixture) -> Vec<HealthState> {
        let changes = unreported_health_changes(&scheduler.subscribe().borrow(), &group.view());
        changes.into_iter().map(|change| change.status).collect()
    }

    #[test]
    fn new_resource_is_probed_immediately_and_suspect_one_faster() {
        let mut scheduler = ProbeScheduler::default();
        let mut group = GroupFixture::new();
        let now = Instant::now();
        group.put("db:1");
        scheduler.apply_config(&group.view(), now);
        assert_eq!(scheduler.next_due(), Some(now));
        assert_eq!(
            run_due_probe(&mut scheduler, CheckResult::Fail, now),
            Some(HealthState::Suspect)
        );
        let wait = scheduler.next_due().unwrap() - now;
        assert!(
            wait > Duration::from_millis(1_900) && wait < Duration::from_millis(2_100),
            "{wait:?}"
        );
        run_due_probe(&mut scheduler, CheckResult::Pass, now + wait);
        run_due_probe(&mut scheduler, CheckResult::Pass, now + 2 * wait);
        let wait = scheduler.next_due().unwrap() - (now + 2 * wait);
        assert!(
            wait > Duration::from_secs(9) && wait < Duration::from_secs(11),
            "{wait:?}"
        );
    }

    #[test]
    fn health_change_is_reported_until_replicated() {
        let mut scheduler = ProbeScheduler::default();
        let mut group = GroupFixture::new();
        let now = Instant::now();
        group.put("db:1");
        scheduler.apply_config(&group.view(), now);
        assert_eq!(
            run_due_probe(&mut scheduler, CheckResult::PermanentFail, now),
            Some(HealthState::Down)
        );
        let changes = unreported_health_changes(&scheduler.subscribe().borrow(), &group.view());
        assert_eq!((changes.len(), changes[0].detail.as_str()), (1, "refused"));
        group.apply(GroupCommand::Health { changes });
        assert_eq!(unreported_health(&scheduler, &group), []);
    }

    #[test]
    fn changed_target_resets_health() {
        let mut scheduler = ProbeScheduler::default();
        let mut group = GroupFixture::new();
        let now = Instant::now();
        group.put("db:1");
        scheduler.apply_config(&group.view(), now);
        run_due_probe(&mut scheduler, CheckResult::PermanentFail, now);
        let name = db();
        let old = scheduler.resources[&name].spec.clone();
        group.put("db:2");
        assert_eq!(
            scheduler.apply_config(&group.view(), now),
            [],
            "a changed resource is not reported as removed"
        );
        assert_eq!(scheduler.health_of(&db()), Some(HealthState::Up));
        assert_eq!(
            unreported_health(&scheduler, &group),
            [],
            "nothing is known of the new target yet"
        );
        let stale = scheduler.record_probe(
            &name,
            &old,
            ProbeResult {
                evidence: CheckResult::PermanentFail,
                detail: "",
            },
            INTERVAL,
            now,
            0,
        );
        assert_eq!(stale, None, "a result for the old target is ignored");
        assert_eq!(run_due_probe(&mut scheduler, CheckResult::Pass, now), None);
    }

    #[test]
    fn result_is_ignored_if_fallback_targets_changed_during_the_probe() {
        let mut scheduler = ProbeScheduler::default();
        let mut group = GroupFixture::new();
        let now = Instant::now();
        group.put("db:1");
        scheduler.apply_config(&group.view(), now);
        let (name, old) = scheduler.take_due_probe(now).unwrap();

        let resource = Resource {
            fallback_targets: vec!["db:2".parse().unwrap()],
            ..Resource::new("db:1".parse().unwrap())
        };
        testing::install(&mut group.state, vec![testing::resource(db(), resource)]);
        scheduler.apply_config(&group.view(), now);
        let (_, new) = scheduler.take_due_probe(now).unwrap();
        let results = scheduler.subscribe();

        scheduler.record_probe(&name, &old, ProbeResult::PASS, INTERVAL, now, 0);
        assert_eq!(results.borrow().progress.revision, 0);
        assert_eq!(scheduler.resources[&name].schedule, Schedule::Running);

        scheduler.record_probe(&name, &new, ProbeResult::PASS, INTERVAL, now, 0);
        assert_eq!(results.borrow().progress.revision, group.state.revision);
    }

    #[test]
    fn restarted_agent_resumes_from_reported_health() {
        let mut scheduler = ProbeScheduler::default();
        let mut group = GroupFixture::new();
        let now = Instant::now();
        group.put("db:1");
        let down = HealthChange {
            member: me(),
            resource: Some(db()),
            status: HealthState::Down,
            detail: String::new(),
        };
        group.apply(GroupCommand::Health {
            changes: vec![down],
        });
        scheduler.apply_config(&group.view(), now);
        run_due_probe(&mut scheduler, CheckResult::Pass, now);
        assert_eq!(unreported_health(&scheduler, &group), []);
        let soon = scheduler.next_due().unwrap();
        assert!(
            soon - now < INTERVAL / 2,
            "recovery needs a second probe, which comes early"
        );
        run_due_probe(&mut scheduler, CheckResult::Pass, soon);
        assert_eq!(unreported_health(&scheduler, &group), [HealthState::Up]);
    }

    #[test]
    fn deleted_resource_is_no_longer_probed() {
        let mut scheduler = ProbeScheduler::default();
        let mut group = GroupFixture::new();
        let now = Instant::now();
        group.put("db:1");
        scheduler.apply_config(&group.view(), now);
        run_due_probe(&mut scheduler, CheckResult::PermanentFail, now);
        testing::install(&mut group.state, vec![Setting::Resource(db(), None)]);
        assert_eq!(scheduler.apply_config(&group.view(), now), [db()]);
        assert_eq!(
            (
                scheduler.next_due(),
                scheduler.subscribe().borrow().health.len()
            ),
            (None, 0)
        );
    }

    #[test]
    fn destination_rule_change_triggers_probe() {
        let mut scheduler = ProbeScheduler::default();
        let mut group = GroupFixture::new();
        let now = Instant::now();
        group.put("db:1");
        scheduler.apply_config(&group.view(), now);
        run_due_probe(&mut scheduler, CheckResult::Pass, now);
        assert!(scheduler.next_due() > Some(now));
        let mut rules = group.state.config.destinations.clone();
        rules.deny.push("10.0.0.0/8".parse().unwrap());
        testing::install(&mut group.state, vec![Setting::Destinations(rules)]);
        scheduler.apply_config(&group.view(), now);
        assert_eq!(scheduler.next_due(), Some(now));
    }

    #[test]
    fn resource_can_override_probe_interval() {
        let mut scheduler = ProbeScheduler::default();
        let mut group = GroupFixture::new();
        let now = Instant::now();
        group.put_with_probe("db:1", HealthCheckMode::Interval(Duration::from_secs(100)));
        scheduler.apply_config(&group.view(), now);
        run_due_probe(&mut scheduler, CheckResult::Pass, now);
        let wait = scheduler.next_due().unwrap() - now;
        assert!(
            wait > Duration::from_secs(99) && wait < Duration::from_secs(101),
            "{wait:?}"
        );
        group.put("db:1");
        scheduler.apply_config(&group.view(), now);
        assert_eq!(
            scheduler.next_due(),
            Some(now),
            "a changed interval triggers a probe"
        );
    }

    #[test]
    fn session_failures_set_health_when_probes_are_off() {
        let mut scheduler = ProbeScheduler::default();
        let mut group = GroupFixture::new();
        let now = Instant::now();
        group.put("db:1");
        scheduler.apply_config(&group.view(), now);
        run_due_probe(&mut scheduler, CheckResult::PermanentFail, now);
        let outcome = |failure: Option<&str>| DialOutcome {
            resource: db(),
            target: "db:1".parse().unwrap(),
            failure: failure.map(str::to_owned),
        };
        assert_eq!(
            scheduler.record_dial_outcome(&outcome(None), now),
            None,
            "sessions are ignored while probes are enabled"
        );
        group.put_with_probe("db:1", HealthCheckMode::Off);
        scheduler.apply_config(&group.view(), now);
        assert_eq!(
            (scheduler.next_due(), scheduler.health_of(&db())),
            (None, Some(HealthState::Up))
        );
        assert_eq!(
            scheduler.record_dial_outcome(&outcome(Some("refused")), now),
            Some(HealthState::Suspect)
        );
        assert_eq!(
            unreported_health(&scheduler, &group),
            [HealthState::Suspect]
        );
        assert_eq!(
            scheduler.record_dial_outcome(&outcome(None), now),
            Some(HealthState::Up)
        );
        scheduler.record_dial_outcome(&outcome(Some("refused")), now);
        scheduler.expire_results(now);
        assert_eq!(scheduler.health_of(&db()), Some(HealthState::Suspect));
        let expiry = scheduler.next_due().unwrap();
        assert_eq!(
            expiry,
            now + HealthCheckTimeouts::DEFAULT.session_failure_ttl
        );
        scheduler.expire_results(expiry);
        assert_eq!(
            (scheduler.next_due(), scheduler.health_of(&db())),
            (None, Some(HealthState::Up))
        );
    }

    #[test]
    fn probed_revision_advances_after_all_resources_are_probed() {
        let mut scheduler = ProbeScheduler::default();
        let mut group = GroupFixture::new();
        let now = Instant::now();
        group.put("db:1");
        scheduler.apply_config(&group.view(), now);
        let progress =
            |scheduler: &ProbeScheduler| scheduler.subscribe().borrow().progress.revision;
        assert_eq!(progress(&scheduler), 0);
        run_due_probe(&mut scheduler, CheckResult::Pass, now);
        assert_eq!(progress(&scheduler), group.state.revision);
        group.put("db:2");
        scheduler.apply_config(&group.view(), now);
        assert_eq!(progress(&scheduler), group.state.revision - 1);
        group.put_with_probe("db:2", HealthCheckMode::Off);
        scheduler.apply_config(&group.view(), now);
        assert_eq!(
            progress(&scheduler),
            group.state.revision,
            "there is nothing to wait for"
        );
    }

    #[test]
    fn non_member_reports_no_health() {
        let mut scheduler = ProbeScheduler::default();
        let mut group = GroupFixture::new();
        let now = Instant::now();
        group.put("db:1");
        scheduler.apply_config(&group.view(), now);
        run_due_probe(&mut scheduler, CheckResult::PermanentFail, now);
        group.apply(GroupCommand::Leave { member: me() });
        assert_eq!(unreported_health(&scheduler, &group), []);
    }

    #[test]
    fn every_resource_is_probed_in_turn_under_overload() {
        const COUNT: u32 = 20;
        for is_reloading in [false, true] {
            let mut scheduler = ProbeScheduler::default();
            let mut group = GroupFixture::new();
            let start = Instant::now();
            let device = |number| {
                let name = format!("device-{number}").parse().unwrap();
                testing::resource(name, Resource::new("db:1".parse().unwrap()))
            };
            testing::install(&mut group.state, (0..COUNT).map(device).collect());
            scheduler.apply_config(&group.view(), start);
            // Each probe takes so long that all earlier ones are due again.
            for step in 1..=COUNT {
                let now = start + 2 * step * INTERVAL;
                if is_reloading {
                    scheduler.make_all_due(now);
                }
                run_due_probe(&mut scheduler, CheckResult::Fail, now);
            }
            assert_eq!(scheduler.subscribe().borrow().health.len(), COUNT as usize);
        }
    }

    #[test]
    fn old_result_is_neither_up_nor_down_until_the_next_probe() {
        for (evidence, status) in [
            (CheckResult::Pass, HealthState::Up),
            (CheckResult::PermanentFail, HealthState::Down),
        ] {
            let mut scheduler = ProbeScheduler::default();
            let mut group = GroupFixture::new();
            let now = Instant::now();
            group.put("db:1");
            scheduler.apply_config(&group.view(), now);
            run_due_probe(&mut scheduler, evidence, now);
            scheduler.expire_results(now + 2 * INTERVAL);
            assert_eq!(scheduler.health_of(&db()), Some(status));
            let late = now + HealthCheckTimeouts::DEFAULT.min_result_ttl;
            scheduler.expire_results(late);
            assert_eq!(
                unreported_health(&scheduler, &group),
                [HealthState::Suspect]
            );
            run_due_probe(&mut scheduler, evidence, late);
            assert_eq!(scheduler.health_of(&db()), Some(status));
        }
    }

    #[test]
    fn silent_targets_neither_delay_a_healthy_resource_nor_make_results_flap() {
        const TIMEOUT: Duration = Duration::from_secs(20);
        const SETTLED_S: u64 = 600;
        let mut scheduler = ProbeScheduler::default();
        let mut group = GroupFixture::new();
        let start = Instant::now();
        let device = |number| {
            let name = format!("device-{number}").parse().unwrap();
            testing::resource(name, Resource::new("silent:1".parse().unwrap()))
        };
        testing::install(&mut group.state, (0..200).map(device).collect());
        group.put("db:1");
        scheduler.apply_config(&group.view(), start);
        let mut running: Vec<(Instant, Name, ProbeSpec, CheckResult)> = Vec::new();
        let mut db_probed = start;
        for second in 0..2 * SETTLED_S {
            let now = start + Duration::from_secs(second);
            for (_, name, spec, result) in running.extract_if(.., |(end, ..)| *end <= now) {
                let result = ProbeResult {
                    evidence: result,
                    detail: "",
                };
                scheduler.record_probe(&name, &spec, result, INTERVAL, now, 0);
            }
            scheduler.expire_results(now);
            while running.len() < super::super::MAX_CONCURRENT_PROBES
                && let Some((name, spec)) = scheduler.take_due_probe(now)
            {
                if name == db() {
                    db_probed = now;
                    running.push((now, name, spec, CheckResult::Pass));
                } else {
                    running.push((now + TIMEOUT, name, spec, CheckResult::Fail));
                }
            }
            let expired = scheduler.take_reset_resources();
            if second > SETTLED_S {
                assert_eq!(expired, []);
                assert!(now - db_probed < 2 * INTERVAL);
                assert!(scheduler.next_due() > Some(now), "the checker would spin");
            }
        }
    }
}
