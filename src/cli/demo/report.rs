//! The result of the demo's failover test, as JSON or a text summary.

use std::collections::BTreeMap;

use serde::Serialize;

use super::session_stats::SessionTotals;

/// Maximum number of unexpected failures to print.
const MAX_FAILURES_SHOWN: usize = 5;

/// The `--json` output. Scripts depend on these field names.
#[derive(Debug, Serialize)]
pub(super) struct FailoverReport {
    pub(super) members: usize,
    /// The name of the agent that is the Raft leader.
    pub(super) leader: String,
    pub(super) revision: u64,
    pub(super) sessions: SessionTotals,
    pub(super) spread: BTreeMap<String, u64>,
    pub(super) first_session_after_kill_ms: u64,
    pub(super) config_after_kill_ms: u64,
    pub(super) returned_ms: u64,
    #[serde(skip)]
    pub(super) killed: String,
}

impl FailoverReport {
    /// Returns one line with the totals, followed by the first few unexpected failures.
    pub(super) fn summary(&self) -> Vec<String> {
        let SessionTotals {
            opened,
            failed_open,
            cut_by_kill,
            unexpected_failures,
        } = &self.sessions;
        let totals = format!(
            "Result: {opened} connections opened, {failed_open} failed, {cut_by_kill} reset when {} was killed.",
            self.killed
        );
        let failures = unexpected_failures
            .iter()
            .take(MAX_FAILURES_SHOWN)
            .map(|failure| format!("  {failure}"));
        std::iter::once(totals).chain(failures).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_and_summary_formats_are_stable() {
        let report = FailoverReport {
            members: 3,
            leader: "agent-1".into(),
            revision: 4,
            sessions: SessionTotals {
                opened: 9,
                failed_open: 0,
                cut_by_kill: 2,
                unexpected_failures: Vec::new(),
            },
            spread: BTreeMap::from([("agent-1".into(), 5), ("agent-2".into(), 4)]),
            first_session_after_kill_ms: 3,
            config_after_kill_ms: 40,
            returned_ms: 900,
            killed: "agent-1".into(),
        };
        assert_eq!(
            serde_json::to_string(&report).unwrap(),
            r#"{"members":3,"leader":"agent-1","revision":4,"sessions":{"opened":9,"failed_open":0,"cut_by_kill":2},"spread":{"agent-1":5,"agent-2":4},"first_session_after_kill_ms":3,"config_after_kill_ms":40,"returned_ms":900}"#
        );
        assert_eq!(
            report.summary(),
            ["Result: 9 connections opened, 0 failed, 2 reset when agent-1 was killed."]
        );
    }
}
