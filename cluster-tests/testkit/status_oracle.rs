//! Compares what gateways report about each resource with what its callers saw.
//!
//! The oracle knows nothing about faults. It watches every gateway and [`SessionLoad`] that its
//! thread starts, and matches sessions to resources by their port.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    sync::{Arc, Mutex, Weak},
    thread::{self, ThreadId},
    time::Duration,
};

use serde_json::Value;

use crate::{
    Site,
    load::SessionLoad,
    target,
    thread_group::lock,
    wait::{sleep, uptime},
};

/// The resource of [`StatusOracle::with_canary`].
pub const CANARY: &str = "canary";
const CANARY_CALLERS: usize = 4;
/// How long status may lag behind the callers.
pub(crate) const MAX_LAG: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A session that takes longer may have waited out an outage.
const MAX_PROMPT_OPEN: Duration = Duration::from_secs(2);

thread_local! {
    static CURRENT: RefCell<Witness> = RefCell::default();
}

/// Collects evidence until it is dropped.
#[derive(Debug)]
pub struct StatusOracle(Arc<Mutex<StatusEvidence>>);

/// Adds to an oracle's evidence from any thread. Does nothing if there is no oracle.
#[derive(Debug, Clone, Default)]
pub struct Witness(Weak<Mutex<StatusEvidence>>);

/// What an oracle has found.
#[derive(Debug, Default)]
pub struct StatusFindings {
    /// The numbers of reports that were made while most sessions failed, and while none did.
    pub during_outage: usize,
    pub during_service: usize,
    pub violations: Vec<String>,
}

/// What a caller got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallResult {
    Served,
    /// Refused, reset or closed without a response, or HTTP status 502 to 504. Status must show
    /// these.
    Failed,
    /// Anything else, such as a timeout or the application's own error. Status need not show these.
    Unclear,
}

impl CallResult {
    pub fn from_error(error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => Self::Unclear,
            _ => Self::Failed,
        }
    }

    pub const fn from_http_status(status: u16) -> Self {
        match status {
            ..400 => Self::Served,
            502..=504 => Self::Failed,
            _ => Self::Unclear,
        }
    }
}

/// By port. Times are uptimes.
#[derive(Debug, Default)]
struct StatusEvidence {
    calls: BTreeMap<u16, Vec<Call>>,
    reports: Vec<Report>,
    wants_canary: bool,
    /// The thread that polls each gateway address.
    watchers: BTreeMap<SocketAddr, ThreadId>,
}

#[derive(Debug)]
struct Call {
    started: Duration,
    ended: Duration,
    result: CallResult,
}

#[derive(Debug)]
struct Report {
    port: u16,
    at: Duration,
    /// When the gateway last failed to answer. It cannot know of the callers that it refused while it
    /// was dead, so its lag counts from then.
    silent_at: Duration,
    is_healthy: bool,
    is_critical: bool,
    is_canary: bool,
    text: String,
}

impl StatusOracle {
    /// Starts watching what the calling thread starts from now on.
    pub fn start() -> Self {
        let evidence = Arc::default();
        CURRENT.set(Witness(Arc::downgrade(&evidence)));
        Self(evidence)
    }

    /// Adds an echo resource and its callers to the first site whose members are ready, so that
    /// reports are judged while the test itself has no callers.
    pub fn with_canary(self, wants_canary: bool) -> Self {
        lock(&self.0).wants_canary = wants_canary;
        self
    }

