//! Output of `warren sessions`, including each session's routing decisions.

use serde::Serialize;
use warren_api::{time, v1};

use super::{DisplayTime, non_empty};
use crate::output::{TableRow, TextPage, View};

#[derive(Debug, Serialize)]
pub(crate) struct SessionView {
    id: String,
    group: String,
    resource: String,
    caller_address: String,
    /// The caller's name, if it used a token or a dedicated port.
    caller_name: Option<String>,
    agent_id: Option<String>,
    agent_name: Option<String>,
    targets: Vec<String>,
    opened: DisplayTime,
    closed: DisplayTime,
    bytes_to_target: u64,
    bytes_to_caller: u64,
    outcome: String,
    message: String,
    trace_id: String,
    gateway: Option<String>,
    attempts: Vec<AttemptView>,
}

/// One attempt to open the session through an agent.
#[derive(Debug, Serialize)]
struct AttemptView {
    agent_id: Option<String>,
    agent_name: Option<String>,
    rule: String,
    result: String,
    /// Time from accepting the caller's connection to the start of this attempt.
    start_offset_us: u64,
    duration_us: u64,
    candidates: Vec<CandidateView>,
}

#[derive(Debug, Serialize)]
struct CandidateView {
    agent_id: String,
    agent_name: Option<String>,
    score: f64,
    sessions: u32,
    exclusion_reason: Option<String>,
}

impl From<v1::Session> for SessionView {
    fn from(session: v1::Session) -> Self {
        Self {
            id: session.id,
            group: session.group,
            resource: session.resource,
            caller_address: session.caller_address,
            caller_name: non_empty(session.caller_name),
            agent_id: non_empty(session.agent_id),
            agent_name: non_empty(session.agent_name),
            targets: session.targets,
            opened: DisplayTime::from(session.start_time),
            closed: DisplayTime::from(session.end_time),
            bytes_to_target: session.bytes_to_target,
            bytes_to_caller: session.bytes_to_caller,
            outcome: session.outcome,
            message: session.message,
            trace_id: session.trace_id,
            gateway: non_empty(session.gateway),
            attempts: session
                .attempts
                .into_iter()
                .map(AttemptView::from)
                .collect(),
        }
    }
}

impl From<v1::Attempt> for AttemptView {
    fn from(attempt: v1::Attempt) -> Self {
        let candidate = |v1::Candidate {
                             agent_id,
                             agent_name,
                             score,
                             sessions,
                             exclusion_reason,
                         }| CandidateView {
            agent_id,
            agent_name: non_empty(agent_name),
            score,
            sessions,
            exclusion_reason: non_empty(exclusion_reason),
        };
        Self {
            agent_id: non_empty(attempt.agent_id),
            agent_name: non_empty(attempt.agent_name),
            rule: attempt.rule,
            result: attempt.result,
            start_offset_us: time::to_micros(attempt.start_offset),
            duration_us: time::to_micros(attempt.duration),
            candidates: attempt.candidates.into_iter().map(candidate).collect(),
        }
    }
}

impl SessionView {
    /// `GROUP/RESOURCE`, or `unknown` for a rejected connection that named no resource.
    fn resource_label(&self) -> String {
        if self.resource.is_empty() {
            "unknown".to_owned()
        } else {
            format!("{}/{}", self.group, self.resource)
        }
    }
}

impl TableRow for SessionView {
    const COLUMNS: &'static [&'static str] = &[
        "ID", "RESOURCE", "CALLER", "AGENT", "OPENED", "SENT", "RECEIVED", "OUTCOME", "ATTEMPTS",
    ];

    fn cells(&self) -> Vec<String> {
        vec![
            self.id.clone(),
            self.resource_label(),
            self.caller_name
                .clone()
                .unwrap_or_else(|| self.caller_address.clone()),
            self.agent_name
                .clone()
                .or_else(|| self.agent_id.clone())
                .unwrap_or_default(),
            self.opened.relative(),
            format_bytes(self.bytes_to_target),
            format_bytes(self.bytes_to_caller),
            self.outcome.clone(),
            self.attempts.len().to_string(),
        ]
    }
}

