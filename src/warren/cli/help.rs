//! The top-level help, which lists the commands in sections. clap only supports a single list.

use std::fmt::Write;

use clap::Command;

/// Each section's heading and commands, in display order.
const SECTIONS: &[(&str, &[&str])] = &[
    ("Get started", &["demo", "login", "status"]),
    ("Run", &["gateway", "agent", "ca", "site-key"]),
    (
        "Manage sites",
        &[
            "groups",
            "agents",
            "updates",
            "tokens",
            "resources",
            "secrets",
            "config",
            "apply",
        ],
    ),
    (
        "Manage access",
        &["customers", "users", "callers", "lock", "unlock"],
    ),
    ("Connect", &["connect", "s3-keys"]),
    (
        "Monitor",
        &[
            "gateways",
            "sessions",
            "events",
            "audit",
            "notifications",
            "webhooks",
        ],
    ),
    ("Troubleshoot", &["doctor", "probe"]),
    (
        "Other",
        &[
            "whoami",
            "logout",
            "context",
            "version",
            "completion",
            "man",
        ],
    ),
];

/// Replaces the flat command list in the help of `root` with [`SECTIONS`].
pub(crate) fn with_sections(root: Command) -> Command {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let width = root
        .get_subcommands()
        .map(|command| command.get_name().len())
        .max()
        .unwrap_or_default();

    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (heading, names) in SECTIONS {
        let _ = writeln!(template, "\n{header}{heading}:{header:#}");
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let about = command
                .get_about()
                .map(ToString::to_string)
                .unwrap_or_default();
            let _ = writeln!(
                template,
                "  {literal}{:width$}{literal:#}  {about}",
                command.get_name()
            );
        }
    }

    template.push_str("\nOn an agent's host, start with `sudo warren agent status`.");
    template.push_str("\nRun `warren <COMMAND> --help` for details on a command.\n");
    let _ = write!(
        template,
        "\n{header}Options:{header:#}\n{{options}}{{after-help}}"
    );
    root.help_template(template)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::cli::Cli;

    #[test]
    fn every_command_is_in_exactly_one_section() {
        let root = Cli::command();
        let mut commands: Vec<_> = root.get_subcommands().map(Command::get_name).collect();
        let mut listed: Vec<_> = SECTIONS
            .iter()
            .flat_map(|(_, names)| names.iter().copied())
            .collect();
        commands.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, commands);
    }

    #[test]
    fn command_list_fits_in_80_columns() {
        let help = with_sections(Cli::command())
            .term_width(80)
            .render_help()
            .to_string();
        assert!(
            help.contains("\nTroubleshoot:\n  doctor  ") && !help.contains("Commands:"),
            "{help}"
        );
        for line in help.lines() {
            assert!(line.chars().count() <= 80, "{line}");
        }
    }

    #[test]
    fn usage_lines_fit_in_100_columns() {
        fn check(command: &mut Command) {
            let usage = command.render_usage().to_string();
            assert!(usage.lines().all(|line| line.len() <= 100), "{usage}");
            command.get_subcommands_mut().for_each(check);
        }
        let mut root = Cli::command();
        root.build();
        check(&mut root);
    }

    #[test]
    fn shared_headings_contain_only_the_shared_options() {
        fn check(command: &Command) {
            for arg in command.get_arguments() {
                let expected = match arg.get_id().as_str() {
                    "output" if arg.is_global_set() => Some("Global options"),
                    "api" | "token" | "ca" | "context" if arg.is_global_set() => {
                        Some("Connection options")
                    }
                    _ => None,
                };
                let heading = arg.get_help_heading();
                // A command may group its own options under headings of its own.
                let is_own = !arg.is_positional()
                    && !matches!(
                        heading,
                        Some("Global options" | "Connection options" | "Gateway")
                    );
                assert!(
                    heading == expected || (expected.is_none() && is_own),
                    "{}: {} is under {heading:?}",
                    command.get_name(),
                    arg.get_id()
                );
            }
            command.get_subcommands().for_each(check);
        }
        let mut root = Cli::command();
        root.build();
        check(&root);
    }
}
