//! `warren status`: an overview of the gateway, its groups and their problems.

use std::collections::BTreeSet;

use clap::Args;
use futures_util::future::try_join_all;
use serde::Serialize;
use warren_api::{
    enum_names::{ApiEnum, label},
    v1,
};

use crate::commands::{
    access::whoami::{CurrentUser, GatewayInfo},
    groups::GroupStateArg,
};
use crate::{
    client::{AdminClient, ConnectionArgs, with_deadline},
    exit::Exit,
    output::{OutputFormat, TextPage, View},
    views::{DisplayTime, describe_condition, qualified_group_name},
};

/// Maximum number of groups to show. Each costs a request, and the overview should fit on one
/// screen.
const MAX_GROUPS: u32 = 15;
const MAX_PROBLEM_ROWS: usize = 15;
const UNHEALTHY_STATES: [v1::ServiceState; 3] = [
    v1::ServiceState::Down,
    v1::ServiceState::Degraded,
    v1::ServiceState::AtRisk,
];

#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Show only this group (name or ID)
    group: Option<String>,
    /// Show only groups in this state
    #[arg(long, value_name = "STATE", conflicts_with = "group")]
    state: Option<GroupStateArg>,
    #[command(flatten)]
    api: ConnectionArgs,
}

#[derive(Debug, Serialize)]
struct StatusOverview {
    gateway: GatewayInfo,
    gateway_problems: BTreeSet<String>,
    #[serde(flatten)]
    counts: GroupCounts,
    /// Whether `groups` omits some that were asked for.
    #[serde(skip)]
    has_more: bool,
    /// The most severe first, at most [`MAX_GROUPS`].
    groups: Vec<GroupSummary>,
}

#[derive(Debug, Serialize)]
struct GroupCounts {
    total_groups: u32,
    /// Down, degraded or at risk.
    unhealthy_groups: u32,
    down_groups: u32,
    awaiting_setup_groups: u32,
}

/// The most severe groups, and the counts of all.
struct RankedGroups {
    groups: Vec<v1::Group>,
    counts: GroupCounts,
    has_more: bool,
}

#[derive(Debug, Serialize)]
struct GroupSummary {
    /// `GROUP` or `CUSTOMER/GROUP`.
    group: String,
    state: String,
    since_time: DisplayTime,
    /// Agents with a tunnel to any gateway.
    agents_online: usize,
    agents: usize,
    resources: usize,
    problems: Vec<String>,
    /// The conditions of the gateway, which are the same for every group.
    #[serde(skip)]
    gateway_problems: Vec<String>,
}

pub(crate) async fn run(args: StatusArgs, format: OutputFormat) -> anyhow::Result<()> {
    let connection = args.api.connection_config()?;
    let api = AdminClient::connect(&connection).await?;
    let gateway = CurrentUser::fetch(&api, &connection).await?.gateway();
    let list = match args.group {
        Some(group) => {
            let group = with_deadline(api.groups().get(v1::GetGroupRequest { group })).await?;
            let count = |states: &[v1::ServiceState]| states.contains(&group.state()).into();
            let counts = GroupCounts {
                total_groups: 1,
                unhealthy_groups: count(&UNHEALTHY_STATES),
                down_groups: count(&[v1::ServiceState::Down]),
                awaiting_setup_groups: count(&[v1::ServiceState::AwaitingSetup]),
            };
            RankedGroups {
                groups: vec![group],
                counts,
                has_more: false,
            }
        }
        None => rank_groups(&api, args.state).await?,
    };
    let groups = try_join_all(list.groups.iter().map(|group| summarize_group(&api, group))).await?;
    let gateway_problems = groups.iter().flat_map(|group| &group.gateway_problems);
    let mut gateway_problems: BTreeSet<_> = gateway_problems.cloned().collect();
    if groups.is_empty() {
        let listed = with_deadline(api.gateways().list(v1::ListGatewaysRequest {})).await;
        let gateways = match listed {
            // Only users with global scope may list the gateways.
            Err(error) if error.exit_code() == Exit::Refused => Vec::new(),
            listed => listed?.gateways,
        };
        let conditions = gateways.iter().flat_map(|gateway| &gateway.conditions);
        gateway_problems.extend(conditions.map(|it| describe_condition(it, "", "")));
    }
    format.show(&StatusOverview {
        gateway,
        gateway_problems,
        counts: list.counts,
        has_more: list.has_more,
        groups,
    })
}