    /// Judges the reports so far. Let the callers finish first.
    pub fn check(&self) -> StatusFindings {
        let evidence = lock(&self.0);
        let mut findings = StatusFindings::default();
        // An outage may have ended just before the first session, which the oracle cannot know.
        let mut settled = BTreeSet::new();
        for report in &evidence.reports {
            let calls = evidence
                .calls
                .get(&report.port)
                .map_or(&[][..], Vec::as_slice);
            let lag = if report.is_critical {
                MAX_LAG
            } else {
                Duration::ZERO
            };
            if calls
                .first()
                .is_some_and(|first| first.started + lag <= report.at)
            {
                settled.insert(report.port);
            }
            let violation = if have_most_failed(calls, report.at) {
                findings.during_outage += 1;
                (report.is_healthy && report.at >= report.silent_at + MAX_LAG)
                    .then_some("healthy while most sessions failed")
            } else if settled.contains(&report.port)
                && have_all_succeeded(calls, report.at, report.is_canary)
            {
                findings.during_service += 1;
                report
                    .is_critical
                    .then_some("critical while no session failed")
            } else {
                None
            };
            let Report { at, text, .. } = report;
            findings
                .violations
                .extend(violation.map(|what| format!("{what}, at {at:.1?}: {text}")));
        }
        findings
    }

    /// Like [`Self::check`], but panics if there is a violation.
    #[expect(clippy::print_stderr, reason = "shows how much was checked")]
    pub fn assert_holds(&self) {
        let findings = self.check();
        assert!(findings.violations.is_empty(), "{findings:#?}");
        eprintln!("{}", findings.describe());
    }
}

impl StatusFindings {
    pub fn describe(&self) -> String {
        format!(
            "status reports: {} during an outage, {} without a failure",
            self.during_outage, self.during_service
        )
    }
}

impl Witness {
    /// Returns the witness of the calling thread's oracle.
    pub fn current() -> Self {
        CURRENT.with_borrow(Self::clone)
    }

    /// See [`StatusOracle::with_canary`].
    pub(crate) fn start_canary(&self, site: &Site, members: usize) -> Option<SessionLoad> {
        let evidence = self.0.upgrade()?;
        let is_wanted = std::mem::take(&mut lock(&evidence).wants_canary);
        is_wanted.then(|| {
            let port = site.create_resource(CANARY, target::echo());
            site.wait_for_members(members);
            SessionLoad::opens(port, CANARY_CALLERS, POLL_INTERVAL)
        })
    }

    /// Records that a session has just had its first response, or has failed.
    pub fn record_call(&self, address: SocketAddr, started: Duration, result: CallResult) {
        if let Some(evidence) = self.0.upgrade() {
            let call = Call {
                started,
                ended: uptime(),
                result,
            };
            lock(&evidence)
                .calls
                .entry(address.port())
                .or_default()
                .push(call);
        }
    }

    /// Polls a group's status at one gateway, from the first session until the oracle is dropped or
    /// the gateway gets another watcher.
    pub fn watch_gateway(
        self,
        gateway: SocketAddr,
        read: impl Fn() -> Option<Value> + Send + 'static,
    ) {
        let Some(evidence) = self.0.upgrade() else {
            return;
        };

        // The new thread needs this lock, so it cannot look for its ID too early.
        let mut evidence = lock(&evidence);
        let watcher = thread::spawn(move || self.poll_status(gateway, read));
        evidence.watchers.insert(gateway, watcher.thread().id());
    }

    fn poll_status(&self, gateway: SocketAddr, read: impl Fn() -> Option<Value>) {
        // A restarted gateway gets a new watcher, which has not seen the outage.
        let mut silent_at = uptime();

        while let Some(evidence) = self.0.upgrade() {
            // The old watcher's connection would look like a leak in the restarted gateway.
            if lock(&evidence).watchers[&gateway] != thread::current().id() {
                return;
            }

            let has_calls = !lock(&evidence).calls.is_empty();
            if has_calls {
                match read() {
                    Some(status) => {
                        let parse = |one| Report::parse(gateway, silent_at, &status, one);
                        let reports = items(&status["resources"]).filter_map(parse);
                        lock(&evidence).reports.extend(reports);
                    }
                    None => silent_at = uptime(),
                }
            }

            drop(evidence);
            sleep(POLL_INTERVAL);
        }
    }
}