impl View for SessionView {
    fn render(&self, page: &mut TextPage) {
        page.field("session", &self.id);
        page.field("resource", self.resource_label());
        let caller = match &self.caller_name {
            Some(name) => format!("{name} ({})", self.caller_address),
            None => self.caller_address.clone(),
        };
        page.field("caller", caller);
        if !self.targets.is_empty() {
            page.field("target", self.targets.join(" or "));
        }
        let agent = match (&self.agent_name, &self.agent_id) {
            (Some(name), Some(id)) => format!("{name} ({id})"),
            (_, id) => id.clone().unwrap_or_else(|| "none".into()),
        };
        page.field("agent", agent);
        page.field("opened", self.opened.absolute_and_relative());
        page.field("closed", self.closed.absolute_and_relative());
        page.field("caller to target", format_bytes(self.bytes_to_target));
        page.field("target to caller", format_bytes(self.bytes_to_caller));
        page.field("outcome", &self.outcome);
        page.field("detail", &self.message);
        page.field("trace ID", &self.trace_id);
        page.field("gateway", self.gateway.as_deref().unwrap_or("unknown"));
        let rows = self
            .attempts
            .iter()
            .enumerate()
            .flat_map(|(number, attempt)| attempt.rows(number + 1));
        page.table(
            &[
                "ATTEMPT", "AGENT", "SCORE", "SESSIONS", "DECISION", "DURATION",
            ],
            rows,
        );
    }
}

impl AttemptView {
    /// Returns one row per candidate agent. The selected agent's row shows the rule and the result.
    fn rows(&self, number: usize) -> Vec<Vec<String>> {
        let duration = format!("{:.1} ms", self.duration_us as f64 / 1e3);
        let chosen_row = |score: String, sessions: String| {
            let decision = format!("selected ({}): {}", self.rule, self.result);
            let agent = self
                .agent_name
                .clone()
                .or_else(|| self.agent_id.clone())
                .unwrap_or_default();
            vec![
                number.to_string(),
                agent,
                score,
                sessions,
                decision,
                duration.clone(),
            ]
        };
        let mut rows = Vec::new();
        for candidate in &self.candidates {
            let score = format!("{:.2}", candidate.score);
            let sessions = candidate.sessions.to_string();
            if Some(&candidate.agent_id) == self.agent_id.as_ref() {
                rows.push(chosen_row(score, sessions));
                continue;
            }
            let reason = candidate.exclusion_reason.as_ref();
            let decision = reason
                .map(|reason| format!("excluded: {reason}"))
                .unwrap_or_default();
            let agent = candidate
                .agent_name
                .clone()
                .unwrap_or_else(|| candidate.agent_id.clone());
            rows.push(vec![
                number.to_string(),
                agent,
                score,
                sessions,
                decision,
                String::new(),
            ]);
        }
        if rows.iter().all(|row| row[5].is_empty()) {
            rows.push(chosen_row(String::new(), String::new()));
        }
        rows
    }
}

/// Formats a byte count in binary units, such as `1.5 KiB`.
pub(crate) fn format_bytes(count: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut value = count as f64;
    let mut unit = 0;
    while value >= 1_024.0 && unit + 1 < UNITS.len() {
        value /= 1_024.0;
        unit += 1;
    }
    if unit == 0 {
        format!("{count} B")
    } else {
        format!("{value:.1} {}", UNITS[unit])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn session() -> SessionView {
        let candidate = |agent: &str, excluded: &str| v1::Candidate {
            agent_id: agent.into(),
            agent_name: agent.replace("agt", "agent"),
            score: 1.5,
            sessions: 2,
            exclusion_reason: excluded.into(),
        };
        let attempt = v1::Attempt {
            candidates: vec![candidate("agt-1", ""), candidate("agt-2", "draining")],
            agent_id: "agt-1".into(),
            agent_name: "agent-1".into(),
            rule: "p2c".into(),
            result: "ok".into(),
            duration: Some(time::duration(std::time::Duration::from_micros(900))),
            start_offset: Some(time::seconds(6)),
        };
        let session = v1::Session {
            id: "7".into(),
            outcome: "open".into(),
            attempts: vec![attempt],
            ..Default::default()
        };
        SessionView::from(session)
    }

    #[test]
    fn json_includes_routing_decisions() {
        let value = serde_json::to_value(session()).unwrap();
        assert_eq!(value["attempts"][0]["rule"], "p2c");
        assert_eq!(value["attempts"][0]["start_offset_us"], 6_000_000);
        assert_eq!(
            value["attempts"][0]["candidates"][1]["exclusion_reason"],
            "draining"
        );
        assert!(value["agent_id"].is_null() && value["closed"].is_null());
    }

    #[test]
    fn table_shows_selected_and_excluded_agents() {
        let mut page = TextPage::new(false);
        session().render(&mut page);
        let text = page.finish();
        assert!(
            text.contains("agent-1") && text.contains("agent-2") && !text.contains("agt-"),
            "{text}"
        );
        assert!(
            text.contains("selected (p2c): ok") && text.contains("excluded: draining"),
            "{text}"
        );
    }

    #[test]
    fn sizes_use_binary_units() {
        assert_eq!(format_bytes(1_023), "1023 B");
        assert_eq!(format_bytes(1_536), "1.5 KiB");
        assert_eq!(format_bytes(1 << 40), "1.0 TiB");
    }
}
