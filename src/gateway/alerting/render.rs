//! Renders notifications as plain text: the alerts, their start times, their impact and the next
//! step.

use std::fmt::Write;

use crate::{
    AlertKind,
    alert::format_time,
    alert_tracker::FiredAlert,
    outbox::{GroupChanges, Notification},
};

/// Maximum number of groups for a detailed notification. With more, each group gets one summary
/// line.
const MAX_DETAILED_GROUPS: usize = 5;
const MAX_SUMMARY_LINES: usize = 20;
/// Maximum number of alerts listed in each section of a group.
const MAX_LISTED_ALERTS: usize = 10;

/// Returns the subject line, such as `site-1: agent-2 is not responding`.
pub(crate) fn subject(notification: &Notification) -> String {
    if notification.is_test {
        return "Test notification".to_owned();
    }
    let groups = notification.groups.len() + notification.omitted_groups;
    match &notification.groups[..] {
        [group] if notification.omitted_groups == 0 => {
            format!("{}: {}", group.label, summarize_top_alert(group))
        }
        _ => {
            let firing = notification
                .groups
                .iter()
                .filter(|group| !group.changes.firing.is_empty())
                .count();
            match firing {
                0 => format!("alerts resolved in {groups} groups"),
                _ if firing + notification.omitted_groups == groups => {
                    format!("alerts firing in {groups} groups")
                }
                _ => format!(
                    "alert status changed in {groups} groups (new alerts in {firing} of them)"
                ),
            }
        }
    }
}

/// Returns the plain-text body. `console` is the gateway's public URL.
pub(crate) fn body(notification: &Notification, console: &str) -> String {
    if notification.is_test {
        return format!(
            "This is a test notification from Warren. No action is needed.\n\nConsole: {console}/console/\n"
        );
    }
    let mut text = String::new();
    let mut groups: Vec<&GroupChanges> = notification.groups.iter().collect();
    groups.sort_by_key(|group| {
        (
            std::cmp::Reverse(max_severity(&group.changes.firing)),
            &group.label,
        )
    });
    let count = groups.len() + notification.omitted_groups;
    let is_detailed = count <= MAX_DETAILED_GROUPS;
    if count > 1 {
        let mut first = subject(notification);
        first[..1].make_ascii_uppercase();
        let _ = writeln!(text, "{first}.\n");
    }
    for group in groups.iter().take(if is_detailed {
        MAX_DETAILED_GROUPS
    } else {
        MAX_SUMMARY_LINES
    }) {
        if is_detailed {
            write_group_details(&mut text, group, console);
        } else {
            let _ = writeln!(text, "  {}: {}", group.label, summarize_top_alert(group));
        }
    }
    if !is_detailed {
        if count > MAX_SUMMARY_LINES {
            let _ = writeln!(text, "  and {} more", count - MAX_SUMMARY_LINES);
        }
        let _ = writeln!(
            text,
            "\nNext step: Run `warren groups list`.\nConsole: {console}/console/"
        );
    }
    text
}

fn max_severity(alerts: &[FiredAlert]) -> Option<AlertKind> {
    alerts.iter().map(|fired| fired.alert.kind).max()
}

fn summarize_top_alert(group: &GroupChanges) -> String {
    let changes = &group.changes;
    let (fired, line): (_, fn(&FiredAlert) -> String) = match changes.firing.is_empty() {
        false => (&changes.firing, |fired| fired.alert.to_string()),
        true => (&changes.resolved, |fired| {
            fired.alert.describe_resolution(fired.resolution)
        }),
    };
    let Some(first) = fired.iter().max_by_key(|fired| fired.alert.kind) else {
        return String::new();
    };
    let more = fired.len() - 1;
    let more = if more > 0 {
        format!(" (+{more} more)")
    } else {
        String::new()
    };
    format!("{}{more}", line(first))
}

