//! What a drill has shown, for people and programs.

use std::time::Duration;

use serde::Serialize;
use warren_api::v1;

use super::{DrillArgs, felt::Felt, ways::Ways};
use crate::output::{Page, View};

/// No caller should be without a session for longer. `docs/guides/groups.md` promises it.
const GAP_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Serialize)]
pub(super) struct Report {
    group: String,
    disconnect: bool,
    duration_seconds: u32,
    rate: u32,
    resources: Vec<String>,
    skipped: Vec<Skipped>,
    pub(super) agents: Vec<MemberReport>,
}

#[derive(Debug, Serialize)]
struct Skipped {
    resource: String,
    reason: &'static str,
}

#[derive(Debug, Serialize)]
pub(super) struct MemberReport {
    id: String,
    name: String,
    /// Whether callers felt no more than they should.
    ok: bool,
    opened: u64,
    failed: u64,
    /// Sessions that were open before, and broke.
    interrupted: u64,
    max_latency_ms: u64,
    /// Longest time without a success.
    max_gap_ms: u64,
    /// From the cut to the first success of a session that began after it.
    failover_ms: Option<u64>,
    /// From the end of its time to its return; `None` if it did not return.
    recovery_ms: Option<u64>,
    errors: Vec<String>,
}

impl Report {
    pub(super) fn new(group: &str, args: &DrillArgs, ways: &Ways) -> Self {
        Self {
            group: group.to_owned(),
            disconnect: args.disconnect,
            duration_seconds: args.duration,
            rate: args.rate,
            resources: ways.used.iter().map(|way| way.name.clone()).collect(),
            skipped: ways
                .spared
                .iter()
                .map(|(name, reason)| Skipped { resource: name.clone(), reason })
                .collect(),
            agents: Vec::new(),
        }
    }

    pub(super) fn is_kept(&self) -> bool {
        self.agents.iter().all(|member| member.ok)
    }
}

impl MemberReport {
    pub(super) fn new(member: &v1::GroupMember, felt: Felt, back: Option<Duration>) -> Self {
        let is_calm = felt.failed == 0 && felt.cut == 0 && felt.gap <= GAP_MAX;
        Self {
            id: member.id.clone(),
            name: member.name.clone(),
            ok: is_calm && felt.opened > 0 && back.is_some(),
            opened: felt.opened,
            failed: felt.failed,
            interrupted: felt.cut,
            max_latency_ms: millis(felt.slowest),
            max_gap_ms: millis(felt.gap),
            failover_ms: felt.next.map(millis),
            recovery_ms: back.map(millis),
            errors: felt.reasons,
        }
    }

    fn cells(&self) -> Vec<String> {
        let time = |ms: u64| format!("{ms} ms");
        vec![
            self.name.clone(),
            self.opened.to_string(),
            self.failed.to_string(),
            self.interrupted.to_string(),
            time(self.max_latency_ms),
            time(self.max_gap_ms),
            self.failover_ms.map(time).unwrap_or_default(),
            self.recovery_ms.map_or_else(|| "never".to_owned(), time),
        ]
    }
}

impl View for Report {
    fn page(&self, page: &mut Page) {
        let how = if self.disconnect { "disconnected" } else { "drained" };
        page.field("group", &self.group);
        page.field("each agent", format!("{how} for {}s", self.duration_seconds));
        page.field("test sessions", format!("{} per second to {}", self.rate, self.resources.join(", ")));
        let skipped: Vec<_> =
            self.skipped.iter().map(|skipped| format!("{}: {}", skipped.resource, skipped.reason)).collect();
        page.field("skipped", skipped.join("\n"));
        let columns =
            ["AGENT", "OPENED", "FAILED", "INTERRUPTED", "MAX LATENCY", "MAX GAP", "FAILOVER", "RECOVERY"];
        page.table(&columns, self.agents.iter().map(MemberReport::cells));
        let reasons = self
            .agents
            .iter()
            .flat_map(|member| member.errors.iter().map(move |why| format!("{}: {why}", member.name)));
        let reasons: Vec<_> = reasons.collect();
        if !reasons.is_empty() {
            page.lines([""]);
            page.lines(reasons);
        }
    }
}

/// Rounded up, so that no time becomes 0.
fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_micros().div_ceil(1_000)).unwrap_or(u64::MAX)
}
