//! `warren doctor`: runs an agent's diagnostic checks and prints the results.

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use warren_agent_config::{AgentConfig, DEFAULT_DATA_DIR};
use warren_agent_doctor::{
    CheckKind, CheckResult, CheckStatus, DoctorOptions, DoctorOutcome, DoctorReport,
    invalid_config_report, run_doctor,
};
use warren_core::{
    id::Name,
    settings::config_reader::{ConfigError, parse_yaml},
};
use warren_fs::path_owner::{as_owner, become_owner};
use warren_install::installed_unit::UnitStatus;
use warren_process::serve::{SiteArgs, overrides_from_site_and_env};
use warren_terminal::{
    exit::{CliError, Exit},
    output::{self, OutputFormat, TextPage, View},
    runtime::{run_as_owner, run_command_without_joining},
    value_parsers::parse_nonzero_timeout,
};

use super::local_agent::{AgentSelector, unit_of};

mod bundle;
#[cfg(target_os = "linux")]
mod service_environment;

/// Diagnoses an agent's host and its connection to the gateway. Changes nothing, except that a
/// successful login to the proxy makes the agent retry a suspended password.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  sudo warren doctor
  warren doctor --throughput
  warren doctor --bundle
  warren doctor --data-dir /var/lib/warren/agent --gateway https://gateway.example.com --ca ca.pem --token @site-1.jwt

Exit codes: 0 no check failed (warnings are allowed), 1 a check failed, 2 invalid config, 4 gateway unreachable.")]
pub(crate) struct DoctorArgs {
    /// Agent config file [default: that of the installed service, unless --gateway or --data-dir is
    /// set]
    #[arg(long, env = "WARREN_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// Check the agent that was installed with this instance name
    #[arg(long, value_name = "NAME", conflicts_with = "config")]
    instance: Option<Name>,
    /// Also write a support bundle, which contains no secrets, to a new file or to stdout (-)
    /// [default: warren-support-TIME.tar.gz]
    #[arg(long, value_name = "FILE")]
    bundle: Option<Option<PathBuf>>,
    #[command(flatten)]
    site: SiteArgs,
    /// Timeout for all checks combined [default: 30s, or 3m with --throughput]
    #[arg(long, value_name = "DURATION", default_value = "30s", default_value_if("throughput", "true", "3m"), hide_default_value = true, value_parser = parse_nonzero_timeout)]
    timeout: Duration,
    /// Measure the link to each gateway by filling it for 3 seconds each way; ignores bandwidth
    /// limits
    #[arg(long)]
    throughput: bool,
}

pub(crate) fn run(args: DoctorArgs, format: OutputFormat) -> anyhow::Result<()> {
    let file = select_config_file(&args)?;
    let unit = file.as_deref().and_then(unit_of);

    #[cfg(target_os = "linux")]
    if let (Some(file), Some(unit)) = (&file, &unit) {
        service_environment::enter(unit, file)?;
    }

    // The config file's owner can make it name any file.
    file.as_deref().map_or(Ok(()), become_owner)?;
    // Do not wait for a thread that is still blocked on a DNS lookup.
    run_command_without_joining(diagnose(args, file, unit, format))
}

async fn diagnose(
    args: DoctorArgs,
    file: Option<PathBuf>,
    unit: Option<String>,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let bundle_path = args.bundle.clone().flatten();
    let mode = if bundle_path.as_deref() == Some(Path::new(bundle::STDOUT)) {
        PrintMode::Silent
    } else if format.is_table() {
        PrintMode::Table
    } else {
        PrintMode::Structured(format)
    };
    let mut printer = CheckPrinter::new(mode);

    let options = DoctorOptions {
        total_timeout: args.timeout,
        test_throughput: args.throughput,
    };
    let config = load_config(&args, file.as_deref(), unit.is_some())?;
    let mut report = match &config {
        Ok(config) => run_as_owner(&config.data_dir, async || {
            Ok(run_doctor(config, options, &mut |check| printer.print(check)).await)
        })?,
        Err(error) => {
            let report = invalid_config_report(error);
            for check in &report.checks {
                printer.print(check);
            }
            report
        }
    };
    if let Some(unit) = &unit
        && let Some(service) = UnitStatus::read(unit).await
        && let Some(stopped) = service.explain_stop()
    {
        printer.print(report.add_stopped_service_failure(&stopped.message, &stopped.fix));
    }

    let printed = printer.finish(&report);

    if args.bundle.is_some() {
        let data_dir = match &config {
            Ok(config) => Some(config.data_dir.clone()),
            Err(_) => args
                .site
                .data_dir
                .or_else(|| find_data_dir(file.as_deref())),
        };
        let sources = bundle::BundleSources {
            report: &report,
            config: &config,
            data_dir,
            unit: unit.as_deref(),
        };
        bundle::write(bundle_path, sources).await?;
    }

    report_to_result(&report)?;
    printed
}

