//! Reads what systemd knows about an installed service, for commands that examine it.

#![allow(clippy::disallowed_methods, reason = "one-shot command")]

use std::{collections::BTreeMap, process::Stdio, time::Duration};

use tokio::{process::Command, time::timeout};
use warren_fs::text_file;

/// Timeout for `systemctl`, which can hang on an unhealthy machine.
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(3);

/// The state of a unit that systemd has loaded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnitStatus {
    unit: String,
    /// Such as `active`, `activating`, `inactive` or `failed`.
    active_state: String,
    /// Such as `running` or `auto-restart`.
    sub_state: String,
    /// The exit code of the most recent main process.
    exit_code: Option<u8>,
    /// The line that the service has last set for `systemctl status`. May be empty.
    pub status_text: String,
}

/// Why a service does not run, and what to do about it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoppedService {
    pub message: String,
    pub fix: String,
}

impl UnitStatus {
    /// Returns `None` if there is no such unit, or if systemd does not respond.
    pub async fn read(unit: &str) -> Option<Self> {
        let properties = "--property=LoadState,ActiveState,SubState,ExecMainStatus,StatusText";
        Self::parse(unit, &systemctl(&["show", properties, unit]).await?)
    }

    fn parse(unit: &str, text: &str) -> Option<Self> {
        if first_value(text, "LoadState") != "loaded" {
            return None;
        }

        Some(Self {
            unit: unit.to_owned(),
            active_state: first_value(text, "ActiveState").to_owned(),
            sub_state: first_value(text, "SubState").to_owned(),
            exit_code: first_value(text, "ExecMainStatus").parse().ok(),
            status_text: first_value(text, "StatusText").to_owned(),
        })
    }

    /// Returns `None` if the service is running or starting.
    pub fn explain_stop(&self) -> Option<StoppedService> {
        let unit = &self.unit;
        let state = match (&*self.active_state, &*self.sub_state) {
            (_, "auto-restart") => "it keeps failing, and systemd restarts it",
            (state @ ("inactive" | "failed"), _) => state,
            _ => return None,
        };

        let mut message = format!("{unit} is not running ({state})");
        // Any other line is left over from while the service ran.
        if let Some(reason) = self.status_text.strip_prefix("Stopped: ") {
            message = format!("{message}: {reason}");
        }

        let fix = match self.exit_code {
            Some(0) => format!("run `sudo systemctl start {unit}`"),
            Some(2) => format!(
                "correct the error that `sudo journalctl -u {unit}` shows, then run `sudo systemctl start {unit}`"
            ),
            Some(3) => {
                "the gateway did not accept the registration token; ask its operator for a new \
                        install command, and run it"
                    .to_owned()
            }
            _ => format!(
                "run `sudo journalctl -u {unit}` to see why it stopped, then `sudo systemctl start {unit}`"
            ),
        };
        Some(StoppedService { message, fix })
    }
}

/// Returns the variables that systemd gives the unit when it starts, in the order of precedence of
/// systemd.exec(5), or `None` if systemd does not respond. An unreadable file adds none.
pub async fn unit_environment(unit: &str) -> Option<BTreeMap<String, String>> {
    let manager = systemctl(&["show-environment"]).await?;
    let properties = systemctl(&["show", "--property=Environment,EnvironmentFiles", unit]).await?;

    let mut variables = BTreeMap::new();
    // The manager quotes a value with special characters as $'...'.
    variables.extend(parse_assignments(&manager.replace("=$'", "='")));
    for line in property_values(&properties, "Environment") {
        let words = shlex::split(line).unwrap_or_default();
        variables.extend(words.iter().filter_map(|word| parse_assignment(word)));
    }
    for line in property_values(&properties, "EnvironmentFiles") {
        let path = line.rsplit_once(" (").map_or(line, |(path, _)| path);
        variables.extend(parse_assignments(
            &text_file::read(path).unwrap_or_default(),
        ));
    }
    Some(variables)
}

/// Parses one `NAME=VALUE` on each line, where the value may be quoted.
fn parse_assignments(text: &str) -> Vec<(String, String)> {
    let mut variables = Vec::new();
    for (name, mut value) in text.lines().filter_map(parse_assignment) {
        if value.starts_with(['"', '\'']) {
            value = shlex::split(&value).unwrap_or_default().concat();
        }
        variables.push((name, value));
    }
    variables
}

fn parse_assignment(text: &str) -> Option<(String, String)> {
    let (name, value) = text.split_once('=')?;
    let name = name.trim();
    // This also skips comments.
    let is_name = !name.is_empty()
        && name
            .chars()
            .all(|it| it.is_ascii_alphanumeric() || it == '_');
    is_name.then(|| (name.to_owned(), value.trim().to_owned()))
}

/// Returns the first value of the property `key`, which is empty if there is none.
fn first_value<'a>(text: &'a str, key: &'a str) -> &'a str {
    property_values(text, key).next().unwrap_or_default()
}

fn property_values<'a>(text: &'a str, key: &'a str) -> impl Iterator<Item = &'a str> {
    text.lines()
        .filter_map(move |line| line.strip_prefix(key)?.strip_prefix('='))
}

async fn systemctl(arguments: &[&str]) -> Option<String> {
    let running = Command::new("systemctl")
        .args(arguments)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    let output = timeout(SYSTEMCTL_TIMEOUT, running).await.ok()?.ok()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    output.status.success().then_some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn environment_file_is_read_as_systemd_reads_it() {
        let text = "# https_proxy=old\n; NAME=old\nhttps_proxy=\"http://proxy:3128\"\n NAME = two words\nA='b=c'\n";
        let expected = [
            ("https_proxy", "http://proxy:3128"),
            ("NAME", "two words"),
            ("A", "b=c"),
        ];

        let expected = expected.map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(parse_assignments(text), expected);
    }

    #[test]
    fn stopped_service_shows_only_a_line_from_its_exit() {
        let explain = |state: &str, code: u8, line: &str| {
            let text = format!(
                "LoadState=loaded\nActiveState={state}\nExecMainStatus={code}\nStatusText={line}\n"
            );
            UnitStatus::parse("a.service", &text)
                .unwrap()
                .explain_stop()
        };

        assert_eq!(explain("active", 0, "Connected"), None);
        assert_eq!(
            explain("inactive", 0, "Connected").unwrap().message,
            "a.service is not running (inactive)"
        );

        let refused = explain("failed", 3, "Stopped: token expired").unwrap();
        assert!(
            refused.message.ends_with("(failed): token expired"),
            "{refused:?}"
        );
        assert!(refused.fix.contains("new install command"), "{refused:?}");

        assert_eq!(
            UnitStatus::parse("a.service", "LoadState=not-found\nActiveState=inactive\n"),
            None
        );
    }
}
