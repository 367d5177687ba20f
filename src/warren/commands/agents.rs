//! `warren agents`: lists agents, reads their logs, and changes their admin state.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde::Serialize;
use tokio::time::sleep;
use tracing::Level;
use warren_api::v1;

use super::Noun;
use crate::{
    client::{Api, answer},
    exit::Failure,
    output::{Format, List, Part, confirmed, print, talk},
    value_parsers::parse_lifetime,
    views::{Agent, Changed},
};

mod wait;

/// How often `logs --follow` requests new lines.
const FOLLOW_EVERY: Duration = Duration::from_secs(1);
/// Maximum number of log lines in one response.
const LINES_MAX: u32 = 1_000;

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List agents
    List {
        /// Show only agents in this group (name or ID)
        #[arg(long, value_name = "GROUP")]
        group: Option<String>,
        /// Include revoked agents (JSON and YAML output always includes them)
        #[arg(long)]
        all: bool,
        /// Show only agents whose name contains this text
        #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
        search: String,
        #[command(flatten)]
        part: Part,
    },
    /// Show an agent's details
    Show(Which),
    /// Print an agent's recent logs
    ///
    /// A site can disable remote log access with `remote_logs: false` in the agent's config file.
    #[command(
        after_help = "Examples:\n  warren agents logs agent-1 --follow\n  warren agents logs agent-1 --follow --debug"
    )]
    Logs {
        #[command(flatten)]
        which: Which,
        /// Number of lines to show, up to 1000
        #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000))]
        lines: u32,
        /// Keep printing new lines until interrupted
        #[arg(long, short)]
        follow: bool,
        /// Enable debug logging until 10 minutes after this command exits; the agent's local log is not affected
        #[arg(long)]
        debug: bool,
        /// Minimum level to show: error, warn, info or debug (debug implies --debug)
        #[arg(long, value_name = "LEVEL")]
        level: Option<Level>,
    },
    /// Approve an agent that is waiting to enroll
    Approve(Which),
    /// Resume routing new sessions to a drained or disabled agent
    Enable(Which),
    /// Stop routing new sessions to an agent until it is enabled again
    Disable {
        #[command(flatten)]
        which: Which,
        /// Proceed even if this is the last healthy agent in its group
        #[arg(long)]
        force: bool,
    },
    /// Stop routing new sessions to an agent and let its open sessions finish
    Drain {
        #[command(flatten)]
        which: Which,
        /// Proceed even if this is the last healthy agent in its group
        #[arg(long)]
        force: bool,
        /// Wait until the agent has no open sessions from any gateway
        #[arg(long)]
        wait: bool,
        /// Stop waiting after this long and exit with code 1; the agent keeps draining [default: no timeout]
        #[arg(long, value_name = "DURATION", requires = "wait", value_parser = parse_lifetime)]
        timeout: Option<Duration>,
    },
    /// Set an agent's share of new sessions
    Weight {
        #[command(flatten)]
        which: Which,
        /// Relative weight, from 1 to 1000; new agents have a weight of 100
        #[arg(value_parser = clap::value_parser!(u32).range(1..=1_000))]
        weight: u32,
    },
    /// Set an agent's priority tier; sessions go to the available agents in the lowest-numbered tier
    Tier {
        #[command(flatten)]
        which: Which,
        /// Priority tier, from 0 (highest) to 9 (lowest); new agents are in tier 0
        #[arg(value_parser = clap::value_parser!(u32).range(0..=9))]
        tier: u32,
    },
    /// Permanently revoke an agent, close its tunnels and remove it from its group
    Revoke {
        #[command(flatten)]
        which: Which,
        /// Skip the confirmation prompt, and proceed even if this is the last agent serving sessions
        #[arg(long)]
        force: bool,
    },
}

/// Selects one agent.
#[derive(Debug, Args)]
pub(crate) struct Which {
    /// Agent name or ID
    agent: String,
    /// The agent's group (name or ID), if the agent name is not unique
    #[arg(long, value_name = "GROUP")]
    group: Option<String>,
}

#[derive(Debug, Serialize)]
struct Approved<'a> {
    id: &'a str,
    approved: bool,
}

#[derive(Debug, Serialize)]
struct Drained<'a> {
    id: &'a str,
    revision: u64,
    drained: bool,
}

/// The result of a revocation.
#[derive(Debug, Serialize)]
struct Revoked<'a> {
    id: &'a str,
    revoked: bool,
    /// Why the group's membership could not be changed yet.
    removal_error: Option<&'a str>,
}

