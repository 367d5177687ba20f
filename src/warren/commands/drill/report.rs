//! The results of a drill, as a table or JSON.

use std::time::Duration;

use serde::Serialize;
use warren_api::v1;

use super::{DrillArgs, felt::Felt, ways::Ways};
use crate::output::{Page, View};

/// The longest acceptable time without a successful open, as documented in `docs/guides/groups.md`.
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
    /// Whether the impact on clients stayed within the limits and the agent recovered.
    ok: bool,
    opened: u64,
    failed: u64,
    /// Number of long-lived sessions that were interrupted.
    interrupted: u64,
    max_latency_ms: u64,
    /// Longest time without a successful open.
    max_gap_ms: u64,
    /// Time from the start of the outage until a new session succeeded.
    failover_ms: Option<u64>,
    /// Time from the end of the outage until the agent served again. `None` if it never did.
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

/// Rounds up, so that a nonzero duration is never reported as 0.
fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_micros().div_ceil(1_000)).unwrap_or(u64::MAX)
}
