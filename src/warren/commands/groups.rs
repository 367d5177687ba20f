//! `warren groups`: manages groups and shows their health.

use clap::Subcommand;
use warren_api::v1;

use super::Noun;
use crate::{
    client::{ApiArgs, answer},
    exit::Failure,
    output::{Format, List, Part},
    views::{Gone, Group, GroupStatus},
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Create a group
    Create {
        /// Group name: up to 63 lowercase letters, digits, hyphens, underscores and periods, starting with a letter or digit
        name: String,
        /// Customer that owns the group (name or ID) [default: none]
        #[arg(long, value_name = "CUSTOMER")]
        customer: Option<String>,
    },
    /// List groups
    List {
        /// Show only groups that belong to this customer (name or ID)
        #[arg(long, value_name = "CUSTOMER")]
        customer: Option<String>,
        /// Show only groups whose name contains this text, such as acme/
        #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
        search: String,
        /// Show only groups that are not healthy
        #[arg(long = "unhealthy")]
        troubled: bool,
        #[command(flatten)]
        part: Part,
    },
    /// Show a group's details
    Show {
        /// Group name or ID
        group: String,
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
    /// A group's status is Healthy, At risk, Degraded, Down or Awaiting setup. A group is At risk if one more agent failure would cause an outage or a loss of quorum. Tunnel and session counts cover only the gateway that handles the request.
    Status {
        /// Group name or ID
        group: String,
        /// Refresh every 2 seconds until interrupted
        #[arg(long, short)]
        watch: bool,
    },
}

pub(crate) async fn run(noun: Noun<Verb>, format: Format) -> anyhow::Result<()> {
    if let Verb::Status { group, watch: true } = &noun.verb {
        return format.watch(async || status(&noun.api, group).await).await;
    }
    let mut groups = noun.api.connect().await?.groups();
    match noun.verb {
        Verb::Create { name, customer } => {
            if let Some((owner, group)) = name.split_once('/') {
                let message = format!(
                    "invalid name `{name}`: a group name cannot contain a slash; to create a group for a customer, \
                     run `warren groups create {group} --customer {owner}`"
                );
                return Err(Failure::usage(message).into());
            }
            let request = v1::CreateGroupRequest { name, customer: customer.unwrap_or_default() };
            format.show(&Group::from(answer(groups.create(request)).await?))
        }
        Verb::List { customer, search, troubled, part: Part { limit, after } } => {
            let customer = customer.unwrap_or_default();
            let request = v1::ListGroupsRequest {
                customer,
                search,
                unhealthy: troubled,
                page_size: limit,
                page_token: after,
            };
            let found = answer(groups.list(request)).await?;

            Part::tell_next(&found.next_page_token);
            format.show(&found.groups.into_iter().map(Group::from).collect::<List<_>>())
        }
        Verb::Show { group } => {
            format.show(&Group::from(answer(groups.get(v1::GetGroupRequest { group })).await?))
        }
        Verb::Delete { group, force } => {
            answer(groups.delete(v1::DeleteGroupRequest { group: group.clone(), force })).await?;
            format.done(&Gone { deleted: &group }, format_args!("Deleted group {group}."))
        }
        Verb::Status { group, .. } => format.show(&status(&noun.api, &group).await?),
    }
}

async fn status(api: &ApiArgs, group: &str) -> anyhow::Result<GroupStatus> {
    let request = v1::GetGroupStatusRequest { group: group.to_owned() };
    Ok(answer(api.connect().await?.groups().get_status(request)).await?.into())
}
