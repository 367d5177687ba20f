//! Renders notifications as plain text: the alerts, their start times, their impact and the next step.

use std::fmt::Write;

use crate::{
    What,
    outbox::{GroupNews, Message},
    trouble::format_time,
    watch::Told,
};

/// Maximum number of groups for a detailed notification. With more, each group gets one summary line.
const WHOLE_MAX: usize = 5;
const LINES_MAX: usize = 20;
/// Maximum number of alerts listed in each section of a group.
const TROUBLES_MAX: usize = 10;

/// Returns the subject line, such as `site-1: agent-2 is not responding`.
pub(crate) fn subject(message: &Message) -> String {
    if message.is_test {
        return "Test notification".to_owned();
    }
    let groups = message.groups.len() + message.left_out;
    match &message.groups[..] {
        [group] if message.left_out == 0 => format!("{}: {}", group.label, headline(group)),
        _ => {
            let begun = message.groups.iter().filter(|group| !group.news.new.is_empty()).count();
            match begun {
                0 => format!("alerts resolved in {groups} groups"),
                _ if begun + message.left_out == groups => format!("alerts firing in {groups} groups"),
                _ => format!("alert status changed in {groups} groups (new alerts in {begun} of them)"),
            }
        }
    }
}

/// Returns the plain-text body. `console` is the gateway's public URL.
pub(crate) fn body(message: &Message, console: &str) -> String {
    if message.is_test {
        return format!(
            "This is a test notification from Warren. No action is needed.\n\nConsole: {console}/console/\n"
        );
    }
    let mut text = String::new();
    let mut groups: Vec<&GroupNews> = message.groups.iter().collect();
    groups.sort_by_key(|group| (std::cmp::Reverse(worst(&group.news.new)), &group.label));
    let count = groups.len() + message.left_out;
    let is_whole = count <= WHOLE_MAX;
    if count > 1 {
        let mut first = subject(message);
        first[..1].make_ascii_uppercase();
        let _ = writeln!(text, "{first}.\n");
    }
    for group in groups.iter().take(if is_whole { WHOLE_MAX } else { LINES_MAX }) {
        if is_whole {
            whole(&mut text, group, console);
        } else {
            let _ = writeln!(text, "  {}: {}", group.label, headline(group));
        }
    }
    if !is_whole {
        if count > LINES_MAX {
            let _ = writeln!(text, "  and {} more", count - LINES_MAX);
        }
        let _ = writeln!(text, "\nNext step: Run `warren groups list`.\nConsole: {console}/console/");
    }
    text
}

fn worst(troubles: &[Told]) -> Option<What> {
    troubles.iter().map(|told| told.trouble.what).max()
}

fn headline(group: &GroupNews) -> String {
    let news = &group.news;
    let (told, line): (_, fn(&Told) -> String) = match news.new.is_empty() {
        false => (&news.new, |told| told.trouble.to_string()),
        true => (&news.over, |told| told.trouble.describe_resolution(told.resolution)),
    };
    let Some(first) = told.iter().max_by_key(|told| told.trouble.what) else { return String::new() };
    let more = told.len() - 1;
    let more = if more > 0 { format!(" (+{more} more)") } else { String::new() };
    format!("{}{more}", line(first))
}

fn whole(text: &mut String, group: &GroupNews, console: &str) {
    let news = &group.news;
    let mut lines = |title: &str, told: &[Told], line: &dyn Fn(&Told) -> String| {
        if told.is_empty() {
            return;
        }
        let _ = writeln!(text, "{title}");
        let mut told: Vec<&Told> = told.iter().collect();
        told.sort_by_key(|told| std::cmp::Reverse(told.trouble.what));
        for told in told.iter().take(TROUBLES_MAX) {
            let _ = writeln!(text, "  - {}", line(told));
        }
        if told.len() > TROUBLES_MAX {
            let _ = writeln!(text, "  - and {} more", told.len() - TROUBLES_MAX);
        }
        text.push('\n');
    };
    let since = |told: &Told| format!("{} (since {})", told.trouble, format_time(told.since_ms));
    lines(&format!("Firing: {}", group.label), &news.new, &since);
    let over = |told: &Told| {
        let over = told.over_ms.unwrap_or(told.since_ms);
        format!(
            "{} (fired from {} to {})",
            told.trouble.describe_resolution(told.resolution),
            format_time(told.since_ms),
            format_time(over)
        )
    };
    lines(&format!("Resolved: {}", group.label), &news.over, &over);
    lines(&format!("Still firing: {}", group.label), &news.still, &since);
    let open = || news.new.iter().chain(&news.still);
    if let Some(worst) = open().max_by_key(|told| told.trouble.what) {
        let _ = writeln!(text, "Impact: {}", noticed(worst));
        let _ = writeln!(text, "Next step: {}", advice(worst, &group.label));
    }
    let page = if group.id.is_empty() { String::new() } else { format!("#/groups/{}", group.id) };
    let _ = writeln!(text, "Console: {console}/console/{page}\n");
}

fn noticed(told: &Told) -> String {
    let name = &told.trouble.name;
    match told.trouble.what {
        What::GroupDown => "Callers cannot connect to any resource in this group.".to_owned(),
        What::ResourceDown => format!("Callers cannot connect to {name}."),
        What::NoQuorum => "Config changes are rejected. Sessions are not affected.".to_owned(),
        What::AgentNotResponding => {
            format!("Sessions on {name} are interrupted. New sessions are routed to the other agents.")
        }
        What::AgentDegraded => "There is no impact as long as the other agents remain healthy.".to_owned(),
        What::CertificateExpiring => {
            "No impact yet. Connections will fail when the certificate expires.".to_owned()
        }
    }
}

fn advice(told: &Told, group: &str) -> String {
    let status = format!("Run `warren groups status {group}`");
    let name = &told.trouble.name;
    match told.trouble.what {
        What::GroupDown | What::AgentNotResponding => {
            format!("{status}. On the agent's host, run `systemctl status warren-agent` and `warren doctor`.")
        }
        What::ResourceDown => format!("Run `warren resources test {name} --group {group}`."),
        What::NoQuorum => format!("{status} and restore the agents that are not responding."),
        What::AgentDegraded => format!("{status} and `warren agents logs {name}`."),
        What::CertificateExpiring if group == crate::GATEWAYS => {
            "For the caller certificate, replace the `caller_cert` and `caller_key` files. For the gateway certificate, check the gateway's log for renewal errors. For the CA certificate, rotate the CA.".to_owned()
        }
        What::CertificateExpiring => format!("Run `warren agents logs {name}` and look for renewal errors."),
    }
}

#[cfg(test)]
mod tests;
