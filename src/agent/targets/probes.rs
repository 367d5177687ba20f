//! Runs periodic health checks on every resource, and reports their results.
//!
//! A probe is subject to the same destination rules as a session. Gateways get the results straight
//! from the agent, so they need no quorum. The results are also replicated, for the peers' status
//! pages and for gateways that this agent is not connected to. The agent proposes the difference
//! between its own results and the replicated ones, so a proposal that is lost, superseded or
//! cleared by a config change is simply sent again.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::{
    sync::{mpsc, watch},
    task::JoinSet,
    time::sleep,
};
use tokio_util::sync::CancellationToken;
use warren_agent_config::ReloadableConfig;
use warren_agent_records::{
    audit_log::entry::LockSet,
    metrics,
    time::{now_ms, sleep_until_deadline},
};
use warren_core::{
    condition::ConditionKind,
    config::HealthCheckMode,
    group::{
        state::{GroupCommand, HealthState, RequestId, Revision},
        view::GroupView,
    },
    id::Name,
    limits::backoff::Backoff,
    net::destination::Target,
    status::{target_health::CheckResult, target_usage::Occupancy},
};
use warren_group::Group;
use warren_net::{logins, tick::shared_interval};

use crate::{
    BusyTargets, DialOutcome, TargetDialer,
    applications::ApplicationClient,
    logins::{LoginClient, LoginFailure},
    timeouts::HealthCheckTimeouts,
};

mod prober;
mod report;
mod scheduler;

pub use prober::Prober;
pub use report::{HealthReport, busy_targets_from_proto};
pub use scheduler::HealthResults;

use scheduler::{ProbeResult, ProbeScheduler, ProbeSpec};

/// Maximum number of concurrent probes. Further probes wait.
const MAX_CONCURRENT_PROBES: usize = scheduler::MAX_DOWN_PROBES + 16;
/// Capacity of the queue of session dial outcomes. Further outcomes are dropped.
const DIAL_OUTCOME_QUEUE_LEN: usize = 64;
/// Maximum length of a health error message, in bytes.
const MAX_MESSAGE_LEN: usize = 500;

/// The task that schedules health checks and reports their results.
#[derive(Debug)]
pub struct HealthChecker {
    group: Group,
    config: watch::Receiver<Arc<ReloadableConfig>>,
    view: watch::Receiver<Arc<GroupView>>,
    prober: Prober,
    scheduler: ProbeScheduler,
    in_flight: JoinSet<CompletedProbe>,
    dial_outcomes: mpsc::Receiver<DialOutcome>,
    passed_tests: mpsc::Receiver<CompletedProbe>,
    report: watch::Sender<HealthReport>,
    /// The targets that had sessions at the last sample.
    in_use: BTreeMap<Target, Option<Occupancy>>,
    /// The revision of the config that was last applied.
    applied_revision: Option<Revision>,
    timeouts: HealthCheckTimeouts,
}

/// The channels through which other components talk to the [`HealthChecker`].
#[derive(Debug, Clone)]
pub struct HealthCheckerChannels {
    /// Accepts the outcomes of session dials. Some are dropped under load.
    pub dial_outcomes: mpsc::Sender<DialOutcome>,
    /// The results and the progress of health checks, for gateways.
    pub report: watch::Receiver<HealthReport>,
}

#[derive(Debug)]
struct CompletedProbe {
    name: Name,
    /// The resource's settings when the probe started.
    spec: ProbeSpec,
    /// `None` if the probe has passed.
    failure: Option<ProbeFailure>,
}

#[derive(Debug)]
struct ProbeFailure {
    evidence: CheckResult,
    detail: String,
    cause: ConditionKind,
    /// How long it is until suspended logins may be tried again.
    retry_delay: Option<Duration>,
}

impl From<LoginFailure> for ProbeFailure {
    fn from(failure: LoginFailure) -> Self {
        Self {
            evidence: failure.health_check_result(),
            detail: truncate_message(failure.to_string()),
            cause: failure.condition(),
            retry_delay: failure.retry_delay(),
        }
    }
}

