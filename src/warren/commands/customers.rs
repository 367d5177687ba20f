//! `warren customers`: manages the tenants that own groups.

use clap::Subcommand;
use warren_api::v1;

use super::Noun;
use crate::{
    client::answer,
    output::{Format, List},
    views::{Customer, Gone},
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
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

pub(crate) async fn run(noun: Noun<Verb>, format: Format) -> anyhow::Result<()> {
    let mut customers = noun.api.connect().await?.customers();
    match noun.verb {
        Verb::Create { name } => {
            let made = answer(customers.create(v1::CreateCustomerRequest { name })).await?;
            format.show(&Customer::from(made))
        }
        Verb::List => {
            let found = answer(customers.list(v1::ListCustomersRequest::default())).await?;
            format.show(&found.customers.into_iter().map(Customer::from).collect::<List<_>>())
        }
        Verb::Show { customer } => {
            let found = answer(customers.get(v1::GetCustomerRequest { customer })).await?;
            format.show(&Customer::from(found))
        }
        Verb::Delete { customer } => {
            answer(customers.delete(v1::DeleteCustomerRequest { customer: customer.clone() })).await?;
            format.done(&Gone { deleted: &customer }, format_args!("Deleted customer {customer}."))
        }
    }
}
