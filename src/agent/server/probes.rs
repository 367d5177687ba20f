//! Runs periodic health checks on every resource, and reports health changes to the group.
//!
//! A probe is subject to the same destination rules as a session. The agent reports the difference between
//! its own results and the replicated ones, so a proposal that is lost, superseded or cleared by a config
//! change is simply sent again.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::{
    sync::{mpsc, watch},
    task::JoinSet,
    time::sleep,
};
use tokio_util::sync::CancellationToken;
use warren_core::{
    backoff::Backoff,
    config::ResourceKind,
    group_view::GroupView,
    id::Name,
    state::{GroupCommand, HealthState, RequestId},
    target_health::CheckResult,
};
use warren_group::Group;

use crate::{
    applications::ApplicationClient,
    config::ReloadableConfig,
    logins::LoginClient,
    membership_task::current_view,
    metrics,
    targets::{DialOutcome, TargetDialer},
    time::sleep_until_deadline,
};

mod prober;
mod scheduler;

pub(crate) use prober::Prober;
use scheduler::ProbeScheduler;
pub(crate) use scheduler::{HealthResults, ProbeProgress};

/// Maximum number of concurrent probes. Further probes wait.
const MAX_CONCURRENT_PROBES: usize = 32;
/// Capacity of the queue of session dial outcomes. Further outcomes are dropped.
const DIAL_OUTCOME_QUEUE_LEN: usize = 64;
/// Health changes are batched for this long before they are reported.
const REPORT_BATCH_DELAY: Duration = Duration::from_secs(1);
/// Maximum length of a health error message, in bytes.
const MAX_MESSAGE_LEN: usize = 500;
/// Timeout for one health report to the group.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// The task that schedules health checks and reports their results.
#[derive(Debug)]
pub(crate) struct HealthChecker {
    group: Group,
    config: watch::Receiver<Arc<ReloadableConfig>>,
    view: watch::Receiver<Arc<GroupView>>,
    prober: Prober,
    scheduler: ProbeScheduler,
    in_flight: JoinSet<CompletedProbe>,
    dial_outcomes: mpsc::Receiver<DialOutcome>,
    progress: watch::Sender<ProbeProgress>,
}

/// The channels through which other components talk to the [`HealthChecker`].
#[derive(Debug, Clone)]
pub(crate) struct HealthCheckerChannels {
    /// Accepts the outcomes of session dials. Some are dropped under load.
    pub(crate) dial_outcomes: mpsc::Sender<DialOutcome>,
    /// The progress of health checks. Its revision advances once the group has recorded this agent's results
    /// for that config revision.
    pub(crate) progress: watch::Receiver<ProbeProgress>,
}

#[derive(Debug)]
struct CompletedProbe {
    name: Name,
    kind: ResourceKind,
    evidence: CheckResult,
    detail: String,
}

impl HealthChecker {
    pub(crate) fn new(
        group: Group,
        targets: TargetDialer,
        logins: LoginClient,
        applications: ApplicationClient,
        config: watch::Receiver<Arc<ReloadableConfig>>,
    ) -> (Self, HealthCheckerChannels) {
        let view = group.watch_view();
        let ((outcomes_tx, dial_outcomes), (progress, progress_rx)) =
            (mpsc::channel(DIAL_OUTCOME_QUEUE_LEN), watch::channel(ProbeProgress::default()));
        let (scheduler, in_flight) = (ProbeScheduler::default(), JoinSet::new());
        let prober = Prober { targets, logins, applications, config: config.clone() };
        let checker = Self { group, config, view, prober, scheduler, in_flight, dial_outcomes, progress };
        (checker, HealthCheckerChannels { dial_outcomes: outcomes_tx, progress: progress_rx })
    }

    /// Subscribes to this agent's own health results, which are available even without quorum.
    pub(crate) fn watch_results(&self) -> watch::Receiver<HealthResults> {
        self.scheduler.subscribe()
    }

