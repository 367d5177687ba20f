//! `warren status`: an overview of the gateway, its groups and their problems.

use clap::Args;
use futures_util::future::try_join_all;
use serde::Serialize;
use warren_api::{
    enum_names::{ApiEnum, label},
    v1,
};

use crate::commands::access::whoami::{CurrentUser, GatewayInfo};
use crate::{
    cli::shell_completion::qualified_group_name,
    client::{AdminClient, ConnectionArgs, with_deadline},
    output::{OutputFormat, TextPage, View},
    views::{DisplayTime, describe_condition},
};

/// Maximum number of groups to show. Each costs a request, and the overview should fit on one
/// screen.
const MAX_GROUPS: u32 = 15;
const MAX_PROBLEM_ROWS: usize = 15;

#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Show only this group (name or ID)
    group: Option<String>,
    #[command(flatten)]
    api: ConnectionArgs,
}

#[derive(Debug, Serialize)]
struct StatusOverview {
    gateway: GatewayInfo,
    total_groups: u32,
    unhealthy_groups: u32,
    /// Unhealthy groups first, at most [`MAX_GROUPS`].
    groups: Vec<GroupSummary>,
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
}

pub(crate) async fn run(args: StatusArgs, format: OutputFormat) -> anyhow::Result<()> {
    let connection = args.api.connection_config()?;
    let api = AdminClient::connect(&connection).await?;
    let gateway = CurrentUser::fetch(&api, &connection).await?.gateway();
    let list = match args.group {
        Some(group) => {
            let group = with_deadline(api.groups().get(v1::GetGroupRequest { group })).await?;
            let unhealthy_size = (group.state() != v1::GroupState::Healthy).into();
            v1::ListGroupsResponse {
                groups: vec![group],
                total_size: 1,
                unhealthy_size,
                ..Default::default()
            }
        }
        None => list_groups_unhealthy_first(&api, MAX_GROUPS).await?,
    };
    let groups = try_join_all(list.groups.iter().map(|group| summarize_group(&api, group))).await?;
    let total_groups = list.total_size;
    let unhealthy_groups = list.unhealthy_size;
    format.show(&StatusOverview {
        gateway,
        total_groups,
        unhealthy_groups,
        groups,
    })
}

/// Lists up to `limit` groups, starting with those that are not healthy.
pub(crate) async fn list_groups_unhealthy_first(
    api: &AdminClient,
    limit: u32,
) -> anyhow::Result<v1::ListGroupsResponse> {
    let request = |unhealthy| v1::ListGroupsRequest {
        unhealthy,
        page_size: limit,
        ..Default::default()
    };
    let mut list = with_deadline(api.groups().list(request(false))).await?;
    if list.total_size > limit && list.unhealthy_size > 0 {
        let unhealthy = with_deadline(api.groups().list(request(true)))
            .await?
            .groups;
        list.groups
            .retain(|group| unhealthy.iter().all(|other| other.id != group.id));
        list.groups.extend(unhealthy);
    }
    list.groups.sort_by_key(|group| {
        (
            group.state() == v1::GroupState::Healthy,
            qualified_group_name(group),
        )
    });
    list.groups.truncate(limit as usize);
    Ok(list)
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
        if status.state() != v1::GroupState::Healthy {
            problems.push(describe(status.state().label(), &status.message));
        }
        for condition in &status.gateway_conditions {
            problems.push(format!(
                "Gateway: {}",
                describe_condition(condition, &group, "")
            ));
        }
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
                .filter(|_| status.state() != v1::GroupState::Down)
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

/// Formats a count such as `3 (2 healthy)`.
pub(crate) fn format_group_count(total: u32, unhealthy: u32) -> String {
    if total == 0 {
        "0".to_owned()
    } else {
        format!("{total} ({} healthy)", total.saturating_sub(unhealthy))
    }
}

impl View for StatusOverview {
    fn render(&self, page: &mut TextPage) {
        page.field("gateway", self.gateway.summary());
        page.field(
            "groups",
            format_group_count(self.total_groups, self.unhealthy_groups),
        );
        if self.groups.is_empty() {
            return page.lines(["", "To create a group, run `warren groups create NAME`."]);
        }
        let columns = ["GROUP", "STATE", "AGENTS ONLINE", "RESOURCES", "SINCE"];
        page.table(&columns, self.groups.iter().map(GroupSummary::cells));
        let unlisted = (self.total_groups as usize).saturating_sub(self.groups.len());
        if unlisted > 0 {
            page.lines([format!(
                "... and {unlisted} more (see `warren groups list`)"
            )]);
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
            let message = if unlisted > 0 {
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
            state: v1::GroupState::Degraded.into(),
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
