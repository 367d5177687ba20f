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
    id::Name,
    judge::Evidence,
    state::{Command, RequestId, Verdict},
    view::GroupView,
};
use warren_group::Group;

use crate::{
    applications::Applications,
    config::Live,
    logins::Logins,
    membership::current_view,
    metrics,
    targets::{Heard, Targets},
    time::sleep_until_deadline,
};

mod board;
mod look;

use board::Board;
pub(crate) use board::{Findings, Looked};
pub(crate) use look::Looker;

/// Maximum number of concurrent probes. Further probes wait.
const PROBING_MAX: usize = 32;
/// Capacity of the queue of session dial outcomes. Further outcomes are dropped.
const HEARD_MAX: usize = 64;
/// Health changes are batched for this long before they are reported.
const GATHER: Duration = Duration::from_secs(1);
/// Maximum length of a health error message, in bytes.
const REASON_MAX: usize = 500;
/// Timeout for one health report to the group.
const REPORT_WITHIN: Duration = Duration::from_secs(5);

/// The task that schedules health checks and reports their results.
#[derive(Debug)]
pub(crate) struct Probes {
    group: Group,
    live: watch::Receiver<Arc<Live>>,
    view: watch::Receiver<Arc<GroupView>>,
    looker: Looker,
    board: Board,
    looking: JoinSet<Look>,
    heard: mpsc::Receiver<Heard>,
    looked: watch::Sender<Looked>,
}

/// The channels through which other components talk to the [`HealthChecker`].
#[derive(Debug, Clone)]
pub(crate) struct Ears {
    /// Accepts the outcomes of session dials. Some are dropped under load.
    pub(crate) heard: mpsc::Sender<Heard>,
    /// Advances to a config revision once the group has this agent's health results for it.
    pub(crate) looked: watch::Receiver<Looked>,
}

#[derive(Debug)]
struct Look {
    name: Name,
    kind: ResourceKind,
    evidence: Evidence,
    detail: String,
}

impl Probes {
    pub(crate) fn new(
        group: Group,
        targets: Targets,
        logins: Logins,
        applications: Applications,
        live: watch::Receiver<Arc<Live>>,
    ) -> (Self, Ears) {
        let view = group.watch();
        let ((hears, heard), (looked, seen)) = (mpsc::channel(HEARD_MAX), watch::channel(Looked::default()));
        let (board, looking) = (Board::default(), JoinSet::new());
        let looker = Looker { targets, logins, applications, live: live.clone(), view: view.clone() };
        let probes = Self { group, live, view, looker, board, looking, heard, looked };
        (probes, Ears { heard: hears, looked: seen })
    }

    /// Subscribes to this agent's own health results, which are available even without quorum.
    pub(crate) fn findings(&self) -> watch::Receiver<Findings> {
        self.board.findings()
    }

