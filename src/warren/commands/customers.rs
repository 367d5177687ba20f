//! `warren customers`: manages the tenants that own groups.

use clap::Subcommand;
use warren_api::v1;
use warren_client::with_deadline;
use warren_core::limits::quota::Quota;
use warren_terminal::output::{OutputFormat, PaginationArgs};

use super::{
    ApiCommand,
    metadata_flags::{FilterArgs, MetadataArgs},
};

#[derive(Debug, Subcommand)]
pub(crate) enum CustomersCommand {
    /// Create a customer
    Create {
        /// Customer name: up to 63 lowercase letters, digits, hyphens, underscores and periods,
        /// starting with a letter or digit
        name: String,
        #[command(flatten)]
        metadata: MetadataArgs,
    },
    /// List customers and their groups
    List {
        #[command(flatten)]
        filter: FilterArgs,
        #[command(flatten)]
        pagination: PaginationArgs,
    },
    /// Show a customer's details
    Show {
        /// Customer name or ID
        customer: String,
    },
    /// Show a customer's sessions and bytes per day
    ///
    /// Days run from midnight to midnight UTC. Gateways save their counts once a minute.
    Usage {
        /// Customer name or ID
        customer: String,
        /// Number of days to show, including today (at most 400)
        #[arg(long, value_name = "N", default_value_t = 30)]
        days: u32,
    },
    /// Change a customer's display name, external ID, labels or quotas
    #[command(override_usage = "warren customers update <OPTIONS> <CUSTOMER>")]
    #[command(group = MetadataArgs::required_group().arg("quotas"))]
    Update {
        /// Customer name or ID
        customer: String,
        #[command(flatten)]
        metadata: MetadataArgs,
        /// Set a quota, such as groups=500; 0 restores the gateway's limit (repeatable;
        /// `customers show` lists them)
        #[arg(long = "quota", value_name = "NAME=LIMIT", value_parser = parse_quota)]
        quotas: Vec<(String, u64)>,
    },
    /// Delete a customer that has no groups
    Delete {
        /// Customer name or ID
        customer: String,
    },
}

fn parse_quota(text: &str) -> Result<(String, u64), String> {
    let (name, limit) = text
        .split_once('=')
        .ok_or("expected NAME=LIMIT, such as groups=500")?;
    name.parse::<Quota>().map_err(|error| error.to_string())?;
    Ok((
        name.to_owned(),
        limit
            .parse()
            .map_err(|_| "the limit must be a whole number")?,
    ))
}

pub(crate) async fn run(
    command: ApiCommand<CustomersCommand>,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let mut customers = command.api.connect().await?.customers();

    match command.subcommand {
        CustomersCommand::Create { name, metadata } => {
            let request = v1::CreateCustomerRequest {
                name,
                labels: metadata.labels(),
                display_name: metadata.display_name.unwrap_or_default(),
                external_id: metadata.external_id.unwrap_or_default(),
            };
            let created = with_deadline(customers.create(request)).await?;
            format.show(&created)
        }
        CustomersCommand::Update {
            customer,
            metadata,
            quotas,
        } => {
            let request = v1::UpdateCustomerRequest {
                customer,
                quotas: quotas
                    .into_iter()
                    .map(|(name, limit)| v1::QuotaLimit { name, limit })
                    .collect(),
                labels: metadata.labels(),
                display_name: metadata.display_name,
                external_id: metadata.external_id,
            };
            format.show(&with_deadline(customers.update(request)).await?)
        }
        CustomersCommand::List {
            filter,
            pagination: PaginationArgs { limit, page_token },
        } => {
            let request = v1::ListCustomersRequest {
                search: filter.search,
                external_id: filter.external_id.unwrap_or_default(),
                labels: filter.labels,
                page_size: limit,
                page_token,
                ..Default::default()
            };
            let response = with_deadline(customers.list(request)).await?;
            PaginationArgs::print_next_page_hint(&response.next_page_token);
            format.show(&response)
        }
        CustomersCommand::Show { customer } => {
            let response =
                with_deadline(customers.get(v1::GetCustomerRequest { customer })).await?;
            format.show(&response)
        }
        CustomersCommand::Usage { customer, days } => {
            let request = v1::GetCustomerUsageRequest { customer, days };
            format.show(&with_deadline(customers.get_usage(request)).await?)
        }
        CustomersCommand::Delete { customer } => {
            let response = with_deadline(customers.delete(v1::DeleteCustomerRequest {
                customer: customer.clone(),
            }))
            .await?;
            format.show_result(&response, format!("Deleted customer {customer}."))
        }
    }
}