#[derive(Clone, Copy)]
enum PrintMode {
    /// The support bundle goes to stdout.
    Silent,
    /// Prints each check as it completes.
    Table,
    /// Prints the whole report at the end.
    Structured(OutputFormat),
}

/// Prints the results of the checks.
struct CheckPrinter {
    mode: PrintMode,
    layout: CheckLayout,
    /// The first failure to print. The checks go on, because the exit code still reports the result.
    error: Option<anyhow::Error>,
}

impl CheckPrinter {
    fn new(mode: PrintMode) -> Self {
        Self {
            mode,
            layout: CheckLayout::default(),
            error: None,
        }
    }

    fn print(&mut self, check: &CheckResult) {
        if !matches!(self.mode, PrintMode::Table) || self.error.is_some() {
            return;
        }

        let mut page = TextPage::plain();
        page.lines(self.layout.lines(check));
        self.error = output::print(&page.finish()).err();
    }

    /// Prints what follows the last check. Fails if anything could not be printed.
    fn finish(self, report: &DoctorReport) -> anyhow::Result<()> {
        if let Some(error) = self.error {
            return Err(error);
        }

        match self.mode {
            PrintMode::Structured(format) => format.show(&ReportView(report)),
            PrintMode::Table if report.ok => {
                output::print(&format!("\n{}\n", success_summary(report)))
            }
            PrintMode::Table | PrintMode::Silent => Ok(()),
        }
    }
}

/// Returns the given config file, or the installed agent's unless the flags describe another agent.
fn select_config_file(args: &DoctorArgs) -> Result<Option<PathBuf>, CliError> {
    if args.instance.is_none() && !args.site.gateways.is_empty() {
        return Ok(args.config.clone());
    }

    let selector = AgentSelector {
        instance: args.instance.clone(),
        config: args.config.clone(),
        data_dir: args.site.data_dir.clone(),
    };
    selector.config_file()
}

/// Loads the config. For a service, does so as its user, who may be unable to read what root can.
fn load_config(
    args: &DoctorArgs,
    file: Option<&Path>,
    is_service: bool,
) -> io::Result<Result<AgentConfig, ConfigError>> {
    match AgentConfig::load(file, overrides_from_site_and_env(&args.site)) {
        Ok(config) if is_service => as_owner(&config.data_dir, || {
            Ok(AgentConfig::load(
                file,
                overrides_from_site_and_env(&args.site),
            ))
        }),
        loaded => Ok(loaded),
    }
}

/// Returns the data directory of an invalid config, unless its file cannot be parsed.
fn find_data_dir(file: Option<&Path>) -> Option<PathBuf> {
    let text = file.map(warren_fs::text_file::read).transpose().ok()?;
    let settings = parse_yaml("", &text.unwrap_or_default()).ok()?;
    Some(
        settings["data_dir"]
            .as_str()
            .unwrap_or(DEFAULT_DATA_DIR)
            .into(),
    )
}

/// Converts a failed report into an error with the matching exit code.
fn report_to_result(report: &DoctorReport) -> anyhow::Result<()> {
    let exit = match report.outcome() {
        DoctorOutcome::Passed => return Ok(()),
        DoctorOutcome::Failed => Exit::Failed,
        DoctorOutcome::InvalidConfig => Exit::Usage,
        DoctorOutcome::GatewayUnreachable => Exit::Unreachable,
    };
    let failed: Vec<_> = report.failures().map(check_title).collect();
    let checks = if failed.len() == 1 { "check" } else { "checks" };
    Err(CliError::new(
        exit,
        format!("{} {checks} failed: {}", failed.len(), failed.join(", ")),
    )
    .into())
}

#[derive(serde::Serialize)]
#[serde(transparent)]
struct ReportView<'a>(&'a DoctorReport);

impl View for ReportView<'_> {
    fn render(&self, page: &mut TextPage) {
        let mut layout = CheckLayout::default();
        page.lines(self.0.checks.iter().flat_map(|check| layout.lines(check)));
    }
}

/// Lays checks out in columns, under a heading for each section.
#[derive(Default)]
struct CheckLayout {
    section_heading: Option<String>,
}

impl CheckLayout {
    const STATUS_WIDTH: usize = "skipped".len();
    const NAME_WIDTH: usize = "proxy-connect".len();

    /// Returns the lines for one check: a heading if it starts a section, its result, and its hint.
    fn lines(&mut self, check: &CheckResult) -> Vec<String> {
        let mut lines = Vec::new();
        let section_heading = section_heading(check);
        if self.section_heading.as_ref() != Some(&section_heading) {
            if self.section_heading.is_some() {
                lines.push(String::new());
            }
            lines.push(section_heading.clone());
            self.section_heading = Some(section_heading);
        }

        let text = describe_check(check);

        // Only the first line has the status and the name.
        let mut labels = (check.status.into_str(), check.name.into_str());
        for line in text.lines() {
            let (status, name) = std::mem::take(&mut labels);
            lines.push(format!(
                "  {status:0$}  {name:1$}  {line}",
                Self::STATUS_WIDTH,
                Self::NAME_WIDTH
            ));
        }
        lines
    }
}

