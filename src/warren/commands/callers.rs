//! `warren callers`: manages callers and their tokens.

use std::time::Duration;

use clap::{Args, Subcommand};
use warren_api::v1;

use super::{Noun, tokens::whole_seconds};
use crate::{
    client::answer,
    output::{Format, List, print, talk},
    value_parsers::parse_lifetime,
    views::{Caller, Gone, NewCaller},
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Create a caller and print its token (shown only once)
    #[command(
        after_help = "Example:\n  warren callers create etl --allow site-1/orders --expires 15m > etl.token\n  warren connect site-1/orders --token @etl.token"
    )]
    Create(CreateArgs),
    /// List callers
    List,
    /// Show a caller's details
    Show {
        /// Caller name or ID; use CUSTOMER/CALLER if the caller belongs to a customer
        caller: String,
    },
    /// Change which resources a caller can use; its token stays valid
    #[command(
        after_help = "Example:\n  warren callers update etl --allow site-1/orders --allow site-1/stock"
    )]
    Update {
        /// Caller name or ID; use CUSTOMER/CALLER if the caller belongs to a customer
        caller: String,
        /// Resource to allow (repeatable); replaces the current list. Removing access to any resource closes the caller's open sessions
        #[arg(long, required = true, value_name = "GROUP/RESOURCE")]
        allow: Vec<String>,
    },
    /// Issue a new token for a caller, revoke the old token and close the caller's sessions
    Rotate {
        /// Caller name or ID; use CUSTOMER/CALLER if the caller belongs to a customer
        caller: String,
        /// Token lifetime, such as 15m or 1h [default: the previous token's lifetime]
        #[arg(long, value_name = "DURATION", value_parser = parse_lifetime)]
        expires: Option<Duration>,
    },
    /// Delete a caller and close its sessions
    Delete {
        /// Caller name or ID; use CUSTOMER/CALLER if the caller belongs to a customer
        caller: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// Caller name, shown in session records and the audit log
    name: String,
    /// Resource to allow (repeatable); GROUP/* allows all current and future resources in a group
    #[arg(long, required = true, value_name = "GROUP/RESOURCE")]
    allow: Vec<String>,
    /// Token lifetime, such as 15m, 1h or 90d [default: the gateway's maximum, or no expiry]
    #[arg(long, value_name = "DURATION", value_parser = parse_lifetime)]
    expires: Option<Duration>,
    /// Customer that owns the caller (name or ID)
    #[arg(long, value_name = "CUSTOMER")]
    customer: Option<String>,
}

pub(crate) async fn run(noun: Noun<Verb>, format: Format) -> anyhow::Result<()> {
    let mut callers = noun.api.connect().await?.callers();
    match noun.verb {
        Verb::Create(args) => {
            let request = v1::CreateCallerRequest {
                name: args.name,
                allow: args.allow,
                ttl: args.expires.map(whole_seconds),
                customer: args.customer.unwrap_or_default(),
            };
            told(answer(callers.create(request)).await?, format)
        }
        Verb::Update { caller, allow } => {
            let updated = answer(callers.update(v1::UpdateCallerRequest { caller, allow })).await?;
            format.show(&Caller::from(updated))
        }
        Verb::Rotate { caller, expires } => {
            let ttl = expires.map(whole_seconds);
            told(answer(callers.rotate(v1::RotateCallerRequest { caller, ttl })).await?, format)
        }
        Verb::List => {
            let found = answer(callers.list(v1::ListCallersRequest::default())).await?;
            format.show(&found.callers.into_iter().map(Caller::from).collect::<List<_>>())
        }
        Verb::Show { caller } => {
            format.show(&Caller::from(answer(callers.get(v1::GetCallerRequest { caller })).await?))
        }
        Verb::Delete { caller } => {
            answer(callers.delete(v1::DeleteCallerRequest { caller: caller.clone() })).await?;
            let told = format!("Deleted caller {caller}. Its sessions will close within a second.");
            format.done(&Gone { deleted: &caller }, told)
        }
    }
}

/// Prints a new token. In table format only the token goes to stdout, so that it can be redirected to a file.
fn told(new: v1::CallerToken, format: Format) -> anyhow::Result<()> {
    let new = NewCaller::from(new);
    if !format.is_for_people() {
        return format.done(&new, "");
    }
    let ends = if new.caller.expires.is_known() {
        format!("expires {}", new.caller.expires.full())
    } else {
        "does not expire".to_owned()
    };
    talk(format_args!(
        "Created a token for caller {}. The token {ends}. It will not be shown again.",
        new.caller.name
    ));
    for way in &new.endpoints {
        match way.place_by_name() {
            Some(place) => {
                talk(format_args!("Connect to {place}, or run: warren connect {}", way.resource));
            }
            None => talk(format_args!("To connect, run: warren connect {}", way.resource)),
        }
    }
    print(&new.token)
}
