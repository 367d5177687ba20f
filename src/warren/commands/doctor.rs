//! `warren doctor`: runs an agent's diagnostic checks and prints the results.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use tokio::{process::Command, time::timeout};
use warren_agent::{
    AgentConfig,
    examine::{Check, Hop, Outcome, Report, Status, examine, wrong_settings},
};

use crate::{
    exit::{Exit, Failure},
    output::{self, Format, Page, View, talk},
    serve::{SiteArgs, overrides_beside},
    value_parsers::parse_nonzero_timeout,
};

/// The config file that `warren agent install` writes.
const INSTALLED: &str = "/etc/warren/agent.yaml";

/// Timeout for `systemctl`, which can hang on an unhealthy machine.
const SYSTEMD_WITHIN: Duration = Duration::from_secs(3);
/// The systemd unit that uses [`INSTALLED_CONFIG`].
const UNIT: &str = "warren-agent.service";

/// Diagnoses an agent's host and its connection to the gateway. Changes nothing.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  warren doctor --config /etc/warren/agent.yaml
  warren doctor --data-dir /var/lib/warren/agent --gateway https://gateway.example.com --ca ca.pem --token @site-1.jwt

Exit codes: 0 no check failed (warnings are allowed), 1 a check failed, 2 invalid config, 4 gateway unreachable.")]
pub(crate) struct DoctorArgs {
    /// Agent config file [default: /etc/warren/agent.yaml; no default if --gateway or --data-dir is set]
    #[arg(long, env = "WARREN_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    site: SiteArgs,
    /// Timeout for all checks combined [default: 30s]
    #[arg(long, value_name = "DURATION", default_value = "30s", hide_default_value = true, value_parser = parse_nonzero_timeout)]
    timeout: Duration,
}

pub(crate) async fn run(args: DoctorArgs, format: Format) -> anyhow::Result<()> {
    let (mut unread, mut layout) = (None, Layout::default());
    // Keep checking if stdout is closed, because the exit code still reports the result.
    let mut tell = |check: &Check| {
        if format.is_for_people() && unread.is_none() {
            let mut page = Page::new(false);
            page.lines(layout.lines(check));
            unread = output::print(&page.finish()).err();
        }
    };
    let config = args.config.as_deref().or_else(|| installed(&args.site));
    let is_installed = config == Some(Path::new(INSTALLED));
    let mut report = match AgentConfig::load(config, overrides_beside(&args.site)) {
        Ok(config) => examine(&config, args.timeout, &mut tell).await,
        Err(error) => {
            let report = wrong_settings(&error);
            report.checks.iter().for_each(&mut tell);
            report
        }
    };
    if is_installed && let Some(state) = stopped().await {
        let check = report.add_stopped(UNIT, &state).clone();
        tell(&check);
    }
    if !format.is_for_people() {
        unread = format.show(&report).err();
    } else if report.ok && unread.is_none() {
        unread = output::print(&format!("\n{}\n", summary(&report))).err();
    }
    verdict(&report)?;
    unread.map_or(Ok(()), Err)
}

/// Returns systemd's state for the installed agent if it is `inactive` or `failed`.
async fn stopped() -> Option<String> {
    let asked = Command::new("systemctl").args(["is-active", UNIT]).kill_on_drop(true).output();
    let said = timeout(SYSTEMD_WITHIN, asked).await.ok()?.ok()?;
    let state = String::from_utf8_lossy(&said.stdout).trim().to_owned();
    matches!(&*state, "inactive" | "failed").then_some(state)
}

/// Returns the installed agent's config file, unless the flags describe a different agent.
fn installed(site: &SiteArgs) -> Option<&'static Path> {
    let file = Path::new(INSTALLED);
    let is_meant = site.gateways.is_empty() && site.data_dir.is_none() && file.exists();
    is_meant.then(|| {
        talk(format_args!("Using config file {INSTALLED}"));
        file
    })
}

/// Converts a failed report into an error with the matching exit code.
fn verdict(report: &Report) -> anyhow::Result<()> {
    let exit = match report.outcome() {
        Outcome::Fine => return Ok(()),
        Outcome::Failed => Exit::Failed,
        Outcome::WrongSettings => Exit::Usage,
        Outcome::GatewayAway => Exit::Unreachable,
    };
    let named: Vec<_> = report.failed().map(title).collect();
    let checks = if named.len() == 1 { "check" } else { "checks" };
    Err(Failure::new(exit, format!("{} {checks} failed: {}", named.len(), named.join(", "))).into())
}

impl View for Report {
    fn page(&self, page: &mut Page) {
        let mut layout = Layout::default();
        page.lines(self.checks.iter().flat_map(|check| layout.lines(check)));
    }
}

/// Lays checks out in columns, under a heading for each section.
#[derive(Default)]
struct Layout {
    section: Option<String>,
}