/// Returns a check's message with its subject and duration, and its hint on another line.
fn describe_check(check: &CheckResult) -> String {
    let mut text = match &check.subject {
        Some(subject)
            if !is_gateway_check(check.name) && !mentions_address(&check.message, subject) =>
        {
            format!("{subject}: {}", check.message)
        }
        _ => check.message.clone(),
    };

    // The message of the disk latency check already contains its duration.
    if check.name != CheckKind::DiskLatency
        && let Some(duration) = check.duration
    {
        text.push_str(&format!(" ({:.1} ms)", duration.as_secs_f64() * 1_000.0));
    }
    if check.status != CheckStatus::Ok
        && let Some(hint) = &check.hint
    {
        text.push_str(&format!("\nhint: {hint}"));
    }
    text
}

/// Whether `subject` is a `host:port` that the message already contains.
fn mentions_address(message: &str, subject: &str) -> bool {
    subject.contains(':') && message.contains(subject)
}

fn section_heading(check: &CheckResult) -> String {
    match (check.name, &check.subject) {
        (name, Some(gateway)) if is_gateway_check(name) => format!("Gateway {gateway}"),
        (CheckKind::Secret | CheckKind::Folder | CheckKind::Commands, _) => {
            "Secrets, folders and commands".to_owned()
        }
        (
            CheckKind::Egress
            | CheckKind::Agent
            | CheckKind::Tunnel
            | CheckKind::Peers
            | CheckKind::Target,
            _,
        ) => "Agent and targets".to_owned(),
        _ => "Host".to_owned(),
    }
}

const fn is_gateway_check(name: CheckKind) -> bool {
    matches!(
        name,
        CheckKind::Proxy
            | CheckKind::Dns
            | CheckKind::Tcp
            | CheckKind::ProxyConnect
            | CheckKind::Websocket
            | CheckKind::Tls
            | CheckKind::Auth
            | CheckKind::Clock
            | CheckKind::Mtu
            | CheckKind::Throughput
    )
}

/// Returns the last line of a report in which no check failed.
fn success_summary(report: &DoctorReport) -> String {
    match report
        .checks
        .iter()
        .filter(|check| check.status == CheckStatus::Warn)
        .count()
    {
        0 => "No problems found.".to_owned(),
        1 => "No checks failed, but there is 1 warning.".to_owned(),
        warnings => format!("No checks failed, but there are {warnings} warnings."),
    }
}

fn check_title(check: &CheckResult) -> String {
    match &check.subject {
        Some(subject) => format!("{} ({subject})", check.name),
        None => check.name.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use warren_agent_config::ConfigOverrides;

    use super::*;

    /// A failed report, since only the agent crate can create checks.
    fn report() -> DoctorReport {
        let overrides =
            ConfigOverrides::default().with(serde_json::json!({"gateways": ["http://x"]}));
        invalid_config_report(&AgentConfig::load(None, overrides).unwrap_err())
    }

    fn check(
        name: CheckKind,
        subject: Option<&str>,
        status: CheckStatus,
        message: &str,
    ) -> CheckResult {
        let mut check = report().checks.remove(0);
        check.name = name;
        check.subject = subject.map(str::to_owned);
        check.status = status;
        check.message = message.to_owned();
        check.hint = Some("fix it".to_owned());
        check
    }

    #[test]
    fn checks_are_aligned_under_section_headings() {
        let checks = [
            check(CheckKind::Config, None, CheckStatus::Ok, "first\nsecond"),
            check(
                CheckKind::Proxy,
                Some("https://gw:443"),
                CheckStatus::Ok,
                "none configured",
            ),
            check(
                CheckKind::Dns,
                Some("https://gw:443"),
                CheckStatus::Failed,
                "gw has no addresses",
            ),
            check(
                CheckKind::Target,
                Some("db"),
                CheckStatus::Ok,
                "health checks are passing",
            ),
        ];
        let mut layout = CheckLayout::default();
        let lines: Vec<_> = checks
            .iter()
            .flat_map(|check| layout.lines(check))
            .collect();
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
            success_summary(&DoctorReport {
                checks: vec![check(CheckKind::Clock, None, CheckStatus::Warn, ""); count],
                ok: true,
            })
        };
        assert_eq!(with_warnings(0), "No problems found.");
        assert_eq!(
            with_warnings(2),
            "No checks failed, but there are 2 warnings."
        );
    }
}
