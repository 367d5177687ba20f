//! `warren agents`: lists agents, reads their logs, and changes their admin state.

use clap::{Args, Subcommand};
use warren_api::v1;
use warren_client::{AdminClient, with_deadline};
use warren_terminal::{
    exit::CliError,
    output::{OutputFormat, PaginationArgs, confirm, print_stderr},
    timestamp::short_time,
    views::is_agent_online,
};

use super::{
    ApiCommand,
    metadata_flags::{FilterArgs, MetadataArgs},
};

mod drain;
mod logs;

#[derive(Debug, Subcommand)]
pub(crate) enum AgentsCommand {
    /// List agents
    List {
        /// Show only agents in this group (name or ID)
        #[arg(long, value_name = "GROUP")]
        group: Option<String>,
        /// Include revoked agents (JSON and YAML output always includes them)
        #[arg(long)]
        all: bool,
        /// Show only agents that belong to this customer (name or ID)
        #[arg(long, value_name = "CUSTOMER")]
        customer: Option<String>,
        /// Show only agents that run exactly this Warren version
        #[arg(long, value_name = "VERSION")]
        agent_version: Option<String>,
        #[command(flatten)]
        filter: FilterArgs,
        #[command(flatten)]
        pagination: PaginationArgs,
    },
    /// Show an agent's details
    Show(AgentSelector),
    /// Change an agent's display name, external ID or labels
    ///
    /// Resources do not select agents by these labels, but by the routing labels in each agent's
    /// own configuration.
    #[command(override_usage = "warren agents update <OPTIONS> <AGENT>")]
    #[command(group = MetadataArgs::required_group())]
    Update {
        #[command(flatten)]
        selector: AgentSelector,
        #[command(flatten)]
        metadata: MetadataArgs,
    },
    /// Print an agent's recent logs
    ///
    /// A site can disable remote log access with `remote_logs: false` in the agent's config file.
    #[command(
        after_help = "Examples:\n  warren agents logs agent-1 --follow\n  warren agents logs agent-1 --follow --level debug"
    )]
    Logs(logs::LogsArgs),
    /// Approve an agent that is waiting to enroll, to use the gateway's relay, or to renew its
    /// certificate
    Approve(AgentSelector),
    /// Clear an agent's clone flag after all but one copy of the agent have been stopped
    ClearClone(AgentSelector),
    /// Resume routing new sessions to a drained or disabled agent
    Enable(AgentSelector),
    /// Stop routing new sessions to an agent until it is enabled again
    Disable {
        #[command(flatten)]
        selector: AgentSelector,
        /// Proceed even if this is the last healthy agent in its group
        #[arg(long)]
        force: bool,
    },
    /// Stop routing new sessions to an agent and let its open sessions finish
    ///
    /// In its first half, a drain closes nothing, so that jobs can finish. It then closes PostgreSQL
    /// and MySQL sessions that are quiet or stream changes, if another agent can take them.
    /// `warren agents enable` cancels it.
    #[command(
        after_help = "Examples:\n  warren agents drain agent-1 --wait\n  warren agents drain agent-1 --close-quiet --timeout 5m --reset-busy --wait"
    )]
    Drain(drain::DrainArgs),
    /// Set an agent's share of new sessions
    Weight {
        #[command(flatten)]
        selector: AgentSelector,
        /// Relative weight, from 1 to 1000; new agents have a weight of 100
        #[arg(value_parser = clap::value_parser!(u32).range(1..=1_000))]
        weight: u32,
    },
    /// Set an agent's priority tier; sessions go to the available agents in the lowest-numbered
    /// tier
    Tier {
        #[command(flatten)]
        selector: AgentSelector,
        /// Priority tier, from 0 (highest) to 9 (lowest); new agents are in tier 0
        #[arg(value_parser = clap::value_parser!(u32).range(0..=9))]
        tier: u32,
    },
    /// Permanently revoke an agent, close its tunnels and remove it from its group
    Revoke {
        #[command(flatten)]
        selector: AgentSelector,
        /// Skip the confirmation prompt, and proceed even if this is the last agent serving
        /// sessions
        #[arg(long)]
        force: bool,
    },
}

