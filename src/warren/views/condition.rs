//! Conditions, as status commands and lists show them.

use serde::Serialize;
use warren_api::{enum_names::ApiEnum, v1};
use warren_core::status::ConditionKind;

use crate::output::TextPage;

#[derive(Debug, Serialize)]
pub(crate) struct ConditionView {
    code: String,
    severity: String,
    message: String,
    /// How to fix it, including the command if there is one.
    advice: String,
}

/// Returns whether an agent with these tunnels and conditions is connected to any gateway.
pub(crate) fn is_agent_online(tunnels: u32, conditions: &[v1::Condition]) -> bool {
    tunnels > 0
        || conditions
            .iter()
            .any(|condition| condition.code == ConditionKind::ViaPeerGateway.code())
}

impl ConditionView {
    /// Converts the conditions of `subject`, which is an agent's ID, a resource's name or empty.
    pub(crate) fn list(conditions: &[v1::Condition], group: &str, subject: &str) -> Vec<Self> {
        let convert = |condition: &v1::Condition| {
            let v1::Condition {
                code,
                message,
                advice,
                ..
            } = condition.clone();
            let severity = condition.severity().json_name();
            // A newer gateway may send a condition whose command this client does not know.
            let kind = ConditionKind::from_code(&code);
            let advice = kind.map_or(advice, |kind| kind.advice_with_command(group, subject));
            Self {
                code,
                severity,
                message,
                advice,
            }
        };
        conditions.iter().map(convert).collect()
    }

    /// Returns the condition and its advice on one line.
    pub(crate) fn describe(&self) -> String {
        format!("{}; {}", self.message, self.advice)
    }
}

/// Adds each condition and its advice to the page, after a blank line. `subject` says what they are
/// about.
pub(super) fn render_conditions(page: &mut TextPage, subject: &str, conditions: &[ConditionView]) {
    for ConditionView {
        code,
        severity,
        message,
        advice,
    } in conditions
    {
        page.lines([
            String::new(),
            format!("{severity}: {subject}: {message} [{code}]"),
            format!("  fix: {advice}"),
        ]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_includes_the_command_for_the_subject() {
        let condition = |code: &str| v1::Condition {
            code: code.into(),
            advice: "wait".into(),
            ..Default::default()
        };
        let views = ConditionView::list(
            &[condition("replaced"), condition("from_the_future")],
            "site",
            "agt-1",
        );
        assert!(
            views[0].advice.contains("`warren agents revoke agt-1`"),
            "{views:?}"
        );
        assert_eq!(views[1].advice, "wait");
    }
}