impl Layout {
    const STATUS_WIDTH: usize = "skipped".len();
    const NAME_WIDTH: usize = "proxy-connect".len();

    /// Returns the lines for one check: a heading if it starts a section, its result, and its hint.
    fn lines(&mut self, check: &Check) -> Vec<String> {
        let mut lines = Vec::new();
        let section = section(check);
        if self.section.as_ref() != Some(&section) {
            lines.extend(self.section.is_some().then(String::new));
            lines.push(section.clone());
            self.section = Some(section);
        }
        let mut text = match &check.subject {
            Some(subject) if !is_gateway_check(check.name) && !names_address(&check.message, subject) => {
                format!("{subject}: {}", check.message)
            }
            _ => check.message.clone(),
        };
        // The message of the disk latency check already contains its duration.
        if let Some(duration) = check.duration.filter(|_| check.name != Hop::DiskLatency) {
            text.push_str(&format!(" ({:.1} ms)", duration.as_secs_f64() * 1_000.0));
        }
        if let Some(hint) = check.hint.as_ref().filter(|_| check.status != Status::Ok) {
            text.push_str(&format!("\nhint: {hint}"));
        }
        let mut labels = (check.status.as_str(), check.name.as_str());
        for line in text.lines() {
            let (status, name) = std::mem::take(&mut labels);
            lines.push(format!("  {status:0$}  {name:1$}  {line}", Self::STATUS_WIDTH, Self::NAME_WIDTH));
        }
        lines
    }
}

/// Whether `subject` is a `host:port` that the message already contains.
fn names_address(message: &str, subject: &str) -> bool {
    subject.contains(':') && message.contains(subject)
}

fn section(check: &Check) -> String {
    match (check.name, &check.subject) {
        (name, Some(gateway)) if is_gateway_check(name) => format!("Gateway {gateway}"),
        (Hop::Secret | Hop::Folder | Hop::Commands, _) => "Secrets, folders and commands".to_owned(),
        (Hop::Egress | Hop::Agent | Hop::Peers | Hop::Target, _) => "Agent and targets".to_owned(),
        _ => "Host".to_owned(),
    }
}

const fn is_gateway_check(name: Hop) -> bool {
    matches!(name, Hop::Proxy | Hop::Dns | Hop::Tcp | Hop::ProxyConnect | Hop::Tls | Hop::Auth | Hop::Clock)
}

/// Returns the last line of a report in which no check failed.
fn summary(report: &Report) -> String {
    match report.checks.iter().filter(|check| check.status == Status::Warn).count() {
        0 => "No problems found.".to_owned(),
        1 => "No checks failed, but there is 1 warning.".to_owned(),
        warnings => format!("No checks failed, but there are {warnings} warnings."),
    }
}

fn title(check: &Check) -> String {
    match &check.subject {
        Some(subject) => format!("{} ({subject})", check.name),
        None => check.name.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use warren_agent::Overrides;

    use super::*;

    /// A failed report, since only the agent crate can create checks.
    fn report() -> Report {
        let overrides = Overrides { gateways: vec!["http://x".to_owned()], ..Overrides::default() };
        wrong_settings(&AgentConfig::load(None, overrides).unwrap_err())
    }

    fn check(name: Hop, subject: Option<&str>, status: Status, message: &str) -> Check {
        let mut check = report().checks.remove(0);
        (check.name, check.subject, check.status) = (name, subject.map(str::to_owned), status);
        (check.message, check.hint) = (message.to_owned(), Some("fix it".to_owned()));
        check
    }

    #[test]
    fn checks_are_aligned_under_section_headings() {
        let checks = [
            check(Hop::Config, None, Status::Ok, "first\nsecond"),
            check(Hop::Proxy, Some("https://gw:443"), Status::Ok, "none configured"),
            check(Hop::Dns, Some("https://gw:443"), Status::Failed, "gw has no addresses"),
            check(Hop::Target, Some("db"), Status::Ok, "health checks are passing"),
        ];
        let mut layout = Layout::default();
        let lines: Vec<_> = checks.iter().flat_map(|check| layout.lines(check)).collect();
        let expected = [
            "Host",
            "  ok       config         first",
            "                          second",
            "",
            "Gateway https://gw:443",
            "  ok       proxy          none configured",
            "  failed   dns            gw has no addresses",
            "                          hint: fix it",
            "",
            "Agent and targets",
            "  ok       target         db: health checks are passing",
        ];
        assert_eq!(lines, expected);
    }

    #[test]
    fn summary_counts_warnings() {
        let with_warnings = |count| {
            summary(&Report { checks: vec![check(Hop::Clock, None, Status::Warn, ""); count], ok: true })
        };
        assert_eq!(with_warnings(0), "No problems found.");
        assert_eq!(with_warnings(2), "No checks failed, but there are 2 warnings.");
    }
}
