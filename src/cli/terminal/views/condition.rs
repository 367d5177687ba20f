//! Conditions, as status commands and lists show them.

use warren_api::{enum_names::ApiEnum, v1};
use warren_core::condition::ConditionKind;

use crate::output::TextPage;

/// Returns whether an agent with these tunnels and conditions is connected to any gateway.
pub fn is_agent_online(tunnels: u32, conditions: &[v1::Condition]) -> bool {
    tunnels > 0 || has_condition(conditions, ConditionKind::ViaPeerGateway)
}

/// Formats an agent's number of tunnels, which counts only those to the gateway that has answered.
pub(super) fn describe_tunnels(tunnels: u32, conditions: &[v1::Condition]) -> String {
    match tunnels {
        0 if is_agent_online(tunnels, conditions) => "via peer".to_owned(),
        _ => tunnels.to_string(),
    }
}

pub(super) fn has_condition(conditions: &[v1::Condition], kind: ConditionKind) -> bool {
    conditions
        .iter()
        .any(|condition| condition.code == kind.code())
}

/// Returns how to fix a condition, including the command if there is one. `subject` is an agent's
/// ID, a resource's name or empty.
fn advice(condition: &v1::Condition, group: &str, subject: &str) -> String {
    match ConditionKind::from_code(&condition.code) {
        Some(kind) => kind.advice_with_command(group, subject),
        // A newer gateway may send a condition whose command this client does not know.
        None => condition.advice.clone(),
    }
}

/// Returns a condition and its [`advice`] on one line.
pub fn describe_condition(condition: &v1::Condition, group: &str, subject: &str) -> String {
    format!(
        "{}; {}",
        condition.message,
        advice(condition, group, subject)
    )
}

/// Adds each condition and its [`advice`] to the page, after a blank line. `title` says what they
/// are about.
pub(super) fn render_conditions(
    page: &mut TextPage,
    title: &str,
    conditions: &[v1::Condition],
    group: &str,
    subject: &str,
) {
    for condition in conditions {
        let severity = condition.severity().json_name();
        page.lines([
            String::new(),
            format!(
                "{severity}: {title}: {} [{}]",
                condition.message, condition.code
            ),
            format!("  fix: {}", advice(condition, group, subject)),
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
        let known = advice(&condition("replaced"), "site", "agt-1");
        assert!(known.contains("`warren agents revoke agt-1`"), "{known}");
        assert_eq!(
            advice(&condition("from_the_future"), "site", "agt-1"),
            "wait"
        );
    }
}