impl HealthChecker {
    pub fn new(
        group: Group,
        targets: TargetDialer,
        logins: LoginClient,
        applications: ApplicationClient,
        config: watch::Receiver<Arc<ReloadableConfig>>,
    ) -> (Self, HealthCheckerChannels) {
        // A check must see the same config as the scheduler that started it.
        let view = targets.watch_view();
        let (outcomes_tx, dial_outcomes) = mpsc::channel(DIAL_OUTCOME_QUEUE_LEN);
        let (passed_tests_tx, passed_tests) = mpsc::channel(MAX_CONCURRENT_PROBES);
        let (report, report_rx) = watch::channel(HealthReport::default());

        let scheduler = ProbeScheduler::default();
        let in_flight = JoinSet::new();
        let prober = Prober {
            targets,
            logins,
            applications,
            config: config.clone(),
            results: scheduler.subscribe(),
            passed_tests: passed_tests_tx,
        };

        let checker = Self {
            group,
            config,
            view,
            prober,
            scheduler,
            in_flight,
            dial_outcomes,
            passed_tests,
            report,
            in_use: BTreeMap::new(),
            applied_revision: None,
            timeouts: HealthCheckTimeouts::DEFAULT,
        };

        (
            checker,
            HealthCheckerChannels {
                dial_outcomes: outcomes_tx,
                report: report_rx,
            },
        )
    }

    /// Subscribes to this agent's own health results, which are available even without quorum.
    pub fn watch_results(&self) -> watch::Receiver<HealthResults> {
        self.scheduler.subscribe()
    }

    pub fn prober(&self) -> Prober {
        self.prober.clone()
    }

    pub async fn run(mut self, stop: CancellationToken) {
        let mut reporting = JoinSet::new();
        reporting.spawn(report_health_to_group(
            self.group.clone(),
            self.scheduler.subscribe(),
            self.timeouts,
        ));
        reporting.spawn(resolve_unchecked_targets(self.prober.clone()));

        let mut samples = shared_interval(self.timeouts.session_sample_interval);
        let mut locks = self.prober.targets.locks().current.subscribe();
        let mut due = self.reschedule(&mut locks);

        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                Some(probe) = self.in_flight.join_next() => {
                    if let Ok(probe) = probe {
                        self.record_result(probe);
                    }
                }
                Some(probe) = self.passed_tests.recv() => {
                    // Recording schedules the next probe, which must not overlap a running one.
                    if !self.scheduler.is_probe_running_or_off(&probe.name) {
                        self.record_result(probe);
                    }
                }
                Some(outcome) = self.dial_outcomes.recv() => self.record_dial_outcome(&outcome),
                _ = samples.tick() => {
                    // A login that was in progress during a deletion may have recorded the value
                    // again.
                    self.forget_deleted_secrets();
                    self.publish_addresses();
                    self.publish_failing_targets();

                    // The schedule is not worth recomputing for a sample that has changed nothing.
                    if !self.sample_sessions() {
                        continue;
                    }
                }
                Ok(()) = self.view.changed() => self.forget_deleted_secrets(),
                Ok(()) = self.config.changed() => {
                    self.forget_deleted_secrets();
                    self.scheduler.make_all_due(Instant::now());
                }
                Ok(()) = self.prober.targets.site.is_paused.changed() => self.scheduler.make_all_due(Instant::now()),
                Ok(()) = locks.changed() => {}
                () = sleep_until_deadline(due) => {}
            }

