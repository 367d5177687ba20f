//! `warren agent status`: shows the agent on this host to the site's admin.

use std::io;

use serde::Serialize;
use warren_agent::{AgentStatus, GroupSummary};
use warren_core::condition::Severity;
use warren_install::installed_unit::{StoppedService, UnitStatus};
use warren_terminal::{
    cells,
    exit::{ChildExitCode, CliError, Exit},
    output::{OutputFormat, TextPage, View, print_stderr},
    runtime::{run_as_owner, run_command},
};

use super::local_agent::{AgentSelector, LocalAgent, unit_of};

pub(super) fn show(selector: &AgentSelector, format: OutputFormat) -> anyhow::Result<()> {
    let unit = selector.config_file()?.and_then(|file| unit_of(&file));
    let service = match &unit {
        Some(unit) => run_command(async { Ok(UnitStatus::read(unit).await) })?,
        None => None,
    };
    if let Some(stopped) = service.as_ref().and_then(UnitStatus::explain_stop) {
        format.show(&StoppedView::new(stopped))?;
        return exit_with(Exit::Unreachable);
    }

    // Without sudo, the line that systemd has is all there is to show.
    let agent = selector.locate().inspect_err(|_| {
        if let Some(service) = &service {
            print_stderr(&service.status_text);
        }
    })?;
    let status = run_as_owner(&agent.data_dir, async || {
        let status = agent.query_status().await;
        status.map_err(|error| explain_silence(&agent, service.is_some(), error).into())
    })?;

    format.show(&StatusView(&status))?;
    if status.connected_gateways.is_empty() {
        return exit_with(Exit::Unreachable);
    }
    let has_problem = status
        .problems
        .iter()
        .any(|it| it.severity > Severity::Info);
    if !status.ready || has_problem {
        return exit_with(Exit::Failed);
    }
    Ok(())
}

/// Ends the command without an error message, because its output has said what is wrong.
fn exit_with(exit: Exit) -> anyhow::Result<()> {
    Err(ChildExitCode(exit as u8).into())
}

fn explain_silence(agent: &LocalAgent, is_service_running: bool, error: io::Error) -> CliError {
    let dir = agent.data_dir.display();
    match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused if is_service_running => {
            CliError::unreachable(
                "the agent's service is starting or stopping; try again in a few seconds",
            )
        }
        io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => {
            CliError::unreachable(format!(
                "no agent is running with the data directory `{dir}`; if it has another one, pass --config or --data-dir"
            ))
        }
        io::ErrorKind::PermissionDenied => {
            CliError::refused(format!("cannot access `{dir}`; run this command with sudo"))
        }
        io::ErrorKind::TimedOut => CliError::unreachable(
            "the agent does not respond, because it is suspended or overloaded; check its log, then restart it",
        ),
        _ => CliError::unreachable(
            "failed to get the agent's status; run this as root or as the agent's user",
        )
        .with_source(error),
    }
}

#[derive(Serialize)]
#[serde(transparent)]
struct StatusView<'a>(&'a AgentStatus);

impl View for StatusView<'_> {
    fn render(&self, page: &mut TextPage) {
        let status = self.0;
        page.lines([&status.summary]);

        match &status.group {
            Some(group) => {
                page.field("Agent", format!("{} ({})", status.name, group.agent_id));
                page.field("Group", &group.name);
            }
            None => page.field("Agent", &status.name),
        }
        page.field("Version", &status.version);
        page.field("Gateway", status.gateways.join(", "));
        page.field("Proxy", status.proxy.as_deref().unwrap_or("none"));
        page.field("Allowed targets", status.egress.allow.join(", "));
        page.field("Denied targets", status.egress.deny.join(", "));
        if let Some(file) = &status.config_file {
            page.field("Config file", file.display());
        }

        if let Some(group) = &status.group {
            render_group(group, page);
        }

        // These come last, so that they stay on the screen below a long table.
        for problem in &status.problems {
            page.lines([
                String::new(),
                format!("Problem: {}", problem.describe()),
                format!("    Fix: {}", problem.fix),
            ]);
        }
    }
}

fn render_group(group: &GroupSummary, page: &mut TextPage) {
    let agents = group.agents.iter().map(|agent| {
        let name = if agent.id == group.agent_id {
            format!("{} (this host)", agent.name)
        } else {
            agent.name.clone()
        };
        cells![name, agent.peer_address, agent.status]
    });
    if !group.agents.is_empty() {
        page.table(&["AGENT", "PEER ADDRESS", "STATUS"], agents);
    }

    if group.resources.is_empty() {
        page.lines(["", "The group has no resources yet."]);
        return;
    }
    let resources = group.resources.iter();
    let rows = resources.map(|resource| cells![resource.name, resource.target, resource.health]);
    page.table(&["RESOURCE", "TARGET", "FROM THIS AGENT"], rows);
}

/// The status of a service that is not running. Its first two fields match those of [`AgentStatus`].
#[derive(Serialize)]
struct StoppedView {
    summary: String,
    ready: bool,
    fix: String,
}

impl StoppedView {
    fn new(stopped: StoppedService) -> Self {
        Self {
            summary: format!("Not connected: {}", stopped.message),
            ready: false,
            fix: stopped.fix,
        }
    }
}

impl View for StoppedView {
    fn render(&self, page: &mut TextPage) {
        page.lines([self.summary.clone(), format!("    Fix: {}", self.fix)]);
    }
}