#[derive(Debug, Serialize)]
struct Log<'a> {
    lines: &'a [String],
    last_line: u64,
}

pub(crate) async fn run(noun: Noun<Verb>, format: Format) -> anyhow::Result<()> {
    let api = noun.api.connect().await?;
    match noun.verb {
        Verb::List { group, all, search, part: Part { limit, after } } => {
            let group = group.unwrap_or_default();
            let not_revoked = format.is_for_people() && !all;
            let request = v1::ListAgentsRequest {
                group,
                search,
                page_size: limit,
                page_token: after,
                exclude_revoked: not_revoked,
            };
            let found = answer(api.agents().list(request)).await?;
            Part::tell_next(&found.next_page_token);

            format.show(&found.agents.into_iter().map(Agent::from).collect::<List<_>>())
        }
        Verb::Show(which) => {
            let agent = which.find(&api).await?;
            format.show(&Agent::from(answer(api.agents().get(v1::GetAgentRequest { agent })).await?))
        }
        Verb::Logs { which, lines, follow, debug, level } => {
            let detail = debug || level >= Some(Level::DEBUG);
            let agent = which.find(&api).await?;
            let mut request = v1::GetAgentLogRequest { agent, after_line: 0, limit: lines, debug: detail };
            let mut log = answer(api.agents().get_log(request.clone())).await?;
            loop {
                if level.is_some() {
                    // The level is the second field, after the timestamp. Lines without a level are shown.
                    log.lines.retain(|line| {
                        line.split_whitespace().nth(1).and_then(|word| word.parse().ok()) <= level
                    });
                }
                if !format.is_for_people() {
                    format.done(&Log { lines: &log.lines, last_line: log.last_line }, "")?;
                } else if !log.lines.is_empty() {
                    print(&log.lines.join("\n"))?;
                }
                if !follow {
                    return Ok(());
                }
                (request.after_line, request.limit) = (log.last_line, LINES_MAX);
                log = loop {
                    sleep(FOLLOW_EVERY).await;
                    match answer(api.agents().get_log(request.clone())).await {
                        Ok(log) if log.lines.is_empty() => {}
                        Ok(log) => break log,
                        // The agent or the gateway may be restarting.
                        Err(error) => talk(format_args!("{error:#}; retrying")),
                    }
                };
            }
        }
        Verb::Approve(which) => {
            let agent = which.find(&api).await?;
            answer(api.agents().approve(v1::ApproveAgentRequest { agent: agent.clone() })).await?;
            let told = format_args!("Approved agent {}. It will enroll within 15 seconds.", which.agent);
            format.done(&Approved { id: &agent, approved: true }, told)
        }
        Verb::Enable(which) => intend(&api, which, v1::AdminState::Enabled, false, format).await,
        Verb::Disable { which, force } => intend(&api, which, v1::AdminState::Disabled, force, format).await,
        Verb::Drain { which, force, wait: true, timeout } => {
            drain_and_wait(&api, &which, force, timeout, format).await
        }
        Verb::Drain { which, force, .. } => {
            intend(&api, which, v1::AdminState::Draining, force, format).await
        }
        Verb::Weight { which, weight } => {
            let agent = which.find(&api).await?;
            let request = v1::SetAgentWeightRequest { agent: agent.clone(), weight };
            let changed = answer(api.agents().set_weight(request)).await?;
            let changed = Changed { id: &agent, revision: changed.revision };
            format.done(&changed, format_args!("Set the weight of agent {} to {weight}.", which.agent))
        }
        Verb::Tier { which, tier } => {
            let agent = which.find(&api).await?;
            let request = v1::SetAgentTierRequest { agent: agent.clone(), tier };
            let changed = answer(api.agents().set_tier(request)).await?;
            let changed = Changed { id: &agent, revision: changed.revision };
            format.done(&changed, format_args!("Moved agent {} to tier {tier}.", which.agent))
        }
        Verb::Revoke { which, force } => revoke(&api, &which, force, format).await,
    }
}

async fn intend(
    api: &Api,
    which: Which,
    intent: v1::AdminState,
    force: bool,
    format: Format,
) -> anyhow::Result<()> {
    let agent = which.find(api).await?;
    let request = v1::SetAgentAdminStateRequest { agent: agent.clone(), admin_state: intent.into(), force };
    let changed = answer(api.agents().set_admin_state(request)).await?;
    let told = match intent {
        v1::AdminState::Draining => {
            "is draining. Open sessions continue, and no new sessions are routed to it."
        }
        v1::AdminState::Disabled => "is disabled. No new sessions are routed to it.",
        v1::AdminState::Enabled | v1::AdminState::Unspecified => "is enabled.",
    };
    format.done(
        &Changed { id: &agent, revision: changed.revision },
        format_args!("Agent {} {told}", which.agent),
    )
}

