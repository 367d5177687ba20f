//! Conditions, as status commands and lists show them.

use warren_api::{enum_names::ApiEnum, v1};
use warren_core::condition::ConditionKind;

use crate::output::TextPage;

/// What a condition is about. The command in its advice names this.
#[derive(Debug, Clone, Copy)]
pub enum AdviceSubject<'a> {
    Gateway,
    Group(&'a str),
    Agent { group: &'a str, id: &'a str },
    Resource { group: &'a str, name: &'a str },
}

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

/// Returns how to fix a condition, including the command if there is one.
fn advice(condition: &v1::Condition, subject: AdviceSubject<'_>) -> String {
    // A newer gateway may send a condition whose command this client does not know.
    let Some(kind) = ConditionKind::from_code(&condition.code) else {
        return condition.advice.clone();
    };

    match subject {
        AdviceSubject::Gateway => kind.advice_with_command("", ""),
        AdviceSubject::Group(group) => kind.advice_with_command(group, ""),
        AdviceSubject::Agent { group, id } => kind.advice_with_command(group, id),
        AdviceSubject::Resource { group, name } => kind.advice_with_command(group, name),
    }
}

/// Returns a condition and its [`advice`] on one line.
pub fn describe_condition(condition: &v1::Condition, subject: AdviceSubject<'_>) -> String {
    format!("{}; {}", condition.message, advice(condition, subject))
}

/// Adds each condition and its [`advice`] to the page, after a blank line. `title` says what they
/// are about.
pub(super) fn render_conditions(
    page: &mut TextPage,
    title: &str,
    conditions: &[v1::Condition],
    subject: AdviceSubject<'_>,
) {
    for condition in conditions {
        let severity = condition.severity().json_name();
        page.lines([
            String::new(),
            format!(
                "{severity}: {title}: {} [{}]",
                condition.message, condition.code
            ),
            format!("  fix: {}", advice(condition, subject)),
        ]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AGENT: AdviceSubject<'static> = AdviceSubject::Agent {
        group: "site",
        id: "agt-1",
    };

    #[test]
    fn advice_includes_the_command_for_the_subject() {
        let condition = |code: &str| v1::Condition {
            code: code.into(),
            advice: "wait".into(),
            ..Default::default()
        };
        let known = advice(&condition("replaced"), AGENT);
        assert!(known.contains("`warren agents revoke agt-1`"), "{known}");
        assert_eq!(advice(&condition("from_the_future"), AGENT), "wait");
    }
}
