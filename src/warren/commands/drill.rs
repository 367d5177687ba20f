//! `warren drill`: takes agents out of service one at a time and measures the impact on test
//! sessions.
//!
//! ```text
//! test sessions at a steady rate ────────────────────────────────────────────▶
//!     │ agent taken out │ gateway restores it │ agent serves again │ next agent
//! ```

use std::time::{Duration, Instant};

use anyhow::bail;
use clap::Args;
use tokio::time::{sleep, timeout};
use warren_api::time;
use warren_api::v1::{self, AgentStatus};
use warren_core::settings::config_reader::parse_duration;

use super::connect::tunnel::ClientTunnel;
use crate::{
    cli::value_parsers::InvalidValue,
    client::{AdminClient, ConnectionArgs, with_deadline},
    exit::{CliError, Exit},
    exit_mapping::exit_code_of,
    output::{OutputFormat, print_stderr},
    signals::ShutdownSignals,
    views::is_agent_online,
};

mod impact;
mod load;
mod report;
mod resource_selection;
mod stalled_sessions;

use load::DrillLoad;
use report::{AgentDrillReport, DrillReport};
use resource_selection::DrillTargets;

/// Test sessions must succeed for this long before an agent is taken out of service.
const WARM_UP: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long an agent may take to serve again. A disconnected agent normally needs up to 10 seconds.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to keep measuring after the agent returns. Sessions that cannot resume fail within this
/// time.
const SETTLE_TIME: Duration = Duration::from_secs(1);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
const INTERRUPTED: &str = "drill interrupted";

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  warren drill site-1\n  warren drill site-1 --disconnect --duration 15s\n  warren drill site-1 --agent agent-2 --resource web -o json > drill.json"
)]
pub(crate) struct DrillArgs {
    #[command(flatten)]
    api: ConnectionArgs,
    /// Group name or ID
    group: String,
    /// Agent to test, by name or ID (repeatable) [default: every agent that is serving sessions]
    #[arg(long, value_name = "AGENT")]
    agent: Vec<String>,
    /// Instead of draining the agent, simulate a power failure by dropping its tunnels and
    /// rejecting new ones. This stalls its open sessions on all resources
    #[arg(long)]
    disconnect: bool,
    /// How long each agent stays out of service, up to 5m. With --disconnect, the gateway allows at
    /// most 20s by default
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_outage_seconds)]
    duration: u32,
    /// Number of test sessions to open per second
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=200))]
    rate: u32,
    /// Resource to use for test sessions (repeatable) [default: every resource that is safe to
    /// test]
    #[arg(long, value_name = "RESOURCE")]
    resource: Vec<String>,
}

struct Drill<'a> {
    args: &'a DrillArgs,
    api: AdminClient,
    tunnel: ClientTunnel,
    targets: DrillTargets,
    signals: ShutdownSignals,
}

pub(crate) async fn run(args: DrillArgs, format: OutputFormat) -> anyhow::Result<()> {
    let config = args.api.connection_config()?;
    let api = AdminClient::connect(&config).await?;
    let request = v1::GetGroupStatusRequest {
        group: args.group.clone(),
    };
    let mut status = with_deadline(api.groups().get_status(request)).await?;
    for member in status
        .members
        .iter_mut()
        .filter(|member| !is_serving(member.status()))
    {
        // The agent may be connected to another gateway.
        member.status = agent_status(&api, &member.id)
            .await
            .unwrap_or_default()
            .into();
    }
    let members = select_agents(&status, &args.agent)?;
    let targets = DrillTargets::select(&status, &args.resource)?;
    let signals = ShutdownSignals::listen()?;
    let drill = Drill {
        args: &args,
        api,
        tunnel: ClientTunnel::connect(&config).await?,
        targets,
        signals,
    };
    let mut report = DrillReport::new(&status.group, &args, &drill.targets);
    let outage = Duration::from_secs(args.duration.into());
    // Draining leaves open sessions alone.
    for member in members.iter().filter(|_| args.disconnect) {
        stalled_sessions::announce(
            &drill.api,
            &status,
            member,
            outage,
            &mut report.stalled_sessions,
        )
        .await?;
    }
    let mut result = Ok(());
    for (turn, member) in members.into_iter().enumerate() {
        // Callers may have opened sessions during the earlier agents' turns.
        if args.disconnect && turn > 0 {
            result = stalled_sessions::announce(
                &drill.api,
                &status,
                member,
                outage,
                &mut report.stalled_sessions,
            )
            .await;
            if result.is_err() {
                break;
            }
        }
        match drill.drill_agent(member).await {
            Ok(agent_report) => report.agents.push(agent_report),
            Err(error) => result = Err(error),
        }
        if result.is_err() || drill.signals.drain.is_cancelled() {
            break;
        }
    }
    let was_stopped = drill.signals.drain.is_cancelled();
    drill.tunnel.close(CLOSE_TIMEOUT).await;
    if !report.agents.is_empty() {
        format.show(&report)?;
    }
    result?;
    if was_stopped {
        bail!(INTERRUPTED);
    }
    if !report.passed() {
        bail!("drill failed: clients were affected, or an agent did not return to service");
    }
    Ok(())
}