/// Selects one agent.
#[derive(Debug, Args)]
pub(crate) struct AgentSelector {
    /// Agent name or ID
    agent: String,
    /// The agent's group (name or ID), if the agent name is not unique
    #[arg(long, value_name = "GROUP")]
    group: Option<String>,
}

pub(crate) async fn run(
    command: ApiCommand<AgentsCommand>,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let api = command.api.connect().await?;

    match command.subcommand {
        AgentsCommand::List {
            group,
            all,
            customer,
            agent_version,
            filter,
            pagination: PaginationArgs { limit, page_token },
        } => {
            let group = group.unwrap_or_default();
            let exclude_revoked = format.is_table() && !all;
            let request = v1::ListAgentsRequest {
                group,
                customer: customer.unwrap_or_default(),
                search: filter.search,
                external_id: filter.external_id.unwrap_or_default(),
                labels: filter.labels,
                page_size: limit,
                page_token,
                exclude_revoked,
                version: agent_version.unwrap_or_default(),
                ..Default::default()
            };
            let response = with_deadline(api.agents().list(request)).await?;
            PaginationArgs::print_next_page_hint(&response.next_page_token);

            format.show(&response)
        }
        AgentsCommand::Show(selector) => {
            let agent = selector.resolve_id(&api).await?;
            format.show(&with_deadline(api.agents().get(v1::GetAgentRequest { agent })).await?)
        }
        AgentsCommand::Update { selector, metadata } => {
            let request = v1::UpdateAgentRequest {
                agent: selector.resolve_id(&api).await?,
                labels: metadata.labels(),
                display_name: metadata.display_name,
                external_id: metadata.external_id,
            };
            format.show(&with_deadline(api.agents().update(request)).await?)
        }
        AgentsCommand::Logs(args) => logs::run(&api, args, format).await,
        AgentsCommand::Approve(selector) => {
            let agent = selector.resolve_id(&api).await?;
            let response =
                with_deadline(api.agents().approve(v1::ApproveAgentRequest { agent })).await?;
            let message = format_args!(
                "Approved agent {}. If it is running and was waiting for approval, it will try again within 20 seconds.",
                selector.agent
            );
            format.show_result(&response, message)
        }
        AgentsCommand::ClearClone(selector) => {
            let agent = selector.resolve_id(&api).await?;
            let response = with_deadline(
                api.agents()
                    .clear_clone(v1::ClearAgentCloneRequest { agent }),
            )
            .await?;
            let message = format_args!("Agent {} is no longer marked as cloned.", selector.agent);
            format.show_result(&response, message)
        }
        AgentsCommand::Enable(selector) => {
            let request = v1::SetAgentAdminStateRequest {
                agent: selector.resolve_id(&api).await?,
                admin_state: v1::AdminState::Enabled.into(),
                ..Default::default()
            };
            let changed = with_deadline(api.agents().set_admin_state(request)).await?;
            format.show_result(
                &changed,
                format_args!("Agent {} is enabled.", selector.agent),
            )
        }
        AgentsCommand::Disable { selector, force } => disable(&api, &selector, force, format).await,
        AgentsCommand::Drain(args) => drain::run(&api, args, format).await,
        AgentsCommand::Weight { selector, weight } => {
            let agent = selector.resolve_id(&api).await?;
            let request = v1::SetAgentWeightRequest { agent, weight };
            let changed = with_deadline(api.agents().set_weight(request)).await?;
            let message = format!("Set the weight of agent {} to {weight}.", selector.agent);
            format.show_result(&changed, message)
        }
        AgentsCommand::Tier { selector, tier } => {
            let agent = selector.resolve_id(&api).await?;
            let request = v1::SetAgentTierRequest { agent, tier };
            let changed = with_deadline(api.agents().set_tier(request)).await?;
            format.show_result(
                &changed,
                format_args!("Moved agent {} to tier {tier}.", selector.agent),
            )
        }
        AgentsCommand::Revoke { selector, force } => revoke(&api, &selector, force, format).await,
    }
}

async fn disable(
    api: &AdminClient,
    selector: &AgentSelector,
    force: bool,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let request = v1::SetAgentAdminStateRequest {
        agent: selector.resolve_id(api).await?,
        admin_state: v1::AdminState::Disabled.into(),
        force,
        ..Default::default()
    };
    let changed = with_deadline(api.agents().set_admin_state(request)).await?;

    let message = format!(
        "Agent {} is disabled. No new sessions are routed to it.",
        selector.agent
    );
    format.show_result(&changed, message)
}

