//! Recognizes the reports that change nothing but an agent's gauges.
//!
//! Each agent reports periodically, to every gateway that it has a tunnel to. Status shows the
//! new values, but no task has to visit the group for them.

use warren_api::{convert::Snapshot, v1::SelfReport};

/// One report in this many seconds counts as a change anyway, so that no result stays outdated.
const REFRESH_INTERVAL_S: u64 = 60;

/// Returns whether a healthy agent's `next` report says the same as its `previous` one.
pub(super) fn is_heartbeat(previous: &Snapshot, next: &Snapshot) -> bool {
    is_healthy(previous) && is_healthy(next) && without_gauges(previous) == without_gauges(next)
}

fn is_healthy(report: &Snapshot) -> bool {
    report.quorum && report.usage.unhealthy_metrics().next().is_none()
}

fn without_gauges(report: &Snapshot) -> Snapshot {
    let self_report = SelfReport {
        uptime_s: report.self_report.uptime_s / REFRESH_INTERVAL_S,
        time_ms: 0,
        resident_bytes: 0,
        tcp_stats: Vec::new(),
        cpu: None,
        memory: None,
        files: None,
        disk: None,
        ..report.self_report.clone()
    };
    Snapshot {
        self_report,
        usage: Default::default(),
        ..report.clone()
    }
}
