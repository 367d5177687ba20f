//! Makes sure that a new installation has an egress policy that someone has chosen.

use std::io::{self, BufRead, IsTerminal};

use serde_json::Value;
use warren_core::net::destination::{DestinationPattern, EgressRules};
use warren_terminal::{exit::CliError, files::shell_quote, output::print_stderr};

use super::{flags::AgentInstallArgs, settings};

/// Fills in `--egress-allow` from the user's answer, unless the flags, `--config` or the `existing`
/// config file have decided. Fails if no user can answer.
pub(super) fn require_choice(
    args: &mut AgentInstallArgs,
    existing: Option<&str>,
) -> anyhow::Result<()> {
    let given = args.config.as_deref().map(warren_fs::text_file::read);
    // The next step reports a file that cannot be read.
    let Ok(given) = given.transpose() else {
        return Ok(());
    };

    // The Debian package's file has only comments.
    let is_installed = existing.is_some_and(|text| has_key(text, "/gateways"));
    let is_in_flags = args
        .site
        .egress_allow
        .iter()
        .any(|pattern| !pattern.is_empty())
        || args.site.app_host.is_some();
    let mut files = given.as_deref().into_iter().chain(existing);
    let is_decided = is_installed
        || is_in_flags
        || files.any(|text| has_key(text, "/egress/allow") || has_key(text, "/app"));
    if is_decided || args.selector.dry_run {
        return Ok(());
    }

    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Err(CliError::usage(EgressRules::CHOICE_ADVICE).into());
    }

    print_stderr(
        "Which destinations may this agent connect to? Example: db.corp:5432, 10.20.0.0/16\n\
         Enter * to allow all destinations, including services on this host.",
    );
    args.site.egress_allow = read_patterns(io::stdin().lock())?
        .iter()
        .map(ToString::to_string)
        .collect();
    Ok(())
}

/// Without `--force`, fails if `--egress-allow` differs from the installed list. The general advice
/// for a conflict is `--force`, which would drop the targets that the flag does not repeat.
#[cfg_attr(
    windows,
    expect(dead_code, reason = "`agent allow` cannot reload a Windows service")
)]
pub(super) fn refuse_replacement(
    args: &AgentInstallArgs,
    existing: Option<&str>,
) -> anyhow::Result<()> {
    let given = &args.site.egress_allow;
    if args.force || given.is_empty() {
        return Ok(());
    }

    let settings = Value::Object(settings::parse_mapping(
        "config",
        existing.unwrap_or_default(),
    )?);
    let Ok(installed) = serde_json::from_value::<Vec<String>>(settings["egress"]["allow"].clone())
    else {
        return Ok(());
    };
    if installed == *given {
        return Ok(());
    }

    let added = given.iter().filter(|pattern| !installed.contains(pattern));
    let added: Vec<_> = added.map(|pattern| shell_quote(pattern)).collect();
    let advice = match &args.selector.instance {
        _ if added.is_empty() => "to keep that list, leave out --egress-allow".to_owned(),
        Some(name) => format!(
            "to add to it, run `warren agent allow {} --instance {name}`",
            added.join(" ")
        ),
        None => format!("to add to it, run `warren agent allow {}`", added.join(" ")),
    };
    let message = format!(
        "an agent is already installed with another allow list ({}); {advice}; to replace it, use --force",
        installed.join(", ")
    );
    Err(CliError::refused(message).into())
}

/// Returns whether the YAML `text` sets `key`, which is a JSON pointer. Invalid text counts,
/// because its error is the one to report.
fn has_key(text: &str, key: &str) -> bool {
    let Ok(settings) = settings::parse_mapping("config", text) else {
        return true;
    };
    match Value::Object(settings).pointer(key) {
        None | Some(Value::Null) => false,
        Some(Value::Object(section)) => !section.is_empty(),
        Some(Value::Array(list)) => !list.is_empty(),
        Some(_) => true,
    }
}

/// Reads lines until one contains only valid patterns, separated by commas or spaces.
fn read_patterns(input: impl BufRead) -> io::Result<Vec<DestinationPattern>> {
    for line in input.lines() {
        let line = line?;
        let words = line.split([',', ' ', '\t']).filter(|word| !word.is_empty());
        match words
            .map(str::parse::<DestinationPattern>)
            .collect::<Result<Vec<_>, _>>()
        {
            Ok(patterns) if patterns.is_empty() => {
                print_stderr("Enter at least one destination, or *.")
            }
            Ok(patterns) => return Ok(patterns),
            Err(error) => print_stderr(format_args!("{error}\nEnter the destinations again.")),
        }
    }

    Err(io::Error::new(
        io::ErrorKind::UnexpectedEof,
        "no answer to the question about allowed destinations",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn egress_section_without_destinations_is_no_choice() {
        for text in [
            "egress: {peers: [10.0.0.0/8]}",
            "egress: {allow: []}",
            "egress:",
        ] {
            assert!(!has_key(text, "/egress/allow"), "{text}");
        }
        assert!(has_key("egress: {allow: [db.corp]}", "/egress/allow"));
    }

    #[test]
    fn prompt_repeats_until_the_patterns_are_valid() {
        let patterns = read_patterns(&b"db.corp:port\ndb.corp:5432, 10.0.0.0/8\n"[..]).unwrap();
        assert_eq!(
            patterns,
            [
                "db.corp:5432".parse::<DestinationPattern>().unwrap(),
                "10.0.0.0/8".parse().unwrap()
            ]
        );
        assert!(read_patterns(&b"\n"[..]).is_err());
        assert!(read_patterns(&b"db.corp:port\n"[..]).is_err());
    }
}