/// Lists up to [`MAX_GROUPS`] groups, starting with those that are down.
async fn rank_groups(
    api: &AdminClient,
    state: Option<GroupStateArg>,
) -> anyhow::Result<RankedGroups> {
    let request = v1::GetOverviewRequest {
        state: state.map(v1::ServiceState::from).unwrap_or_default().into(),
        page_size: MAX_GROUPS,
        ..Default::default()
    };
    let overview = with_deadline(api.traffic().get_overview(request)).await?;
    Ok(RankedGroups {
        counts: GroupCounts {
            total_groups: overview.total_size,
            unhealthy_groups: overview.unhealthy_size,
            down_groups: overview.down_size,
            awaiting_setup_groups: overview.awaiting_setup_size,
        },
        has_more: !overview.next_page_token.is_empty(),
        groups: overview
            .groups
            .into_iter()
            .filter_map(|row| row.group)
            .collect(),
    })
}

async fn summarize_group(api: &AdminClient, group: &v1::Group) -> anyhow::Result<GroupSummary> {
    let request = v1::GetGroupStatusRequest {
        group: group.id.clone(),
    };
    let mut status = with_deadline(api.groups().get_status(request)).await?;
    let disconnected = status
        .members
        .iter_mut()
        .filter(|member| member.tunnels == 0);
    try_join_all(disconnected.map(|member| refresh_from_other_gateways(api, member))).await?;
    Ok(GroupSummary::new(qualified_group_name(group), &status))
}

/// Updates the tunnel count and status of `member` if it is connected to any gateway. This is
/// needed because a group's status includes only the tunnels of the gateway that reported it.
async fn refresh_from_other_gateways(
    api: &AdminClient,
    member: &mut v1::GroupMember,
) -> anyhow::Result<()> {
    let agent = with_deadline(api.agents().get(v1::GetAgentRequest {
        agent: member.id.clone(),
    }))
    .await?;
    if agent.tunnels > 0 {
        member.tunnels = agent.tunnels;
        member.status = agent.status;
        let messages: Vec<_> = agent
            .conditions
            .into_iter()
            .map(|condition| condition.message)
            .collect();
        member.message = messages.join(", ");
    }
    Ok(())
}

impl GroupSummary {
    fn new(group: String, status: &v1::GroupStatus) -> Self {
        let mut problems = Vec::new();
        if status.state() != v1::ServiceState::Healthy {
            problems.push(describe(status.state().label(), &status.message));
        }
        let gateway_conditions = status.gateway_conditions.iter();
        let gateway_problems = gateway_conditions
            .map(|condition| describe_condition(condition, &group, ""))
            .collect();
        for member in &status.members {
            let condition = match member.status() {
                v1::AgentStatus::AwaitingApproval => "is awaiting approval",
                v1::AgentStatus::Revoked => {
                    "is revoked but has not been removed from the group yet"
                }
                _ if member.tunnels == 0 => "is offline",
                v1::AgentStatus::NoResponse => "is not responding",
                v1::AgentStatus::AwaitingSetup => "has not joined the group yet",
                v1::AgentStatus::Degraded => "is degraded",
                v1::AgentStatus::Draining => "is draining",
                v1::AgentStatus::Disabled => "is disabled",
                v1::AgentStatus::Active | v1::AgentStatus::Unspecified => continue,
            };
            problems.push(describe(
                format!("Agent {} {condition}", member.name),
                &member.message,
            ));
        }
        for resource in &status.resources {
            // The health checks of an offline agent are out of date.
            let online = status.members.iter().filter(|member| member.tunnels > 0);
            let failing = online.filter_map(|member| {
                let problem = member
                    .problems
                    .iter()
                    .find(|problem| problem.resource == resource.name)?;
                Some((
                    member.name.as_str(),
                    problem.health.as_ref().map_or("", |health| &health.message),
                ))
            });
            let (agents, messages): (Vec<_>, Vec<_>) = failing.unzip();
            if let Some(condition) = resource
                .conditions
                .first()
                .filter(|_| status.state() != v1::ServiceState::Down)
            {
                problems.push(describe(
                    format!("Resource {}", resource.name),
                    &describe_condition(condition, &group, &resource.name),
                ));
            } else if let Some(message) = messages.first() {
                let subject = format!(
                    "Resource {} is failing health checks on {}",
                    resource.name,
                    agents.join(", ")
                );
                problems.push(describe(subject, message));
            }
        }
        Self {
            group,
            state: status.state().json_name(),
            since_time: DisplayTime::from(status.since_time),
            agents_online: status
                .members
                .iter()
                .filter(|member| member.tunnels > 0)
                .count(),
            agents: status.members.len(),
            resources: status.resources.len(),
            problems,
            gateway_problems,
        }
    }