/// Returns the agents to test, in order: those in `requested`, or else all that are serving.
fn select_agents<'a>(
    status: &'a v1::GroupStatus,
    requested: &[String],
) -> Result<Vec<&'a v1::GroupMember>, CliError> {
    if requested.is_empty() {
        let members: Vec<_> = status
            .members
            .iter()
            .filter(|member| is_serving(member.status()))
            .collect();
        if members.len() < 2 {
            let message = format!(
                "a drill needs at least two available agents, but only {} of {} in group {} can serve traffic",
                members.len(),
                status.members.len(),
                status.group
            );
            return Err(CliError::refused(message));
        }
        return Ok(members);
    }
    requested
        .iter()
        .map(|name| find_member(status, name))
        .collect()
}

/// Finds a member by its ID or its unique name.
fn find_member<'a>(
    status: &'a v1::GroupStatus,
    name: &str,
) -> Result<&'a v1::GroupMember, CliError> {
    let named: Vec<_> = status
        .members
        .iter()
        .filter(|member| member.id == name || member.name == name)
        .collect();
    let describe = |member: &&v1::GroupMember| {
        let is_online = is_agent_online(member.tunnels, &member.conditions);
        format!(
            "{} ({})",
            member.id,
            if is_online { "online" } else { "offline" }
        )
    };
    match named[..] {
        [member] => Ok(member),
        [] => Err(CliError::not_found(format!(
            "agent `{name}` not found in group {}",
            status.group
        ))),
        _ => Err(CliError::usage(format!(
            "group {} has more than one agent named `{name}`; specify one by ID: {}",
            status.group,
            named.iter().map(describe).collect::<Vec<_>>().join(", ")
        ))),
    }
}

fn is_serving(status: AgentStatus) -> bool {
    matches!(status, AgentStatus::Active | AgentStatus::Degraded)
}

/// Fetches an agent's status from a gateway that it is connected to.
async fn agent_status(api: &AdminClient, agent: &str) -> anyhow::Result<AgentStatus> {
    Ok(with_deadline(api.agents().get(v1::GetAgentRequest {
        agent: agent.to_owned(),
    }))
    .await?
    .status())
}