async fn drain_and_wait(
    api: &Api,
    which: &Which,
    force: bool,
    timeout: Option<Duration>,
    format: Format,
) -> anyhow::Result<()> {
    let agent = which.find(api).await?;
    let admin_state = v1::AdminState::Draining.into();
    let request = v1::SetAgentAdminStateRequest { agent: agent.clone(), admin_state, force };
    let revision = answer(api.agents().set_admin_state(request)).await?.revision;
    wait::until_drained(api, &agent, &which.agent, timeout).await?;
    let message = format_args!("Agent {} is drained and has no open sessions.", which.agent);
    format.done(&Drained { id: &agent, revision, drained: true }, message)
}

async fn revoke(api: &Api, which: &Which, force: bool, format: Format) -> anyhow::Result<()> {
    let agent = which.find(api).await?;
    if !force && !confirmed(format_args!("Permanently revoke agent {}? [y/N]", which.agent), true)? {
        return Err(Failure::usage("canceled; use --force to revoke without confirmation").into());
    }
    let answered =
        answer(api.agents().revoke(v1::RevokeAgentRequest { agent: agent.clone(), force })).await?;
    let pending = Some(answered.removal_error.as_str()).filter(|why| !why.is_empty());
    if let (true, Some(why)) = (format.is_for_people(), pending) {
        talk(format_args!("warning: the agent has not been removed from its group yet: {why}"));
        talk(format_args!("The gateway will keep trying to remove the agent."));
    }
    let revoked = Revoked { id: &agent, revoked: true, removal_error: pending };
    format.done(&revoked, format_args!("Revoked agent {}.", which.agent))
}

impl Which {
    /// Returns the agent's ID. Without `--group`, the gateway resolves the name and reports ambiguity.
    async fn find(&self, api: &Api) -> anyhow::Result<String> {
        let Some(group) = &self.group else {
            let agent = self.agent.clone();
            return Ok(answer(api.agents().get(v1::GetAgentRequest { agent })).await?.id);
        };
        let found =
            answer(api.agents().list(v1::ListAgentsRequest { group: group.clone(), ..Default::default() }))
                .await?;
        let ids = matching(&found.agents, &self.agent);
        let describe = |agent: &v1::Agent| {
            format!("{} ({})", agent.id, if agent.tunnels > 0 { "online" } else { "offline" })
        };
        let candidates: Vec<_> =
            found.agents.iter().filter(|agent| ids.contains(&agent.id)).map(describe).collect();
        match ids.as_slice() {
            [id] => Ok(id.clone()),
            [] => anyhow::bail!("agent `{}` not found in group {group}", self.agent),
            _ => {
                let message = format!(
                    "group {group} has more than one agent named `{}`; specify one by ID: {}",
                    self.agent,
                    candidates.join(", ")
                );
                Err(Failure::usage(message).into())
            }
        }
    }
}

/// Returns the IDs of the agents whose name or ID is `text`. Revoked agents match only if no others do.
fn matching(agents: &[v1::Agent], text: &str) -> Vec<String> {
    let mut ids = Vec::new();
    for revoked in [false, true] {
        let fits = |agent: &&v1::Agent| {
            (agent.id == text || agent.name == text)
                && (agent.status() == v1::AgentStatus::Revoked) == revoked
        };
        ids.extend(agents.iter().filter(fits).map(|agent| agent.id.clone()));
        if !ids.is_empty() {
            break;
        }
    }
    ids
}

#[cfg(test)]
mod tests {
    use super::*;

    fn agent(id: &str, name: &str, status: v1::AgentStatus) -> v1::Agent {
        v1::Agent { id: id.into(), name: name.into(), status: status.into(), ..Default::default() }
    }

    #[test]
    fn a_revoked_agent_does_not_make_its_successor_ambiguous() {
        let agents = [
            agent("agt-1", "a", v1::AgentStatus::Revoked),
            agent("agt-2", "a", v1::AgentStatus::Active),
            agent("agt-3", "b", v1::AgentStatus::Revoked),
        ];
        assert_eq!(matching(&agents, "a"), ["agt-2"]);
        assert_eq!(matching(&agents, "agt-1"), ["agt-1"]);
        assert_eq!(matching(&agents, "b"), ["agt-3"]);
        assert!(matching(&agents, "c").is_empty());
    }
}
