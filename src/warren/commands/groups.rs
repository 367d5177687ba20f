//! `warren groups`: manages groups and shows their health.

use clap::{Subcommand, ValueEnum};
use warren_api::v1;
use warren_client::{AdminClient, ConnectionArgs, with_deadline};
use warren_core::{
    bandwidth::BandwidthLimit,
    config::{GroupConfig, GroupDocument},
};
use warren_terminal::{
    exit::CliError,
    output::{OutputFormat, PaginationArgs},
};

use super::{
    ApiCommand,
    metadata_flags::{FilterArgs, MetadataArgs},
    sessions::{count_sessions, fail_if_unreachable},
};

mod recover;

#[derive(Debug, Subcommand)]
pub(crate) enum GroupsCommand {
    /// Create a group
    Create {
        /// Group name: up to 63 lowercase letters, digits, hyphens, underscores and periods,
        /// starting with a letter or digit
        name: String,
        /// Customer that owns the group (name or ID) [default: none]
        #[arg(long, value_name = "CUSTOMER")]
        customer: Option<String>,
        /// Number of agents that the group should have; with 1, a single agent is healthy, and 0
        /// removes the setting
        #[arg(long, value_name = "N")]
        expected_agents: Option<u32>,
        #[command(flatten)]
        metadata: MetadataArgs,
    },
    /// List groups
    List {
        /// Show only groups that belong to this customer (name or ID)
        #[arg(long, value_name = "CUSTOMER")]
        customer: Option<String>,
        #[command(flatten)]
        filter: FilterArgs,
        /// Show only groups that are down, degraded or at risk
        #[arg(long = "unhealthy")]
        unhealthy: bool,
        /// Show only groups in this state
        #[arg(long, value_name = "STATE", conflicts_with = "unhealthy")]
        state: Option<GroupStateArg>,
        #[command(flatten)]
        pagination: PaginationArgs,
    },
    /// Show a group's details
    Show {
        /// Group name or ID
        group: String,
    },
    /// Change a group's display name, external ID, labels, expected size or bandwidth limit
    ///
    /// The bandwidth limit applies to all agents together, and takes effect on open sessions. It is
    /// stored as `bandwidth` in the group's configuration.
    #[command(override_usage = "warren groups update <OPTIONS> <GROUP>")]
    #[command(group = MetadataArgs::required_group().args(["expected_agents", "bandwidth"]))]
    #[command(
        after_help = "Examples:\n  warren groups update site-1 --display-name 'Ohio plant' --expected-agents 1\n  \
                      warren groups update site-1 --bandwidth 90Mbit\n  \
                      warren groups update site-1 --bandwidth outbound=20Mbit,inbound=100Mbit\n  \
                      warren groups update site-1 --bandwidth none"
    )]
    Update {
        /// Group name or ID
        group: String,
        /// Bandwidth limit, such as 90Mbit or outbound=20Mbit,inbound=100Mbit; `none` removes it
        ///
        /// A single rate applies to each direction. Outbound is traffic from the site. Rates are
        /// bits per second (kbit, Mbit or Gbit), including protocol headers.
        #[arg(long, value_name = "LIMIT")]
        bandwidth: Option<BandwidthLimit>,
        /// Number of agents that the group should have; with 1, a single agent is healthy, and 0
        /// removes the setting
        #[arg(long, value_name = "N")]
        expected_agents: Option<u32>,
        #[command(flatten)]
        metadata: MetadataArgs,
    },
    /// Delete a group, revoke its agents and tokens, and close its listeners
    Delete {
        /// Group name or ID; use CUSTOMER/GROUP for a customer's group
        group: String,
        /// Delete the group even if it still has agents
        #[arg(long)]
        force: bool,
    },
    /// Show the health of a group, its agents and its resources
    ///
    /// A group's status is Healthy, At risk, Degraded, Down or Awaiting setup. A group is At risk
    /// if one more agent failure would cause an outage or a loss of quorum. Tunnel and session
    /// counts cover only the gateway that handles the request.
    Status {
        /// Group name or ID
        group: String,
        /// Refresh every 2 seconds until interrupted
        #[arg(long, short)]
        watch: bool,
    },
    /// Restore quorum after a group has lost most of its agents for good
    ///
    /// The connected agent with the newest Raft log continues as the only voter, without a restart
    /// and without interrupting sessions. The other agents rejoin automatically when they can. A
    /// group of two recovers by itself, and so does a group whose lost agents have been revoked,
    /// unless the surviving agent is behind.
    Recover(recover::RecoverGroupArgs),
    /// Spread open PostgreSQL and MySQL sessions over the group's agents
    ///
    /// Agents that have more than their share of the sessions close the excess at their next
    /// pause, and the clients reconnect to the least loaded agents. A closed session loses
    /// its state, such as temporary tables and advisory locks.
    Rebalance {
        /// Group name or ID
        group: String,
        /// Count the sessions, but do not close them
        #[arg(long)]
        dry_run: bool,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum GroupStateArg {
    Down,
    Degraded,
    AtRisk,
    Healthy,
    AwaitingSetup,
    Paused,
    Locked,
    Disabled,
    Unknown,
}

impl From<GroupStateArg> for v1::ServiceState {
    fn from(state: GroupStateArg) -> Self {
        match state {
            GroupStateArg::Down => Self::Down,
            GroupStateArg::Degraded => Self::Degraded,
            GroupStateArg::AtRisk => Self::AtRisk,
            GroupStateArg::Healthy => Self::Healthy,
            GroupStateArg::AwaitingSetup => Self::AwaitingSetup,
            GroupStateArg::Paused => Self::Paused,
            GroupStateArg::Locked => Self::Locked,
            GroupStateArg::Disabled => Self::Disabled,
            GroupStateArg::Unknown => Self::Unknown,
        }
    }
}

pub(crate) async fn run(
    command: ApiCommand<GroupsCommand>,
    format: OutputFormat,
) -> anyhow::Result<()> {
    if let GroupsCommand::Status { group, watch: true } = &command.subcommand {
        return format
            .watch(async || fetch_status(&command.api, group).await)
            .await;
    }

    let api = command.api.connect().await?;
    let mut groups = api.groups();
    match command.subcommand {
        GroupsCommand::Create {
            name,
            customer,
            expected_agents,
            metadata,
        } => {
            if let Some((owner, group)) = name.split_once('/') {
                let message = format!(
                    "invalid name `{name}`: a group name cannot contain a slash; to create a group for a customer, \
                     run `warren groups create {group} --customer {owner}`"
                );
                return Err(CliError::usage(message).into());
            }

            let request = v1::CreateGroupRequest {
                name,
                customer: customer.unwrap_or_default(),
                expected_agents: expected_agents.unwrap_or_default(),
                labels: metadata.labels(),
                display_name: metadata.display_name.unwrap_or_default(),
                external_id: metadata.external_id.unwrap_or_default(),
            };
            format.show(&with_deadline(groups.create(request)).await?)
        }
        GroupsCommand::List {
            customer,
            filter,
            unhealthy,
            state,
            pagination: PaginationArgs { limit, page_token },
        } => {
            let customer = customer.unwrap_or_default();
            let request = v1::ListGroupsRequest {
                customer,
                search: filter.search,
                external_id: filter.external_id.unwrap_or_default(),
                labels: filter.labels,
                unhealthy,
                state: state.map(v1::ServiceState::from).unwrap_or_default().into(),
                group_ids: Vec::new(),
                page_size: limit,
                page_token,
            };
            let response = with_deadline(groups.list(request)).await?;

            PaginationArgs::print_next_page_hint(&response.next_page_token);
            format.show(&response)
        }
        GroupsCommand::Show { group } => {
            format.show(&with_deadline(groups.get(v1::GetGroupRequest { group })).await?)
        }
        GroupsCommand::Update {
            group,
            bandwidth,
            expected_agents,
            metadata,
        } => {
            let request = v1::UpdateGroupRequest {
                group,
                expected_agents,
                labels: metadata.labels(),
                display_name: metadata.display_name,
                external_id: metadata.external_id,
            };
            update(&api, &command.api, request, bandwidth, format).await
        }
        GroupsCommand::Delete { group, force } => {
            let response = with_deadline(groups.delete(v1::DeleteGroupRequest {
                group: group.clone(),
                force,
            }))
            .await?;
            format.show_result(&response, format_args!("Deleted group {group}."))
        }
        GroupsCommand::Recover(args) => recover::run(&command.api, args, format).await,
        GroupsCommand::Rebalance { group, dry_run } => {
            rebalance(&api, group, dry_run, format).await
        }
        GroupsCommand::Status { group, .. } => {
            format.show(&fetch_status(&command.api, &group).await?)
        }
    }
}

async fn update(
    api: &AdminClient,
    connection: &ConnectionArgs,
    request: v1::UpdateGroupRequest,
    bandwidth: Option<BandwidthLimit>,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let group = request.group.clone();

    // An operator with group scope may set only the bandwidth limit.
    let empty_request = v1::UpdateGroupRequest {
        group: group.clone(),
        ..Default::default()
    };
    if request != empty_request {
        let updated = with_deadline(api.groups().update(request)).await?;
        if bandwidth.is_none() {
            return format.show(&updated);
        }
    }

    let Some(bandwidth) = bandwidth else {
        return Ok(());
    };
    let changed = set_bandwidth(connection, &group, bandwidth).await?;
    let message = format!(
        "Set the bandwidth limit of group {group} to {bandwidth} (revision {}).",
        changed.revision
    );
    format.show_result(&changed, message)
}

async fn rebalance(
    api: &AdminClient,
    group: String,
    dry_run: bool,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let request = v1::RebalanceGroupRequest { group, dry_run };
    let response = with_deadline(api.groups().rebalance(request)).await?;

    let message = match response.count {
        0 => "No database sessions need to move.".to_owned(),
        count if dry_run => format!("Would close {} at the next pause.", count_sessions(count)),
        count => format!("Closing {} at the next pause.", count_sessions(count)),
    };
    format.show_result(&response, message)?;
    fail_if_unreachable(&response.unreachable)
}

/// Changes the limit in the group's configuration, unless someone else changes that meanwhile.
async fn set_bandwidth(
    api: &ConnectionArgs,
    group: &str,
    bandwidth: BandwidthLimit,
) -> anyhow::Result<v1::ChangeResponse> {
    let mut config = api.connect().await?.config();
    let current = with_deadline(config.get(v1::GetConfigRequest {
        group: group.to_owned(),
        revision: None,
    }))
    .await?;

    // Resources keep their listen addresses if the document has none.
    let document = GroupConfig {
        bandwidth,
        ..GroupDocument::parse(group, &current.document)?.config
    }
    .to_yaml();

    let request = v1::SetConfigRequest {
        group: group.to_owned(),
        document,
        expected_revision: Some(current.revision),
    };
    Ok(with_deadline(config.set(request)).await?)
}

async fn fetch_status(api: &ConnectionArgs, group: &str) -> anyhow::Result<v1::GroupStatus> {
    let request = v1::GetGroupStatusRequest {
        group: group.to_owned(),
    };
    Ok(with_deadline(api.connect().await?.groups().get_status(request)).await?)
}
