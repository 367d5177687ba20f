//! Checks for leaks of memory, file descriptors and sessions.

use std::time::Duration;

use warren_testkit::{Process, Site, poll_until, usage};

use crate::oracle::InvariantResult;

/// How soon the processes must release what they used during the faults.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);
/// Growth allowed beyond 10%, for bounded data that fills slowly (session records, the revision
/// history) and memory that the allocator retains.
const RESIDENT_SLACK: u64 = 12 << 20;
const FILES_SLACK: usize = 12;

/// What one process holds.
#[derive(Debug)]
pub(super) struct ProcessUsage {
    name: String,
    /// Anonymous resident memory, in bytes.
    resident: u64,
    files: usize,
}

impl ProcessUsage {
    fn measure(name: &str, process: &Process) -> Self {
        Self {
            name: name.to_owned(),
            resident: process.anonymous_rss_bytes(),
            files: usage::open_files(process.pid()),
        }
    }

    /// Returns whether this exceeds the baseline by more than 10% plus the slack.
    fn exceeds(&self, baseline: &Self) -> bool {
        self.resident > baseline.resident * 11 / 10 + RESIDENT_SLACK
            || self.files > baseline.files * 11 / 10 + FILES_SLACK
    }
}

/// Measures the gateway and each agent.
pub(super) fn measure(site: &Site) -> Vec<ProcessUsage> {
    let agents = site
        .agents
        .iter()
        .map(|agent| ProcessUsage::measure(&agent.name, &agent.process));
    agents
        .chain([ProcessUsage::measure("gateway", &site.gateway)])
        .collect()
}

/// Waits, still under load, until usage returns to the baseline.
pub(super) fn check_released(site: &Site, baseline: &[ProcessUsage]) -> InvariantResult {
    let mut changes = Vec::new();
    let mut violations = Vec::new();
    poll_until(RELEASE_TIMEOUT, || {
        changes.clear();
        violations.clear();
        for (now, before) in measure(site).iter().zip(baseline) {
            let change = format!(
                "{} from {} to {} MiB and {} to {} files",
                now.name,
                before.resident >> 20,
                now.resident >> 20,
                before.files,
                now.files
            );
            violations.extend(now.exceeds(before).then(|| change.clone()));
            changes.push(change);
        }
        violations.is_empty().then_some(())
    });
    InvariantResult::new(
        "memory and files are released",
        changes.join(", "),
        violations,
    )
}

/// Waits until the gateway reports no open sessions.
pub(super) fn check_sessions_closed(site: &mut Site) -> InvariantResult {
    let mut count_open = || site.gateway.metric("warren_gateway_sessions", "");
    let closed = poll_until(RELEASE_TIMEOUT, || (count_open() == 0.0).then_some(()));
    let left = closed
        .is_none()
        .then(|| format!("{} are open after {RELEASE_TIMEOUT:?}", count_open()));
    InvariantResult::new("no session outlives its caller", "", Vec::from_iter(left))
}
