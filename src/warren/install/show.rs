//! Describes a plan as text, for `--dry-run` and progress messages.

use std::fmt::Write;

use super::{
    machine::{Content, Owner},
    plan::{Plan, Step},
};

/// Describes every step, including file contents with secrets redacted.
pub(super) fn whole(plan: &Plan) -> String {
    let mut text = String::new();
    for step in &plan.steps {
        let _ = writeln!(text, "# {}", line(step));
        match step {
            Step::Write { content: Content::Text(content), .. } if !content.is_empty() => {
                for line in without_secrets(content) {
                    let _ = writeln!(text, "    {line}");
                }
            }
            _ => {}
        }
    }
    if plan.steps.is_empty() {
        text.push_str("# nothing to do\n");
    }
    text
}

/// Describes a step in one line.
pub(super) fn line(step: &Step) -> String {
    match step {
        Step::Folder { path, mode, owner } => {
            format!("create {} (mode {mode:04o}, {})", path.display(), whose(*owner))
        }
        Step::Write { path, mode, owner, content } => {
            let what = match content {
                Content::Text(_) => String::new(),
                Content::Secret(_) => "contents redacted; ".to_owned(),
                Content::Copy(from) => format!("copy of {}; ", from.display()),
            };
            format!("write {} ({what}mode {mode:04o}, {})", path.display(), whose(*owner))
        }
        Step::Note(path) => format!("create empty file {} as the service user", path.display()),
        Step::Remove(path) => format!("remove {}", path.display()),
        Step::RemoveFolder(path) => format!("remove {} and its contents", path.display()),
        Step::RemoveIfEmpty(path) => format!("remove {} if it is empty", path.display()),
        Step::Run(words) => format!("run {}", words.join(" ")),
        Step::AwaitReady => "wait for the service to become ready".to_owned(),
        Step::CheckLeft => "verify that the agent has left its group".to_owned(),
    }
}

fn whose(owner: Owner) -> &'static str {
    match owner {
        Owner::Root => "owner root",
        Owner::RootForService => "owner root, readable by the service",
        Owner::Service => "owned by the service user",
    }
}

/// Redacts the YAML lines that may contain a secret (`proxy`, `headers` and inline `token`), including nested
/// lines. Errs on the side of redacting, because a line may hold several settings or a comment.
pub(super) fn without_secrets(text: &str) -> impl Iterator<Item = &str> {
    let mut inside = false;
    text.lines().filter_map(move |line| {
        let is_key = !line.is_empty() && !line.starts_with([' ', '-', '#']);
        let secret =
            names(line, "proxy") || names(line, "headers") || (names(line, "token") && !line.contains("@/"));
        let skipped = secret || (inside && !is_key);
        let first = skipped && (is_key || !inside);
        inside = skipped;
        match (first, skipped) {
            (true, _) => Some("(redacted)"),
            (false, true) => None,
            (false, false) => Some(line),
        }
    })
}

fn names(line: &str, key: &str) -> bool {
    line.split(key).skip(1).any(|after| after.trim_start_matches(['"', '\'', ' ']).starts_with(':'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_left_out_however_they_are_written() {
        for text in [
            "{gateways: [https://g], proxy: \"http://u:hush@p\"}",
            "\"proxy\": http://u:hush@p",
            "{\n  'token' : hush,\n  name: a\n}",
            "# proxy: http://u:hush@p",
            "proxy:\n  no_proxy: [a]\n\n  url: http://u:hush@p",
            "otlp: {endpoint: 'https://c', headers: [authorization=hush]}",
            "otlp:\n  headers:\n  - authorization=@/token\n  - x-key=hush\n  url: https://c",
        ] {
            assert!(!without_secrets(text).any(|line| line.contains("hush")), "{text}");
        }
        let shown = ["token: \"@/etc/warren/agent.token\"", "egress: {deny: [10.0.0.0/8]}", "name: proxy-1"];
        assert_eq!(without_secrets(&shown.join("\n")).collect::<Vec<_>>(), shown);
    }

    #[test]
    fn secrets_are_left_out() {
        let text = "metrics: none\nproxy:\n  url: http://u:hush@p\n  no_proxy: [a]\ntoken: eyJhush\ngateways:\n- https://g\n";
        let shown = without_secrets(text).collect::<Vec<_>>();
        assert_eq!(shown, ["metrics: none", "(redacted)", "(redacted)", "gateways:", "- https://g"]);
        let step = Step::Write {
            path: "/etc/warren/agent.token".into(),
            mode: 0o600,
            owner: Owner::Service,
            content: Content::Secret("hush".into()),
        };
        let plan = Plan { steps: vec![step], changes: Vec::new() };
        assert_eq!(
            whole(&plan),
            "# write /etc/warren/agent.token (contents redacted; mode 0600, owned by the service user)\n"
        );
        assert!(!format!("{plan:?}").contains("hush"));
    }
}