impl Report {
    fn parse(
        gateway: SocketAddr,
        silent_at: Duration,
        group: &Value,
        resource: &Value,
    ) -> Option<Self> {
        // Another resource's failure may be what makes the group critical.
        let is_explained = items(&group["resources"]).any(|one| one["severity"] == "critical");
        let subjects = items(&group["members"])
            .chain([resource])
            .chain((!is_explained).then_some(group));
        let mut rated = subjects.flat_map(|one| items(&one["conditions"]).chain([one]));
        let is_healthy = |one: &Value| one["state"] == "healthy" || one["state"] == "at_risk";
        Some(Self {
            port: resource["listen"]
                .as_str()?
                .rsplit(':')
                .next()?
                .parse()
                .ok()?,
            at: uptime(),
            silent_at,
            is_healthy: is_healthy(resource) || is_healthy(group) && resource["state"] != "unknown",
            is_critical: rated.any(|one| one["severity"] == "critical"),
            is_canary: resource["name"] == CANARY,
            text: format!(
                "{gateway} says {} of {}, and {} of its group",
                resource["reason"], resource["name"], group["reason"]
            ),
        })
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Returns whether most sessions failed in each third of the [`MAX_LAG`] before `at`, and some
/// before that.
fn have_most_failed(calls: &[Call], at: Duration) -> bool {
    let step = MAX_LAG / 3;
    (0..4).all(|back| {
        let period = at.saturating_sub(step * (back + 1))..at.saturating_sub(step * back);
        let ended = calls.iter().filter(|call| period.contains(&call.ended));
        let (failed, others): (Vec<&Call>, _) =
            ended.partition(|call| call.result == CallResult::Failed);
        failed.len() > if back < 3 { others.len() } else { 0 }
    })
}

/// Returns whether sessions succeeded just before and after `at`, and none failed near it.
/// The canary's callers never pause, so a brief failure excuses only the reports close to it.
fn have_all_succeeded(calls: &[Call], at: Duration, is_canary: bool) -> bool {
    let within = |margin| {
        calls
            .iter()
            .filter(move |call| call.ended + margin >= at && call.started <= at + margin)
    };
    let is_bad = |call: &&Call| {
        call.result != CallResult::Served || call.ended - call.started >= MAX_PROMPT_OPEN
    };
    let is_brief = is_canary && within(MAX_LAG).filter(is_bad).count() < 3;
    let near = || within(if is_brief { POLL_INTERVAL } else { MAX_LAG });
    !near().any(|call| is_bad(&call))
        && near().any(|call| call.ended < at)
        && near().any(|call| (at..at + POLL_INTERVAL).contains(&call.started))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_watcher_of_a_gateway_ends_only_its_earlier_watcher() {
        let _oracle = StatusOracle::start();
        let clients = [2, 1, 1, 1].map(|port| {
            let client = Arc::new(None);
            let weak = Arc::downgrade(&client);
            let gateway = ([127, 0, 0, 1], port).into();
            Witness::current().watch_gateway(gateway, move || (*client).clone());
            weak
        });

        crate::eventually("the replaced watchers have ended", MAX_LAG, || {
            let is_open = clients.each_ref().map(|client| client.strong_count() > 0);
            (is_open == [true, false, false, true]).then_some(())
        });
    }

    #[test]
    fn report_must_match_the_callers_once_status_has_had_time() {
        // Sessions fail from 40 s on.
        let calls = (0..80).map(Duration::from_secs).map(|at| Call {
            started: at,
            ended: at,
            result: if at.as_secs() < 40 {
                CallResult::Served
            } else {
                CallResult::Failed
            },
        });
        let oracle = StatusOracle::start();
        lock(&oracle.0).calls.insert(1, calls.collect());
        for (second, silent_at, is_healthy, violations) in [
            (10, 0, true, 0),
            (10, 0, false, 0),
            (20, 0, false, 1),
            (50, 0, true, 0),
            (56, 0, true, 1),
            (56, 0, false, 0),
            (56, 50, true, 0),
            (66, 50, true, 1),
        ] {
            let at = Duration::from_secs(second);
            lock(&oracle.0).reports = vec![Report {
                port: 1,
                at,
                silent_at: Duration::from_secs(silent_at),
                is_healthy,
                is_critical: !is_healthy,
                is_canary: false,
                text: String::new(),
            }];
            assert_eq!(oracle.check().violations.len(), violations, "{second}");
        }
    }
}
