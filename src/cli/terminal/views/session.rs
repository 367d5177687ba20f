//! Output of `warren sessions`, including each session's routing decisions.

use warren_api::v1;

use super::or;
use crate::{
    output::{TableRow, TextPage, View, cells},
    timestamp::{long_time, millis, short_time},
};

const ATTEMPT_COLUMNS: &[&str] = &[
    "ATTEMPT", "AGENT", "SCORE", "SESSIONS", "DECISION", "DURATION",
];

impl TableRow for v1::Session {
    const COLUMNS: &'static [&'static str] = &[
        "ID", "RESOURCE", "CALLER", "AGENT", "OPENED", "SENT", "RECEIVED", "OUTCOME", "ATTEMPTS",
    ];

    fn cells(&self) -> Vec<String> {
        cells![
            self.id,
            describe_resource(self),
            or(&self.caller_name, &self.caller_address),
            or(&self.agent_name, &self.agent_id),
            short_time(self.start_time),
            format_bytes(self.bytes_to_target),
            format_bytes(self.bytes_to_caller),
            describe_outcome(self),
            self.attempts.len()
        ]
    }
}

impl View for v1::Session {
    fn render(&self, page: &mut TextPage) {
        page.field("session", &self.id);
        page.field("resource", describe_resource(self));
        page.field(
            "caller",
            name_with_detail(&self.caller_name, &self.caller_address),
        );
        page.field("target", self.targets.join(" or "));
        page.field(
            "agent",
            name_with_detail(&self.agent_name, or(&self.agent_id, "none")),
        );

        page.field("opened", long_time(self.start_time));
        page.field("closed", long_time(self.end_time));
        page.field("caller to target", format_bytes(self.bytes_to_target));
        page.field("target to caller", format_bytes(self.bytes_to_caller));
        if self.compression_ratio > 0.0 {
            page.field(
                "compression ratio",
                format!("{:.1}", self.compression_ratio),
            );
        }

        page.field("outcome", describe_outcome(self));
        page.field("activity", &self.activity);
        page.field("detail", &self.message);
        page.field("fix", &self.advice);
        page.field("trace ID", &self.trace_id);
        page.field("gateway", or(&self.gateway, "unknown"));

        let rows = self
            .attempts
            .iter()
            .zip(1..)
            .flat_map(|(attempt, number)| attempt_rows(attempt, number));
        page.table(ATTEMPT_COLUMNS, rows);
    }
}

/// `GROUP/RESOURCE`, or `unknown` for a rejected connection that named no resource.
fn describe_resource(session: &v1::Session) -> String {
    match session.resource.as_str() {
        "" => "unknown".to_owned(),
        resource => format!("{}/{resource}", session.group),
    }
}

fn describe_outcome(session: &v1::Session) -> String {
    match session.http_status {
        0 if session.activity == "streaming" => format!("{} (streaming)", session.outcome),
        0 => session.outcome.clone(),
        status => format!("{} (HTTP {status})", session.outcome),
    }
}

fn name_with_detail(name: &str, detail: &str) -> String {
    match name {
        "" => detail.to_owned(),
        _ => format!("{name} ({detail})"),
    }
}

/// Returns one row per candidate agent. The selected agent's row shows the rule and the result.
fn attempt_rows(attempt: &v1::Attempt, number: usize) -> Vec<Vec<String>> {
    let selected = format!("selected ({}): {}", attempt.rule, attempt.result);
    let duration = millis(attempt.duration);

    let mut rows = Vec::new();
    for candidate in &attempt.candidates {
        let agent = or(&candidate.agent_name, &candidate.agent_id);
        let mut row = cells![
            number,
            agent,
            format!("{:.2}", candidate.score),
            candidate.sessions
        ];
        row.extend(match candidate.exclusion_reason.as_str() {
            _ if candidate.agent_id == attempt.agent_id => cells![selected, duration],
            "" => cells!["", ""],
            reason => cells![format!("excluded: {reason}"), ""],
        });
        rows.push(row);
    }

    // An attempt can be forwarded to a peer gateway, or find no agent at all.
    if attempt
        .candidates
        .iter()
        .all(|candidate| candidate.agent_id != attempt.agent_id)
    {
        let agent = or(&attempt.agent_name, &attempt.agent_id);
        rows.push(cells![number, agent, "", "", selected, duration]);
    }
    rows
}

/// Formats a byte count in binary units, such as `1.5 KiB`.
pub(super) fn format_bytes(count: u64) -> String {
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
    use warren_api::time;

    use super::*;

    fn session() -> v1::Session {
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
        v1::Session {
            id: "7".into(),
            outcome: "open".into(),
            attempts: vec![attempt],
            ..Default::default()
        }
    }

    #[test]
    fn json_includes_routing_decisions() {
        let value = serde_json::to_value(session()).unwrap();
        assert_eq!(value["attempts"][0]["rule"], "p2c");
        assert_eq!(value["attempts"][0]["start_offset"], "6s");
        assert_eq!(
            value["attempts"][0]["candidates"][1]["exclusion_reason"],
            "draining"
        );
        assert!(value["agent_id"] == "" && value["end_time"].is_null());
    }

    #[test]
    fn table_shows_selected_and_excluded_agents() {
        let mut page = TextPage::plain();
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