async fn revoke(
    api: &AdminClient,
    selector: &AgentSelector,
    force: bool,
    format: OutputFormat,
) -> anyhow::Result<()> {
    // A member that a restored store has forgotten cannot be looked up, but it can be revoked.
    let agent = match selector.agent.parse::<warren_core::id::AgentId>() {
        Ok(id) if selector.group.is_none() => id.to_string(),
        _ => selector.resolve_id(api).await?,
    };

    if !force
        && !confirm(
            format_args!("Permanently revoke agent {}? [y/N]", selector.agent),
            true,
        )?
    {
        return Err(CliError::usage("canceled; use --force to revoke without confirmation").into());
    }

    let response =
        with_deadline(api.agents().revoke(v1::RevokeAgentRequest { agent, force })).await?;
    if format.is_table() && !response.removal_error.is_empty() {
        print_stderr(format_args!(
            "warning: the agent has not been removed from its group yet: {}",
            response.removal_error
        ));
        print_stderr("The gateway will keep trying to remove the agent.");
    }
    format.show_result(&response, format_args!("Revoked agent {}.", selector.agent))
}

impl AgentSelector {
    /// Returns the agent's ID. Without `--group`, the gateway resolves the name and reports
    /// ambiguity.
    async fn resolve_id(&self, api: &AdminClient) -> anyhow::Result<String> {
        let Some(group) = &self.group else {
            let agent = self.agent.clone();
            let agent = with_deadline(api.agents().get(v1::GetAgentRequest { agent })).await?;
            return Ok(agent.id);
        };

        let request = v1::ListAgentsRequest {
            group: group.clone(),
            ..Default::default()
        };
        let response = with_deadline(api.agents().list(request)).await?;

        let matching = matching_agents(&response.agents, &self.agent);
        match matching[..] {
            [agent] => Ok(agent.id.clone()),
            [] => anyhow::bail!("agent `{}` not found in group {group}", self.agent),
            _ => {
                let candidates: Vec<_> = matching.into_iter().map(describe_candidate).collect();
                let message = format!(
                    "group {group} has more than one agent named `{}`; specify one by ID: {}",
                    self.agent,
                    candidates.join(", ")
                );
                Err(CliError::usage(message).into())
            }
        }
    }
}

/// Describes an agent so that it can be told from its namesakes.
fn describe_candidate(agent: &v1::Agent) -> String {
    match agent.last_seen_time {
        _ if is_agent_online(agent.tunnels, &agent.conditions) => format!("{} (online)", agent.id),
        None => format!("{} (offline, never connected)", agent.id),
        time => format!("{} (offline, last seen {})", agent.id, short_time(time)),
    }
}

/// Returns the agents whose name or ID is `text`. Revoked agents match only if no others do.
fn matching_agents<'a>(agents: &'a [v1::Agent], text: &str) -> Vec<&'a v1::Agent> {
    let (revoked, others): (Vec<_>, Vec<_>) = agents
        .iter()
        .filter(|agent| agent.id == text || agent.name == text)
        .partition(|agent| agent.status() == v1::AgentStatus::Revoked);
    if others.is_empty() { revoked } else { others }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn agent(id: &str, name: &str, status: v1::AgentStatus) -> v1::Agent {
        v1::Agent {
            id: id.into(),
            name: name.into(),
            status: status.into(),
            ..Default::default()
        }
    }

    #[test]
    fn revoked_agent_does_not_make_name_ambiguous() {
        let agents = [
            agent("agt-1", "a", v1::AgentStatus::Revoked),
            agent("agt-2", "a", v1::AgentStatus::Active),
            agent("agt-3", "b", v1::AgentStatus::Revoked),
        ];
        let ids = |text| -> Vec<_> {
            let matching = matching_agents(&agents, text);
            matching.iter().map(|agent| agent.id.clone()).collect()
        };
        assert_eq!(ids("a"), ["agt-2"]);
        assert_eq!(ids("agt-1"), ["agt-1"]);
        assert_eq!(ids("b"), ["agt-3"]);
        assert!(ids("c").is_empty());
    }
}
