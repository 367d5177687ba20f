//! `warren customers`: manages the tenants that own groups.

use clap::Subcommand;
use warren_api::v1;

use super::ApiCommand;
use crate::{
    client::with_deadline,
    output::{OutputFormat, RowList},
    views::{CustomerView, DeleteOutput},
};

#[derive(Debug, Subcommand)]
pub(crate) enum CustomersCommand {
    /// Create a customer
    Create {
        /// Customer name: up to 63 lowercase letters, digits, hyphens, underscores and periods, starting with a letter or digit
        name: String,
    },
    /// List customers and their groups
    List,
    /// Show a customer's details
    Show {
        /// Customer name or ID
        customer: String,
    },
    /// Delete a customer that has no groups
    Delete {
        /// Customer name or ID
        customer: String,
    },
}

pub(crate) async fn run(command: ApiCommand<CustomersCommand>, format: OutputFormat) -> anyhow::Result<()> {
    let mut customers = command.api.connect().await?.customers();
    match command.subcommand {
        CustomersCommand::Create { name } => {
            let created = with_deadline(customers.create(v1::CreateCustomerRequest { name })).await?;
            format.show(&CustomerView::from(created))
        }
        CustomersCommand::List => {
            let response = with_deadline(customers.list(v1::ListCustomersRequest::default())).await?;
            format.show(&response.customers.into_iter().map(CustomerView::from).collect::<RowList<_>>())
        }
        CustomersCommand::Show { customer } => {
            let response = with_deadline(customers.get(v1::GetCustomerRequest { customer })).await?;
            format.show(&CustomerView::from(response))
        }
        CustomersCommand::Delete { customer } => {
            with_deadline(customers.delete(v1::DeleteCustomerRequest { customer: customer.clone() })).await?;
            format.show_result(&DeleteOutput { deleted: &customer }, format!("Deleted customer {customer}."))
        }
    }
}