            due = self.reschedule(&mut locks);
        }

        reporting.shutdown().await;
    }

    /// Applies the latest config and locks, and starts the probes that are due. Returns when the
    /// schedule needs attention next.
    fn reschedule(&mut self, locks: &mut watch::Receiver<LockSet>) -> Option<Instant> {
        let view = self.view.borrow_and_update().clone();
        self.scheduler.locks.clone_from(&locks.borrow_and_update());
        self.apply_view(&view);
        drop(view);

        self.advance_schedule();
        self.next_due()
    }

    /// Applies the group's config.
    fn apply_view(&mut self, view: &GroupView) {
        for removed in self.scheduler.apply_config(view, Instant::now()) {
            // A gauge cannot be removed, so it is set to NaN.
            ::metrics::gauge!(metrics::RESOURCE_HEALTH, "resource" => removed.to_string())
                .set(f64::NAN);
        }

        if self.applied_revision.replace(view.state.revision) == Some(view.state.revision) {
            return;
        }

        let resources = view.state.config.resources.values();
        let targets = resources.flat_map(|resource| resource.targets());
        self.prober.targets.connections.retain(&targets.collect());
        self.prober.targets.resolved.mark_changed();
        self.prober.targets.states.mark_changed();
        self.publish_busy_targets();
    }

    /// Expires old results, publishes what has changed, and starts the probes that are due.
    fn advance_schedule(&mut self) {
        self.scheduler.expire_results(Instant::now());
        for name in self.scheduler.take_reset_resources() {
            self.update_health_gauge(&name);
        }

        self.publish_results(None);
        self.start_due_probes();
    }

    /// Keeps the value of a deleted secret from being used for a later secret of the same name.
    fn forget_deleted_secrets(&self) {
        let view = self.view.borrow().clone();
        let config = self.config.borrow().clone();
        let exists = |name: &Name| {
            view.state.secrets.contains_key(name) || config.secrets.local.contains_key(name)
        };
        logins::forget_deleted_secrets(exists);
        self.prober.applications.retain_secrets(exists);
    }

    /// Samples the open sessions, and returns whether the set of used targets or their occupancy
    /// has changed.
    fn sample_sessions(&mut self) -> bool {
        let in_use = self.prober.targets.connections.sample();
        if in_use == self.in_use {
            return false;
        }
        for freed in self
            .in_use
            .keys()
            .filter(|target| !in_use.contains_key(*target))
        {
            self.scheduler.recheck_if_unhealthy(freed, Instant::now());
        }
        self.in_use = in_use;
        self.publish_busy_targets();
        true
    }

    /// Reports the targets' addresses if they have changed.
    fn publish_addresses(&self) {
        let update = self.prober.targets.resolved.take_update(|| {
            let view = self.view.borrow().clone();
            view.state
                .config
                .resources
                .values()
                .flat_map(|resource| resource.targets())
                .cloned()
                .collect()
        });

        if let Some(addresses) = update {
            self.report
                .send_if_modified(|report| replace_if_changed(&mut report.addresses, addresses));
        }
    }

    /// Reports the failing targets if they have changed.
    fn publish_failing_targets(&self) {
        let view = self.view.borrow().clone();
        let resources = &view.state.config.resources;
        let update =
            self.prober
                .targets
                .states
                .take_update(|name: &Name| match resources.get(name) {
                    Some(resource) if view.state.selects(view.me, name) => Some(resource),
                    _ => None,
                });
        let Some(mut failing) = update else {
            return;
        };

        // Without health checks, nothing would notice that an unused target has recovered.
        failing.retain(|(name, _), _| {
            resources
                .get(name)
                .is_some_and(|resource| resource.probe != HealthCheckMode::Off)
        });

        self.report
            .send_if_modified(|report| replace_if_changed(&mut report.failing_targets, failing));
    }

    /// Reports each busy target for every resource that has it, since they all lead to the same
    /// device.
    fn publish_busy_targets(&self) {
        let view = self.view.borrow().clone();
        let mut busy = BusyTargets::new();
        for (name, resource) in &view.state.config.resources {
            for target in resource.targets() {
                if let Some(Some(occupancy)) = self.in_use.get(target) {
                    busy.insert((name.clone(), target.clone()), *occupancy);
                }
            }
        }

        self.report
            .send_if_modified(|report| replace_if_changed(&mut report.busy, busy));
    }

    /// Passes changed results on to the gateways and the metrics. `failure` is the cause of a check
    /// that has just failed.
    fn publish_results(&mut self, failure: Option<(Name, ConditionKind)>) {
        let results = self.prober.results.borrow_and_update();
        if !results.has_changed() {
            return;
        }

        self.report.send_modify(|report| {
            let before = report.causes.clone();
            report.causes.extend(failure);
            report.update(&results, now_ms());

            for (name, cause) in &before {
                if report.causes.get(name) != Some(cause) {
                    set_condition_gauge(name, *cause, f64::NAN);
                }
            }
            for (name, cause) in &report.causes {
                if before.get(name) != Some(cause) {
                    set_condition_gauge(name, *cause, 1.0);
                }
            }
        });
    }

    fn start_due_probes(&mut self) {
        while self.in_flight.len() < MAX_CONCURRENT_PROBES
            && let Some((name, spec)) = self.scheduler.take_due_probe(Instant::now())
        {
            let prober = self.prober.clone();
            self.in_flight.spawn(async move {
                let result = prober.probe_by_name(&name).await;
                let failure = result.err().map(ProbeFailure::from);
                CompletedProbe {
                    name,
                    spec,
                    failure,
                }
            });
        }
    }

    fn next_due(&self) -> Option<Instant> {
        // At the concurrency limit, wait for a probe to finish instead.
        if self.in_flight.len() < MAX_CONCURRENT_PROBES {
            self.scheduler.next_due()
        } else {
            None
        }
    }

    fn record_result(&mut self, probe: CompletedProbe) {
        let CompletedProbe {
            name,
            spec,
            failure,
        } = probe;
        let result = match &failure {
            Some(failure) => ProbeResult {
                evidence: failure.evidence,
                detail: &failure.detail,
            },
            None => ProbeResult::PASS,
        };

        let interval = self.config.borrow().health_check.interval;
        let now = Instant::now();
        let changed =
            self.scheduler
                .record_probe(&name, &spec, result, interval, now, rand::random());

        // Otherwise every pause would last up to one interval longer.
        if let Some(failure) = &failure
            && let Some(delay) = failure.retry_delay
        {
            self.scheduler.make_due_by(&name, now + delay);
        }

        tracing::trace!(resource = %name, success = result.evidence == CheckResult::Pass, "health check finished");
        if let Some(health) = changed {
            log_health_change(&name, health, result.detail);
        }
        self.update_health_gauge(&name);
        self.publish_results(failure.map(|failure| (name, failure.cause)));
    }

    fn record_dial_outcome(&mut self, outcome: &DialOutcome) {
        if let Some(health) = self.scheduler.record_dial_outcome(outcome, Instant::now()) {
            let detail = outcome.failure.as_deref().unwrap_or_default();
            log_health_change(&outcome.resource, health, detail);
        }
        self.update_health_gauge(&outcome.resource);
    }

    fn update_health_gauge(&self, name: &Name) {
        if let Some(health) = self.scheduler.health_of(name) {
            let gauge_value = match health {
                HealthState::Up => 1.0,
                HealthState::Suspect => 0.5,
                HealthState::Down => 0.0,
            };
            ::metrics::gauge!(metrics::RESOURCE_HEALTH, "resource" => name.to_string())
                .set(gauge_value);
        }
    }
}