fn write_group_details(text: &mut String, group: &GroupChanges, console: &str) {
    let changes = &group.changes;
    let since =
        |fired: &FiredAlert| format!("{} (since {})", fired.alert, format_time(fired.since_ms));
    write_section(
        text,
        &format!("Firing: {}", group.label),
        &changes.firing,
        &since,
    );
    let period = |fired: &FiredAlert| {
        let end_ms = fired.resolved_ms.unwrap_or(fired.since_ms);
        format!(
            "{} (fired from {} to {})",
            fired.alert.describe_resolution(fired.resolution),
            format_time(fired.since_ms),
            format_time(end_ms)
        )
    };
    write_section(
        text,
        &format!("Resolved: {}", group.label),
        &changes.resolved,
        &period,
    );
    write_section(
        text,
        &format!("Still firing: {}", group.label),
        &changes.still_firing,
        &since,
    );
    let firing = || changes.firing.iter().chain(&changes.still_firing);
    if let Some(most_severe) = firing().max_by_key(|fired| fired.alert.kind) {
        let _ = writeln!(text, "Impact: {}", describe_impact(most_severe));
        let _ = writeln!(
            text,
            "Next step: {}",
            describe_next_step(most_severe, &group.label)
        );
    }
    let page = if group.id.is_empty() {
        String::new()
    } else {
        format!("#/groups/{}", group.id)
    };
    let _ = writeln!(text, "Console: {console}/console/{page}\n");
}

/// Lists alerts under a title, the most severe first.
fn write_section(
    text: &mut String,
    title: &str,
    fired: &[FiredAlert],
    line: &dyn Fn(&FiredAlert) -> String,
) {
    if fired.is_empty() {
        return;
    }
    let _ = writeln!(text, "{title}");
    let mut fired: Vec<&FiredAlert> = fired.iter().collect();
    fired.sort_by_key(|fired| std::cmp::Reverse(fired.alert.kind));
    for fired in fired.iter().take(MAX_LISTED_ALERTS) {
        let _ = writeln!(text, "  - {}", line(fired));
    }
    if fired.len() > MAX_LISTED_ALERTS {
        let _ = writeln!(text, "  - and {} more", fired.len() - MAX_LISTED_ALERTS);
    }
    text.push('\n');
}

fn describe_impact(fired: &FiredAlert) -> String {
    let name = &fired.alert.name;
    match fired.alert.kind {
        AlertKind::GroupDown => "Callers cannot connect to any resource in this group.".to_owned(),
        AlertKind::ResourceDown => format!("Callers cannot connect to {name}."),
        AlertKind::NoQuorum => "Config changes are rejected. Sessions are not affected.".to_owned(),
        AlertKind::AgentNotResponding => {
            format!(
                "Sessions on {name} are interrupted. New sessions are routed to the other agents."
            )
        }
        AlertKind::GatewayDegraded | AlertKind::GroupDegraded => {
            "Sessions are not affected, but changes may be rejected.".to_owned()
        }
        AlertKind::AgentDegraded => {
            "There is no impact as long as the other agents remain healthy.".to_owned()
        }
        AlertKind::CertificateExpiring => {
            "No impact yet. Connections will fail when the certificate expires.".to_owned()
        }
    }
}

fn describe_next_step(fired: &FiredAlert, group: &str) -> String {
    if let Some(mut advice) = fired.alert.advice(group) {
        advice[..1].make_ascii_uppercase();
        return format!("{advice}.");
    }
    if fired.alert.kind == AlertKind::CertificateExpiring {
        return "For the caller certificate, replace the `caller_cert` and `caller_key` files, or fix the cause of the `acme_failed` condition. For the gateway certificate, check the gateway's log for renewal errors. For the CA certificate, rotate the CA.".to_owned();
    }
    // A newer peer gateway reported a condition that this one does not know.
    format!("Run `warren groups status {group}`.")
}

#[cfg(test)]
mod tests;
