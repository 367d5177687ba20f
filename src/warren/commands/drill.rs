//! `warren drill`: takes agents out of service one at a time and measures the impact on test sessions.
//!
//! ```text
//! test sessions at a steady rate ────────────────────────────────────────────▶
//!     │ agent taken out │ gateway restores it │ agent serves again │ next agent
//! ```

use std::time::{Duration, Instant};

use clap::Args;
use tokio::time::{sleep, timeout};
use warren_api::time;
use warren_api::v1::{self, AgentStatus};
use warren_core::fields::parse_duration;

use super::connect::link::Link;
use crate::{
    client::{Api, ApiArgs, answer},
    exit::{Exit, Failure},
    exit_mapping::exit_code_of,
    output::{Format, talk},
    signals::Signals,
    value_parsers::InvalidValue,
};

mod felt;
mod load;
mod report;
mod ways;

use load::Load;
use report::{MemberReport, Report};
use ways::Ways;

/// Test sessions must succeed for this long before an agent is taken out of service.
const BEFORE: Duration = Duration::from_secs(1);
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// How long an agent may take to serve again. A disconnected agent normally needs up to 10 seconds.
const BACK_WITHIN: Duration = Duration::from_secs(60);
/// How long to keep measuring after the agent returns. Sessions that cannot resume fail within this time.
const SETTLE: Duration = Duration::from_secs(1);
const CLOSE_WITHIN: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  warren drill site-1\n  warren drill site-1 --disconnect --duration 15s\n  warren drill site-1 --agent agent-2 --resource web -o json > drill.json"
)]
pub(crate) struct DrillArgs {
    #[command(flatten)]
    api: ApiArgs,
    /// Group name or ID
    group: String,
    /// Agent to test, by name or ID (repeatable) [default: every agent that is serving sessions]
    #[arg(long, value_name = "AGENT")]
    agent: Vec<String>,
    /// Instead of draining the agent, simulate a power failure by dropping its tunnels and rejecting new ones
    #[arg(long)]
    disconnect: bool,
    /// How long each agent stays out of service, up to 5m. With --disconnect, the gateway allows at most 20s by default
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = time)]
    duration: u32,
    /// Number of test sessions to open per second
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=200))]
    rate: u32,
    /// Resource to use for test sessions (repeatable) [default: every resource that is safe to test]
    #[arg(long, value_name = "RESOURCE")]
    resource: Vec<String>,
}

struct Drill<'a> {
    args: &'a DrillArgs,
    api: Api,
    link: Link,
    ways: Ways,
    signals: Signals,
}

pub(crate) async fn run(args: DrillArgs, format: Format) -> anyhow::Result<()> {
    let access = args.api.access()?;
    let api = Api::connect(&access).await?;
    let mut status =
        answer(api.groups().get_status(v1::GetGroupStatusRequest { group: args.group.clone() })).await?;
    for member in status.members.iter_mut().filter(|member| !serves(member.status())) {
        // The agent may be connected to another gateway.
        member.status = status_of(&api, &member.id).await.unwrap_or_default().into();
    }
    let members = members(&status, &args.agent)?;
    let ways = Ways::of(&status, &args.resource)?;
    let signals = Signals::listen()?;
    let drill = Drill { args: &args, api, link: Link::begin(&access).await?, ways, signals };
    let mut report = Report::new(&status.group, &args, &drill.ways);
    let mut done = Ok(());
    for member in members {
        match drill.take_out(member).await {
            Ok(felt) => report.agents.push(felt),
            Err(error) => done = Err(error),
        }
        if done.is_err() || drill.signals.drain.is_cancelled() {
            break;
        }
    }
    let was_stopped = drill.signals.drain.is_cancelled();
    drill.link.finish(CLOSE_WITHIN).await;
    if !report.agents.is_empty() {
        format.show(&report)?;
    }
    done?;
    if was_stopped {
        return Err(stopped().into());
    }
    if !report.is_kept() {
        return Err(Failure::new(
            Exit::Failed,
            "drill failed: clients were affected, or an agent did not return to service",
        )
        .into());
    }
    Ok(())
}

/// Returns the agents to test, in order: those in `requested`, or else all that are serving.
fn members<'a>(status: &'a v1::GroupStatus, named: &[String]) -> Result<Vec<&'a v1::GroupMember>, Failure> {
    if named.is_empty() {
        let members: Vec<_> = status.members.iter().filter(|member| serves(member.status())).collect();
        if members.len() < 2 {
            let message = format!(
                "a drill needs at least two available agents, but only {} of {} in group {} can serve traffic",
                members.len(),
                status.members.len(),
                status.group
            );
            return Err(Failure::new(Exit::Refused, message));
        }
        return Ok(members);
    }
    let find = |name: &String| {
        let found = status.members.iter().find(|member| member.id == *name || member.name == *name);
        found.ok_or_else(|| Failure::not_found(format!("agent `{name}` not found in group {}", status.group)))
    };
    named.iter().map(find).collect()
}