impl Drill<'_> {
    async fn drill_agent(&self, member: &v1::GroupMember) -> anyhow::Result<AgentDrillReport> {
        let load = DrillLoad::start(&self.tunnel, &self.targets, self.args.rate);
        load.open_long_lived_sessions().await;
        sleep(WARM_UP).await;
        let warm_up = load.take_impact();
        if let Some(reason) = warm_up.first_problem() {
            load.finish().await;
            let message =
                format!("test sessions failed before any agent was taken out of service: {reason}");
            return Err(CliError::refused(message).into());
        }
        if self.signals.drain.is_cancelled() {
            load.finish().await;
            bail!(INTERRUPTED);
        }
        let action = if self.args.disconnect {
            "Disconnecting"
        } else {
            "Draining"
        };
        let duration = Duration::from_secs(self.args.duration.into());
        print_stderr(format_args!(
            "{action} {} for {}s...",
            member.name,
            duration.as_secs()
        ));
        let started = Instant::now();
        if let Err(error) = self.request_outage(member, self.args.duration).await {
            // Without a response, the outage may have started, so cancel it. After a refusal, do
            // not: the outage in progress may belong to another drill.
            if exit_code_of(&error) != Exit::Refused
                && let Err(error) = self.request_outage(member, 0).await
            {
                print_stderr(format_args!(
                    "warning: {error:#}; if {} is out of service, the gateway will restore it automatically",
                    member.name
                ));
            }
            load.finish().await;
            return Err(error);
        }
        tokio::select! {
            () = sleep(duration) => {}
            () = self.signals.drain.cancelled() => {
                if let Err(error) = self.request_outage(member, 0).await {
                    let remaining = duration.saturating_sub(started.elapsed()).as_secs();
                    print_stderr(format_args!("warning: {error:#}; the gateway will restore {} automatically in {remaining}s", member.name));
                }
            }
        }
        let recovery_time = self.wait_for_recovery(member).await;
        sleep(SETTLE_TIME).await;
        Ok(AgentDrillReport::new(
            member,
            load.finish().await,
            recovery_time,
        ))
    }

    /// Takes the agent out of service for `seconds`. Zero restores it.
    async fn request_outage(&self, member: &v1::GroupMember, seconds: u32) -> anyhow::Result<()> {
        let request = v1::DrillAgentRequest {
            agent: member.id.clone(),
            duration: Some(time::seconds(seconds.into())),
            disconnect: self.args.disconnect,
        };
        let result = with_deadline(self.api.agents().drill(request)).await?;
        for v1::UnreachableGateway {
            gateway,
            message: reason,
        } in result.unreachable
        {
            print_stderr(format_args!(
                "warning: gateway {gateway} is not taking part in the drill: {reason}"
            ));
        }
        Ok(())
    }

    /// Waits until the agent serves again, and returns how long that took. Returns `None` on a
    /// timeout, or if the user interrupts the drill a second time.
    async fn wait_for_recovery(&self, member: &v1::GroupMember) -> Option<Duration> {
        let since = Instant::now();
        let poll = async {
            loop {
                // Ignore errors, because the gateway may be briefly unavailable.
                if agent_status(&self.api, &member.id)
                    .await
                    .is_ok_and(is_serving)
                {
                    return since.elapsed();
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            recovery_time = timeout(RECOVERY_TIMEOUT, poll) => recovery_time.ok(),
            () = self.signals.stop.cancelled() => None,
        }
    }
}

fn parse_outage_seconds(text: &str) -> Result<u32, InvalidValue> {
    let seconds = parse_duration(text)
        .filter(|duration| duration.subsec_nanos() == 0)
        .map(|duration| duration.as_secs())
        .filter(|seconds| (1..=300).contains(seconds));
    seconds
        .and_then(|seconds| seconds.try_into().ok())
        .ok_or(InvalidValue("a duration between 1s and 5m"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(members: [(&str, AgentStatus); 3]) -> v1::GroupStatus {
        let member = |(name, status): (&str, AgentStatus)| v1::GroupMember {
            name: name.into(),
            status: status.into(),
            ..Default::default()
        };
        v1::GroupStatus {
            group: "site".into(),
            members: members.map(member).into(),
            ..Default::default()
        }
    }

    #[test]
    fn drill_requires_two_serving_agents() {
        let names = |status: &v1::GroupStatus, requested: &[&str]| {
            let requested: Vec<_> = requested.iter().map(ToString::to_string).collect();
            let found = select_agents(status, &requested).map_err(|failure| failure.exit_code());
            found.map(|members| {
                members
                    .iter()
                    .map(|member| member.name.clone())
                    .collect::<Vec<_>>()
            })
        };
        let two = status([
            ("a", AgentStatus::Active),
            ("b", AgentStatus::NoResponse),
            ("c", AgentStatus::Degraded),
        ]);
        assert_eq!(names(&two, &[]).unwrap(), ["a", "c"]);
        assert_eq!(names(&two, &["c"]).unwrap(), ["c"]);
        assert_eq!(names(&two, &["d"]), Err(Exit::Failed));
        let one = status([
            ("a", AgentStatus::Active),
            ("b", AgentStatus::NoResponse),
            ("c", AgentStatus::Draining),
        ]);
        assert_eq!(names(&one, &[]), Err(Exit::Refused));
    }
}