fn log_health_change(name: &Name, health: HealthState, detail: &str) {
    if health == HealthState::Up {
        tracing::info!(resource = %name, "resource is healthy");
    } else {
        tracing::warn!(resource = %name, health = health.into_str(), error = detail, "resource is unhealthy");
    }
}

/// Stores `value`, and returns whether it differs from the previous one.
fn replace_if_changed<T: PartialEq>(current: &mut T, value: T) -> bool {
    let has_changed = *current != value;
    *current = value;
    has_changed
}

fn set_condition_gauge(resource: &Name, cause: ConditionKind, value: f64) {
    ::metrics::gauge!(metrics::RESOURCE_CONDITION, "resource" => resource.to_string(), "condition" => cause.code())
        .set(value);
}

/// After each config change, looks up the new targets that have no health checks. Otherwise
/// gateways would not know their addresses before the first session.
async fn resolve_unchecked_targets(prober: Prober) {
    let mut views = prober.targets.watch_view();
    let mut revision = None;
    loop {
        let view = views.borrow_and_update().clone();
        if revision.replace(view.state.revision) != Some(view.state.revision) {
            for (name, resource) in &view.state.config.resources {
                if resource.probe == HealthCheckMode::Off
                    && view.state.selects(view.me, name)
                    && let Some(target) = resource.target()
                    && prober.targets.resolved.is_unresolved(target)
                {
                    let time_limit = prober.config.borrow().health_check.timeout;
                    // The first session will report a failure.
                    let _ = prober.targets.check_allowed(target, time_limit).await;
                }
            }
        }

        drop(view);
        if views.changed().await.is_err() {
            return;
        }
    }
}

/// Proposes the health results that differ from the replicated state, until the checker or the
/// group stops.
async fn report_health_to_group(
    group: Group,
    mut results: watch::Receiver<HealthResults>,
    timeouts: HealthCheckTimeouts,
) {
    let mut views = group.watch_view();
    let mut backoff = Backoff::STANDARD;
    loop {
        let pending = scheduler::unreported_health_changes(
            &results.borrow_and_update(),
            &views.borrow_and_update(),
        );
        if pending.is_empty() {
            tokio::select! {
                Ok(()) = results.changed() => {}
                Ok(()) = views.changed() => {}
                else => return,
            }
            continue;
        }

        // Wait after the first change, so that others can be batched with it.
        sleep(timeouts.report_batch_delay).await;
        let changes = scheduler::unreported_health_changes(&results.borrow(), &views.borrow());
        if changes.is_empty() {
            continue;
        }

        let request = RequestId(rand::random());
        let error = match group
            .propose(request, GroupCommand::Health { changes }, timeouts.report)
            .await
        {
            Ok(Ok(_)) => {
                backoff = Backoff::STANDARD;
                continue;
            }
            Ok(Err(rejection)) => rejection.to_string(),
            Err(error) => error.to_string(),
        };

        tracing::debug!(
            error,
            "failed to report resource health to the group, retrying"
        );
        sleep(backoff.next_delay(rand::random())).await;
    }
}

/// Truncates an error message. The group would reject a whole report if one of its messages were
/// too long.
fn truncate_message(mut reason: String) -> String {
    reason.truncate(reason.floor_char_boundary(MAX_MESSAGE_LEN));
    reason
}