fn serves(status: AgentStatus) -> bool {
    matches!(status, AgentStatus::Active | AgentStatus::Degraded)
}

/// Fetches an agent's status from a gateway that it is connected to.
async fn status_of(api: &Api, agent: &str) -> anyhow::Result<AgentStatus> {
    Ok(answer(api.agents().get(v1::GetAgentRequest { agent: agent.to_owned() })).await?.status())
}

fn stopped() -> Failure {
    Failure::new(Exit::Failed, "drill interrupted")
}

impl Drill<'_> {
    async fn take_out(&self, member: &v1::GroupMember) -> anyhow::Result<MemberReport> {
        let load = Load::start(&self.link, &self.ways, self.args.rate);
        load.hold().await;
        sleep(BEFORE).await;
        let before = load.begin();
        if let Some(why) = before.trouble() {
            load.end().await;
            let message = format!("test sessions failed before any agent was taken out of service: {why}");
            return Err(Failure::new(Exit::Refused, message).into());
        }
        if self.signals.drain.is_cancelled() {
            load.end().await;
            return Err(stopped().into());
        }
        let told = if self.args.disconnect { "Disconnecting" } else { "Draining" };
        let time = Duration::from_secs(self.args.duration.into());
        talk(format_args!("{told} {} for {}s...", member.name, time.as_secs()));
        let out = Instant::now();
        if let Err(error) = self.ask(member, self.args.duration).await {
            // Without a response, the outage may have started, so cancel it. After a refusal, do not: the
            // outage in progress may belong to another drill.
            if exit_code_of(&error) != Exit::Refused
                && let Err(error) = self.ask(member, 0).await
            {
                talk(format_args!(
                    "warning: {error:#}; if {} is out of service, the gateway will restore it automatically",
                    member.name
                ));
            }
            load.end().await;
            return Err(error);
        }
        tokio::select! {
            () = sleep(time) => {}
            () = self.signals.drain.cancelled() => {
                if let Err(error) = self.ask(member, 0).await {
                    let left = time.saturating_sub(out.elapsed()).as_secs();
                    talk(format_args!("warning: {error:#}; the gateway will restore {} automatically in {left}s", member.name));
                }
            }
        }
        let back = self.back(member).await;
        sleep(SETTLE).await;
        Ok(MemberReport::new(member, load.end().await, back))
    }

    /// Takes the agent out of service for `seconds`. Zero restores it.
    async fn ask(&self, member: &v1::GroupMember, seconds: u32) -> anyhow::Result<()> {
        let request = v1::DrillAgentRequest {
            agent: member.id.clone(),
            duration: Some(time::seconds(seconds.into())),
            disconnect: self.args.disconnect,
        };
        let done = answer(self.api.agents().drill(request)).await?;
        for v1::UnreachableGateway { gateway, message: why } in done.unreachable {
            talk(format_args!("warning: gateway {gateway} is not taking part in the drill: {why}"));
        }
        Ok(())
    }

    /// Waits until the agent serves again and returns how long that took, or `None` after a timeout or a
    /// second signal.
    async fn back(&self, member: &v1::GroupMember) -> Option<Duration> {
        let since = Instant::now();
        let seen = async {
            loop {
                // Ignore errors, because the gateway may be briefly unavailable.
                if status_of(&self.api, &member.id).await.is_ok_and(serves) {
                    return since.elapsed();
                }
                sleep(LOOK_EVERY).await;
            }
        };
        tokio::select! {
            back = timeout(BACK_WITHIN, seen) => back.ok(),
            () = self.signals.stop.cancelled() => None,
        }
    }
}

fn time(text: &str) -> Result<u32, InvalidValue> {
    let seconds =
        parse_duration(text).map(|time| time.as_secs()).filter(|seconds| (1..=300).contains(seconds));
    seconds.and_then(|seconds| seconds.try_into().ok()).ok_or(InvalidValue("a duration between 1s and 5m"))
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
        v1::GroupStatus { group: "site".into(), members: members.map(member).into(), ..Default::default() }
    }

    #[test]
    fn nobody_is_taken_out_whom_no_other_can_stand_in_for() {
        let names = |status: &v1::GroupStatus, named: &[&str]| {
            let named: Vec<_> = named.iter().map(ToString::to_string).collect();
            let found = members(status, &named).map_err(|failure| failure.exit());
            found.map(|members| members.iter().map(|member| member.name.clone()).collect::<Vec<_>>())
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
