//! Describes a plan as text, for `--dry-run` and progress messages.

use std::fmt::Write;

use super::{
    host_ops::{FileContent, FileOwner},
    plan::{InstallPlan, InstallStep},
};

/// Describes every step, including file contents with secrets redacted.
pub(super) fn describe_plan(plan: &InstallPlan) -> String {
    let mut text = String::new();
    for step in &plan.steps {
        let _ = writeln!(text, "# {}", describe_step(step));
        if let InstallStep::Write {
            content: FileContent::Text(content),
            ..
        } = step
        {
            for line in redact_secrets(content) {
                let _ = writeln!(text, "    {line}");
            }
        }
    }

    if plan.steps.is_empty() {
        text.push_str("# nothing to do\n");
    }
    text
}

/// Describes a step in one line.
pub(super) fn describe_step(step: &InstallStep) -> String {
    match step {
        InstallStep::CreateDir { path, mode, owner } => {
            format!(
                "create {} (mode {mode:04o}, {})",
                path.display(),
                describe_owner(*owner)
            )
        }
        InstallStep::Write {
            path,
            mode,
            owner,
            content,
        } => {
            let what = match content {
                FileContent::Text(_) => String::new(),
                FileContent::Secret(_) => "contents redacted; ".to_owned(),
                FileContent::Copy(from) => format!("copy of {}; ", from.display()),
            };
            format!(
                "write {} ({what}mode {mode:04o}, {})",
                path.display(),
                describe_owner(*owner)
            )
        }
        InstallStep::Touch(path) => {
            format!("create empty file {} as the service user", path.display())
        }
        InstallStep::BackUp { path, to } => format!("copy {} to {}", path.display(), to.display()),
        InstallStep::Remove(path) => format!("remove {}", path.display()),
        InstallStep::RemoveDirAll(path) => format!("remove {} and its contents", path.display()),
        InstallStep::RemoveIfEmpty(path) => format!("remove {} if it is empty", path.display()),
        InstallStep::Run(words) => format!("run {}", words.join(" ")),
        InstallStep::Restart { unit } => format!("run systemctl restart {unit}"),
        InstallStep::Reload { unit } => format!("run systemctl reload {unit}"),
        InstallStep::AwaitReady => "wait for the service to become ready".to_owned(),
        InstallStep::VerifyLeftGroup { .. } => {
            "verify that the agent has left its group".to_owned()
        }
    }
}

fn describe_owner(owner: FileOwner) -> &'static str {
    match owner {
        FileOwner::Root => "owner root",
        FileOwner::RootForService => "owner root, readable by the service",
        FileOwner::Service => "owned by the service user",
    }
}

/// Redacts the YAML lines that may contain a secret (`proxy` and inline `token`),
/// including nested lines. Errs on the side of redacting, because a line may hold several settings
/// or a comment.
fn redact_secrets(text: &str) -> Vec<&str> {
    let mut visible = Vec::new();
    let mut in_secret = false;
    for line in text.lines() {
        // A secret's value may continue up to the next top-level key.
        if in_secret && !is_top_level_key(line) {
            continue;
        }

        in_secret = may_hold_secret(line);
        visible.push(if in_secret { "(redacted)" } else { line });
    }
    visible
}

fn is_top_level_key(line: &str) -> bool {
    !line.is_empty() && !line.starts_with([' ', '-', '#'])
}

/// A token of the form `@/PATH` only names a file.
fn may_hold_secret(line: &str) -> bool {
    mentions_key(line, "proxy") || (mentions_key(line, "token") && !line.contains("@/"))
}

fn mentions_key(line: &str, key: &str) -> bool {
    line.split(key)
        .skip(1)
        .any(|after| after.trim_start_matches(['"', '\'', ' ']).starts_with(':'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_redacted_in_any_yaml_style() {
        for text in [
            "{gateways: [https://g], proxy: \"http://u:hush@p\"}",
            "\"proxy\": http://u:hush@p",
            "{\n  'token' : hush,\n  name: a\n}",
            "# proxy: http://u:hush@p",
            "proxy:\n  no_proxy: [a]\n\n  url: http://u:hush@p",
        ] {
            assert!(
                !redact_secrets(text)
                    .iter()
                    .any(|line| line.contains("hush")),
                "{text}"
            );
        }
        let visible = [
            "token: \"@/etc/warren/agent.token\"",
            "egress: {deny: [10.0.0.0/8]}",
            "name: proxy-1",
        ];
        assert_eq!(redact_secrets(&visible.join("\n")), visible);
    }

    #[test]
    fn dry_run_output_redacts_secrets() {
        let text = "metrics: none\nproxy:\n  url: http://u:hush@p\n  no_proxy: [a]\ntoken: eyJhush\ngateways:\n- https://g\n";
        let visible = redact_secrets(text);
        assert_eq!(
            visible,
            [
                "metrics: none",
                "(redacted)",
                "(redacted)",
                "gateways:",
                "- https://g"
            ]
        );
        let step = InstallStep::Write {
            path: "/etc/warren/agent.token".into(),
            mode: 0o600,
            owner: FileOwner::Service,
            content: FileContent::Secret("hush".into()),
        };
        let plan = InstallPlan {
            steps: vec![step],
            changes: Vec::new(),
        };
        assert_eq!(
            describe_plan(&plan),
            "# write /etc/warren/agent.token (contents redacted; mode 0600, owned by the service user)\n"
        );
        assert!(!format!("{plan:?}").contains("hush"));
    }
}