    fn cells(&self) -> Vec<String> {
        vec![
            self.group.clone(),
            label(&self.state),
            format!("{}/{}", self.agents_online, self.agents),
            self.resources.to_string(),
            self.since_time.relative(),
        ]
    }
}

fn describe(subject: String, message: &str) -> String {
    match message {
        "" => subject,
        _ => format!("{subject}: {message}"),
    }
}

impl GroupCounts {
    /// Returns a summary such as `9 (5 healthy, 1 down, 2 awaiting setup)`.
    fn describe(&self) -> String {
        if self.total_groups == 0 {
            return "0".to_owned();
        }
        let healthy = self
            .total_groups
            .saturating_sub(self.unhealthy_groups + self.awaiting_setup_groups);
        let mut text = format!("{} ({healthy} healthy", self.total_groups);
        for (count, state) in [
            (self.down_groups, "down"),
            (self.awaiting_setup_groups, "awaiting setup"),
        ] {
            if count > 0 {
                text += &format!(", {count} {state}");
            }
        }
        text + ")"
    }
}

impl View for StatusOverview {
    fn render(&self, page: &mut TextPage) {
        page.field("gateway", self.gateway.summary());
        for problem in &self.gateway_problems {
            page.field("gateway problem", problem);
        }
        page.field("groups", self.counts.describe());
        if self.counts.total_groups == 0 {
            return page.lines(["", "To create a group, run `warren groups create NAME`."]);
        }
        if self.groups.is_empty() {
            return page.lines(["", "No groups are in this state."]);
        }
        let columns = ["GROUP", "STATE", "AGENTS ONLINE", "RESOURCES", "SINCE"];
        page.table(&columns, self.groups.iter().map(GroupSummary::cells));
        if self.has_more {
            page.lines(["... and more (see `warren groups list --state STATE`)"]);
        }
        let problems = self.groups.iter().flat_map(|summary| {
            summary
                .problems
                .iter()
                .map(|problem| vec![summary.group.clone(), problem.clone()])
        });
        let problems: Vec<_> = problems.collect();
        let hidden = problems.len().saturating_sub(MAX_PROBLEM_ROWS);
        if problems.is_empty() {
            let is_partial = self.groups.len() < self.counts.total_groups as usize;
            let message = if is_partial || !self.gateway_problems.is_empty() {
                "No problems found in these groups."
            } else {
                "No problems found."
            };
            return page.lines(["", message]);
        }
        page.table(
            &["GROUP", "PROBLEM"],
            problems.into_iter().take(MAX_PROBLEM_ROWS),
        );
        if hidden > 0 {
            page.lines([format!("... and {hidden} more")]);
        }
        page.lines(["", "For details, run `warren groups status GROUP`."]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, status: v1::AgentStatus, tunnels: u32) -> v1::GroupMember {
        let health = Some(v1::Health {
            message: "connection refused".into(),
            ..Default::default()
        });
        let problems = vec![v1::ResourceHealth {
            resource: "db".into(),
            health,
            ..Default::default()
        }];
        v1::GroupMember {
            name: name.into(),
            status: status.into(),
            tunnels,
            problems,
            ..Default::default()
        }
    }

    #[test]
    fn summary_counts_connected_agents_and_lists_each_problem_once() {
        let status = v1::GroupStatus {
            state: v1::ServiceState::Degraded.into(),
            message: "1 resource is unreachable".into(),
            members: vec![
                member("a", v1::AgentStatus::Active, 2),
                member("b", v1::AgentStatus::Draining, 2),
                member("c", v1::AgentStatus::Disabled, 0),
            ],
            resources: vec![v1::Resource {
                name: "db".into(),
                ..Default::default()
            }],
            ..Default::default()
        };
        let summary = GroupSummary::new("acme/site".into(), &status);
        assert_eq!(summary.cells()[..4], ["acme/site", "Degraded", "2/3", "1"]);
        assert_eq!(
            summary.problems,
            [
                "Degraded: 1 resource is unreachable",
                "Agent b is draining",
                "Agent c is offline",
                "Resource db is failing health checks on a, b: connection refused",
            ]
        );
    }
}
