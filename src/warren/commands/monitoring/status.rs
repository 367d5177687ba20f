//! `warren status`: an overview of the gateway, its groups and their problems.

use clap::Args;
use futures_util::future::try_join_all;
use serde::Serialize;
use warren_api::{
    enum_names::{ApiEnum, label},
    v1,
};
use warren_client::{AdminClient, ConnectionArgs, with_deadline};
use warren_terminal::{
    exit::Exit,
    output::{OutputFormat, TextPage, View},
    timestamp::DisplayTime,
    views::{
        AdviceSubject, describe_condition, describe_state, is_agent_online, qualified_group_name,
    },
};

use crate::commands::{
    access::whoami::{CurrentUser, GatewayInfo},
    groups::GroupStateArg,
};

/// Maximum number of groups to show. Each costs a request, and the overview should fit on one
/// screen.
const MAX_GROUPS: u32 = 15;
const MAX_PROBLEM_ROWS: usize = 15;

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
    /// The state of the gateways together. Only users with global scope get it.
    deployment: Option<String>,
    gateway_problems: Vec<String>,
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
    healthy_groups: u32,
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
    severity: String,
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
            let state = group.state();
            let counts = GroupCounts {
                total_groups: 1,
                healthy_groups: (state == v1::ServiceState::Healthy).into(),
                down_groups: (state == v1::ServiceState::Down).into(),
                awaiting_setup_groups: (state == v1::ServiceState::AwaitingSetup).into(),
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

    let deployment = match with_deadline(api.gateways().list(v1::ListGatewaysRequest {})).await {
        // Only users with global scope may list the gateways.
        Err(error) if error.exit_code() == Exit::Refused => None,
        listed => Some(listed?),
    };

    let gateways = deployment.iter().flat_map(|all| &all.gateways);
    format.show(&StatusOverview {
        gateway,
        gateway_problems: gateways.flat_map(list_gateway_problems).collect(),
        deployment: deployment.map(|all| describe_state(all.state(), &all.message)),
        counts: list.counts,
        has_more: list.has_more,
        groups,
    })
}

fn list_gateway_problems(gateway: &v1::Gateway) -> impl Iterator<Item = String> {
    let silence = (gateway.state() != v1::GatewayState::Online)
        .then(|| describe(gateway.state().label(), &gateway.message));
    let conditions = gateway.conditions.iter();
    let problems = silence
        .into_iter()
        .chain(conditions.map(|one| describe_condition(one, AdviceSubject::Gateway)));
    problems.map(|problem| format!("{}: {problem}", gateway.id))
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
            healthy_groups: overview.healthy_size,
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
    let status = with_deadline(api.groups().get_status(request)).await?;
    Ok(GroupSummary::new(qualified_group_name(group), &status))
}

impl GroupSummary {
    fn new(group: String, status: &v1::GroupStatus) -> Self {
        let mut problems = Vec::new();
        if status.state() != v1::ServiceState::Healthy {
            problems.push(describe_state(status.state(), &status.message));
        }

        for member in &status.members {
            if member.status() != v1::AgentStatus::Active {
                let subject = format!("Agent {}: {}", member.name, member.status().label());
                problems.push(describe(subject, &member.message));
            }
        }

        for resource in &status.resources {
            // The group's row stands for the resources that share its state.
            if resource.state() != v1::ServiceState::Healthy && resource.reason != status.reason {
                let explanation = match resource.conditions.first() {
                    Some(condition) => describe_condition(
                        condition,
                        AdviceSubject::Resource {
                            group: &group,
                            name: &resource.name,
                        },
                    ),
                    None => describe_state(resource.state(), &resource.message),
                };
                problems.push(format!("Resource {}: {explanation}", resource.name));
            }
        }

        Self {
            group,
            state: status.state().json_name(),
            severity: status.severity().json_name(),
            since_time: DisplayTime::from(status.since_time),
            agents_online: status
                .members
                .iter()
                .filter(|member| is_agent_online(member.tunnels, &member.conditions))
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

impl GroupCounts {
    /// Returns a summary such as `9 (5 healthy, 1 down, 2 awaiting setup)`.
    fn describe(&self) -> String {
        if self.total_groups == 0 {
            return "0".to_owned();
        }
        let healthy = self.healthy_groups;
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
        page.field("gateways", self.deployment.as_deref().unwrap_or_default());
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

        let mut problems = Vec::new();
        for summary in &self.groups {
            for problem in &summary.problems {
                problems.push(vec![summary.group.clone(), problem.clone()]);
            }
        }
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
        v1::GroupMember {
            name: name.into(),
            status: status.into(),
            tunnels,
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
                state: v1::ServiceState::Down.into(),
                reason: "sessions_failing".into(),
                message: "most sessions are failing".into(),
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
                "Agent b: Draining",
                "Agent c: Disabled",
                "Resource db: Down: most sessions are failing",
            ]
        );
    }
}