    pub(crate) fn prober(&self) -> Prober {
        self.prober.clone()
    }

    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let mut reporting = JoinSet::new();
        reporting.spawn(report_health_to_group(
            self.group.clone(),
            self.scheduler.subscribe(),
            self.progress.clone(),
        ));
        loop {
            let view = self.view.borrow_and_update().clone();
            for removed in self.scheduler.apply_config(&view, Instant::now()) {
                // A gauge cannot be removed, so it is set to NaN.
                ::metrics::gauge!(metrics::RESOURCE_HEALTH, "resource" => removed.to_string()).set(f64::NAN);
            }
            drop(view);
            self.scheduler.expire_session_failures(Instant::now());
            for name in self.scheduler.take_reset_resources() {
                self.log_health_and_update_gauge(&name, None, "");
            }
            self.start_due_probes();
            let due = self.next_due();
            tokio::select! {
                () = stop.cancelled() => break,
                Some(probe) = self.in_flight.join_next() => {
                    if let Ok(probe) = probe {
                        self.record_result(probe);
                    }
                }
                Some(outcome) = self.dial_outcomes.recv() => {
                    let changed = self.scheduler.record_dial_outcome(&outcome, Instant::now());
                    self.log_health_and_update_gauge(&outcome.resource, changed, outcome.failure.as_deref().unwrap_or_default());
                }
                Ok(()) = self.view.changed() => {}
                Ok(()) = self.config.changed() => self.scheduler.make_all_due(Instant::now()),
                () = sleep_until_deadline(due) => {}
            }
        }
        reporting.shutdown().await;
    }

    fn start_due_probes(&mut self) {
        while self.in_flight.len() < MAX_CONCURRENT_PROBES
            && let Some((name, kind)) = self.scheduler.take_due_probe(Instant::now())
        {
            let prober = self.prober.clone();
            self.in_flight.spawn(async move {
                let (evidence, detail) = match prober.probe_by_name(&name).await {
                    Ok(()) => (CheckResult::Pass, String::new()),
                    Err(failure) => (failure.health_check_result(), truncate_message(failure.to_string())),
                };
                CompletedProbe { name, kind, evidence, detail }
            });
        }
    }

    fn next_due(&self) -> Option<Instant> {
        // At the concurrency limit, wait for a probe to finish instead.
        if self.in_flight.len() < MAX_CONCURRENT_PROBES { self.scheduler.next_due() } else { None }
    }

    fn record_result(&mut self, probe: CompletedProbe) {
        let CompletedProbe { name, kind, evidence, detail } = probe;
        let interval = self.config.borrow().probe_interval;
        let now = Instant::now();
        let changed =
            self.scheduler.record_probe(&name, &kind, evidence, &detail, interval, now, rand::random());
        tracing::trace!(resource = %name, success = evidence == CheckResult::Pass, "health check finished");
        self.log_health_and_update_gauge(&name, changed, &detail);
    }

    fn log_health_and_update_gauge(&self, name: &Name, changed: Option<HealthState>, detail: &str) {
        match changed {
            Some(HealthState::Up) => tracing::info!(resource = %name, "resource is healthy"),
            Some(health) => {
                tracing::warn!(resource = %name, health = health.as_str(), error = detail, "resource is unhealthy");
            }
            None => {}
        }
        if let Some(health) = self.scheduler.health_of(name) {
            let gauge_value = match health {
                HealthState::Up => 1.0,
                HealthState::Suspect => 0.5,
                HealthState::Down => 0.0,
            };
            ::metrics::gauge!(metrics::RESOURCE_HEALTH, "resource" => name.to_string()).set(gauge_value);
        }
    }
}

/// Proposes the health results that differ from the replicated state, until the checker or the group stops.
async fn report_health_to_group(
    group: Group,
    mut results: watch::Receiver<HealthResults>,
    progress: watch::Sender<ProbeProgress>,
) {
    let mut views = group.watch_view();
    let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10), Duration::ZERO);
    loop {
        let (pending, latest) = {
            let results = results.borrow_and_update();
            let pending = scheduler::unreported_health_changes(&results.health, &views.borrow_and_update());
            (pending, results.progress.clone())
        };
        progress.send_if_modified(|progress| {
            let revision = if pending.is_empty() { latest.revision } else { progress.revision };
            let previous = std::mem::replace(progress, ProbeProgress { revision, ..latest });
            previous != *progress
        });
        if pending.is_empty() {
            tokio::select! {
                Ok(()) = results.changed() => {}
                Ok(()) = views.changed() => {}
                else => return,
            }
            continue;
        }
        // Wait after the first change, so that others can be batched with it.
        sleep(REPORT_BATCH_DELAY).await;
        let changes = scheduler::unreported_health_changes(&results.borrow().health, &views.borrow());
        if changes.is_empty() {
            continue;
        }
        let (request, author) = (RequestId(rand::random()), format!("agent {}", current_view(&group).me));
        let error =
            match group.propose(request, &author, GroupCommand::Health { changes }, REPORT_TIMEOUT).await {
                Ok(Ok(_)) => {
                    backoff.record_uptime(Duration::ZERO);
                    continue;
                }
                Ok(Err(rejection)) => rejection.to_string(),
                Err(error) => error.to_string(),
            };
        tracing::debug!(error, "failed to report resource health to the group, retrying");
        sleep(backoff.next_delay(rand::random())).await;
    }
}

/// Truncates an error message. The group would reject a whole report if one of its messages were too long.
fn truncate_message(mut reason: String) -> String {
    reason.truncate(reason.floor_char_boundary(MAX_MESSAGE_LEN));
    reason
}

#[cfg(test)]
mod tests;
