//! The results of a drill, as a table or JSON.

use std::time::Duration;

use serde::Serialize;
use warren_api::v1;

use super::{
    DrillArgs, impact::ClientImpact, resource_selection::DrillTargets,
    stalled_sessions::StalledSession,
};
use crate::{
    output::{TextPage, View},
    views::ceil_millis,
};

/// The longest acceptable time without a successful open, as documented in `docs/guides/groups.md`.
const MAX_GAP: Duration = Duration::from_secs(5);

#[derive(Debug, Serialize)]
pub(super) struct DrillReport {
    group: String,
    disconnect: bool,
    duration_seconds: u32,
    rate: u32,
    resources: Vec<String>,
    skipped: Vec<SkippedResource>,
    /// The callers' sessions, on all resources, that were open when their agent was about to be
    /// disconnected.
    pub(super) stalled_sessions: Vec<StalledSession>,
    pub(super) agents: Vec<AgentDrillReport>,
}

#[derive(Debug, Serialize)]
struct SkippedResource {
    resource: String,
    reason: &'static str,
}

#[derive(Debug, Serialize)]
pub(super) struct AgentDrillReport {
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

impl DrillReport {
    pub(super) fn new(group: &str, args: &DrillArgs, targets: &DrillTargets) -> Self {
        Self {
            group: group.to_owned(),
            disconnect: args.disconnect,
            duration_seconds: args.duration,
            rate: args.rate,
            resources: targets
                .used
                .iter()
                .map(|target| target.name.clone())
                .collect(),
            skipped: targets
                .skipped
                .iter()
                .map(|(name, reason)| SkippedResource {
                    resource: name.clone(),
                    reason,
                })
                .collect(),
            stalled_sessions: Vec::new(),
            agents: Vec::new(),
        }
    }

    pub(super) fn passed(&self) -> bool {
        self.agents.iter().all(|member| member.ok)
    }
}

impl AgentDrillReport {
    pub(super) fn new(
        member: &v1::GroupMember,
        impact: ClientImpact,
        recovery_time: Option<Duration>,
    ) -> Self {
        let is_unaffected =
            impact.failed == 0 && impact.interrupted == 0 && impact.max_gap <= MAX_GAP;
        Self {
            id: member.id.clone(),
            name: member.name.clone(),
            ok: is_unaffected && impact.opened > 0 && recovery_time.is_some(),
            opened: impact.opened,
            failed: impact.failed,
            interrupted: impact.interrupted,
            max_latency_ms: ceil_millis(impact.max_latency),
            max_gap_ms: ceil_millis(impact.max_gap),
            failover_ms: impact.failover_time.map(ceil_millis),
            recovery_ms: recovery_time.map(ceil_millis),
            errors: impact.reasons,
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

impl View for DrillReport {
    fn render(&self, page: &mut TextPage) {
        let action = if self.disconnect {
            "disconnected"
        } else {
            "drained"
        };
        page.field("group", &self.group);
        page.field(
            "each agent",
            format!("{action} for {}s", self.duration_seconds),
        );
        page.field(
            "test sessions",
            format!("{} per second to {}", self.rate, self.resources.join(", ")),
        );
        let skipped: Vec<_> = self
            .skipped
            .iter()
            .map(|skipped| format!("{}: {}", skipped.resource, skipped.reason))
            .collect();
        page.field("skipped", skipped.join("\n"));
        if !self.stalled_sessions.is_empty() {
            page.field("stalled sessions", self.stalled_sessions.len());
        }
        let columns = [
            "AGENT",
            "OPENED",
            "FAILED",
            "INTERRUPTED",
            "MAX LATENCY",
            "MAX GAP",
            "FAILOVER",
            "RECOVERY",
        ];
        page.table(&columns, self.agents.iter().map(AgentDrillReport::cells));
        let errors = self
            .agents
            .iter()
            .flat_map(|agent| agent.errors.iter().map(move |e| (&agent.name, e)));
        let reasons: Vec<_> = errors
            .map(|(name, error)| format!("{name}: {error}"))
            .collect();
        if !reasons.is_empty() {
            page.lines([""]);
            page.lines(reasons);
        }
    }
}
