//! Checks for leaks of memory, file descriptors and sessions.

use std::{
    fs,
    time::{Duration, Instant},
};

use warren_testkit::{Process, http, poll_until};

use super::cluster::ChaosCluster;

/// How soon the processes must release what they used during the faults.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);
/// Growth allowed beyond 10%, for bounded data that fills slowly (session records, the revision
/// history) and memory that the allocator retains.
const RESIDENT_SLACK: u64 = 12 << 20;
const FILES_SLACK: usize = 12;

/// The usage of each process, by its name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ClusterUsage(pub(super) Vec<(String, ProcessUsage)>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ProcessUsage {
    /// Anonymous resident memory, in bytes.
    pub(super) resident: u64,
    pub(super) files: usize,
}

impl ClusterUsage {
    pub(super) fn measure(cluster: &mut ChaosCluster) -> Self {
        let agents = cluster
            .site
            .agents
            .iter()
            .map(|agent| (agent.name.clone(), ProcessUsage::measure(&agent.process)));
        Self(
            [(
                "gateway".to_owned(),
                ProcessUsage::measure(&cluster.site.gateway),
            )]
            .into_iter()
            .chain(agents)
            .collect(),
        )
    }

    /// Describes the processes whose usage exceeds the baseline by more than 10% plus the slack.
    fn excess_over(&self, before: &Self) -> Option<String> {
        let grown = self
            .0
            .iter()
            .zip(&before.0)
            .filter(|((_, now), (_, baseline))| {
                now.resident > baseline.resident * 11 / 10 + RESIDENT_SLACK
                    || now.files > baseline.files * 11 / 10 + FILES_SLACK
            });
        let messages: Vec<_> = grown
            .map(|((name, now), (_, baseline))| {
                format!(
                    "{name} holds {} MiB and {} files after {} MiB and {} before",
                    now.resident >> 20,
                    now.files,
                    baseline.resident >> 20,
                    baseline.files
                )
            })
            .collect();
        (!messages.is_empty()).then(|| messages.join(", "))
    }
}

impl ProcessUsage {
    fn measure(process: &Process) -> Self {
        let files = fs::read_dir(format!("/proc/{}/fd", process.pid())).map_or(0, Iterator::count);
        Self {
            resident: process.anonymous_rss_bytes(),
            files,
        }
    }
}

/// Waits, still under load, until usage returns to the baseline. Returns the usage and any
/// remaining excess.
pub(super) fn wait_for_baseline(
    cluster: &mut ChaosCluster,
    before: &ClusterUsage,
) -> (ClusterUsage, Option<String>) {
    let recovered = poll_until(RELEASE_TIMEOUT, || {
        let usage = ClusterUsage::measure(cluster);
        usage.excess_over(before).is_none().then_some(usage)
    });
    match recovered {
        Some((usage, _)) => (usage, None),
        None => {
            let usage = ClusterUsage::measure(cluster);
            let excess = usage
                .excess_over(before)
                .map(|excess| format!("not released within {RELEASE_TIMEOUT:?}: {excess}"));
            (usage, excess)
        }
    }
}

/// Waits until the gateway reports no open sessions. Returns an error message on timeout.
pub(super) fn wait_for_no_sessions(cluster: &mut ChaosCluster) -> Option<String> {
    let address = cluster.site.gateway.address("metrics");
    let sessions = || {
        let (_, text) = http::get(address, "/metrics").ok()?;
        Some(http::sum_samples(&text, "warren_gateway_sessions", ""))
    };
    let started = Instant::now();
    let drained = poll_until(RELEASE_TIMEOUT, || sessions().filter(|open| *open == 0.0));
    drained.is_none().then(|| {
        format!(
            "sessions are left {:?} after the last caller: {:?}",
            started.elapsed(),
            sessions()
        )
    })
}