    pub(crate) fn looker(&self) -> Looker {
        self.looker.clone()
    }

    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let mut reporting = JoinSet::new();
        reporting.spawn(report(self.group.clone(), self.board.findings(), self.looked.clone()));
        loop {
            let view = self.view.borrow_and_update().clone();
            for gone in self.board.follow(&view, Instant::now()) {
                // A gauge cannot be removed, so it is set to NaN.
                ::metrics::gauge!(metrics::RESOURCE_HEALTH, "resource" => gone.to_string()).set(f64::NAN);
            }
            drop(view);
            self.board.forgive(Instant::now());
            for name in self.board.take_settled() {
                self.tell(&name, None, "");
            }
            self.begin_due();
            let due = self.next_due();
            tokio::select! {
                () = stop.cancelled() => break,
                Some(look) = self.looking.join_next() => {
                    if let Ok(look) = look {
                        self.judge(look);
                    }
                }
                Some(heard) = self.heard.recv() => {
                    let changed = self.board.hear(&heard, Instant::now());
                    self.tell(&heard.resource, changed, heard.failure.as_deref().unwrap_or_default());
                }
                Ok(()) = self.view.changed() => {}
                Ok(()) = self.live.changed() => self.board.look_at_all(Instant::now()),
                () = sleep_until_deadline(due) => {}
            }
        }
        reporting.shutdown().await;
    }

    fn begin_due(&mut self) {
        while self.looking.len() < PROBING_MAX
            && let Some((name, kind)) = self.board.take_due(Instant::now())
        {
            let looker = self.looker.clone();
            self.looking.spawn(async move {
                let (evidence, detail) = match looker.look(&name).await {
                    Ok(()) => (Evidence::Good, String::new()),
                    Err(failure) => (failure.evidence(), short(failure.to_string())),
                };
                Look { name, kind, evidence, detail }
            });
        }
    }

    fn next_due(&self) -> Option<Instant> {
        // At the concurrency limit, wait for a probe to finish instead.
        if self.looking.len() < PROBING_MAX { self.board.next_due() } else { None }
    }

    fn judge(&mut self, look: Look) {
        let Look { name, kind, evidence, detail } = look;
        let interval = self.live.borrow().probe_interval;
        let now = Instant::now();
        let changed = self.board.judge(&name, &kind, evidence, &detail, interval, now, rand::random());
        tracing::trace!(resource = %name, success = evidence == Evidence::Good, "health check finished");
        self.tell(&name, changed, &detail);
    }

    fn tell(&self, name: &Name, changed: Option<Verdict>, detail: &str) {
        match changed {
            Some(Verdict::Up) => tracing::info!(resource = %name, "resource is healthy"),
            Some(verdict) => {
                tracing::warn!(resource = %name, health = verdict.as_str(), error = detail, "resource is unhealthy");
            }
            None => {}
        }
        if let Some(verdict) = self.board.verdict(name) {
            let shown = match verdict {
                Verdict::Up => 1.0,
                Verdict::Suspect => 0.5,
                Verdict::Down => 0.0,
            };
            ::metrics::gauge!(metrics::RESOURCE_HEALTH, "resource" => name.to_string()).set(shown);
        }
    }
}

/// Proposes the health results that differ from the replicated state, until the checker or the group stops.
async fn report(group: Group, mut findings: watch::Receiver<Findings>, looked: watch::Sender<Looked>) {
    let mut views = group.watch();
    let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10), Duration::ZERO);
    loop {
        let (pending, found) = {
            let findings = findings.borrow_and_update();
            (board::differences(&findings.verdicts, &views.borrow_and_update()), findings.looked.clone())
        };
        looked.send_if_modified(|looked| {
            let revision = if pending.is_empty() { found.revision } else { looked.revision };
            let found = Looked { revision, ..found };
            let differs = found != *looked;
            *looked = found;
            differs
        });
        if pending.is_empty() {
            tokio::select! {
                Ok(()) = findings.changed() => {}
                Ok(()) = views.changed() => {}
                else => return,
            }
            continue;
        }
        // Wait after the first change, so that others can be batched with it.
        sleep(GATHER).await;
        let changes = board::differences(&findings.borrow().verdicts, &views.borrow());
        if changes.is_empty() {
            continue;
        }
        let (request, author) = (RequestId(rand::random()), format!("agent {}", current_view(&group).me));
        let error = match group.propose(request, &author, Command::Verdicts { changes }, REPORT_WITHIN).await
        {
            Ok(Ok(_)) => {
                backoff.connected_for(Duration::ZERO);
                continue;
            }
            Ok(Err(refusal)) => refusal.to_string(),
            Err(error) => error.to_string(),
        };
        tracing::debug!(error, "failed to report resource health to the group, retrying");
        sleep(backoff.next_wait(rand::random())).await;
    }
}

/// Truncates an error message. The group would reject a whole report if one of its messages were too long.
fn short(mut reason: String) -> String {
    reason.truncate(reason.floor_char_boundary(REASON_MAX));
    reason
}

#[cfg(test)]
mod tests;
