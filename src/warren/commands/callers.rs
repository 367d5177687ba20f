//! `warren callers`

use std::time::Duration;

use clap::{Args, Subcommand};
use warren_wire::v1;

use super::tokens::lifetime;
use crate::{
    cli::Noun,
    client::answer,
    output::{Format, List, print, talk},
    views::{Caller, Gone, NewCaller},
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Make a caller; its token is shown this once
    #[command(
        after_help = "Example:\n  warren callers create etl --allow site-1/orders --expires 15m > etl.token\n  warren connect site-1/orders --token @etl.token"
    )]
    Create(CreateArgs),
    /// List callers (never their tokens)
    List,
    /// Show one
    Show {
        /// Id or name; a customer's as acme/etl
        caller: String,
    },
    /// Change what a caller may use; its token stays
    #[command(
        after_help = "Example:\n  warren callers update etl --allow site-1/orders --allow site-1/stock"
    )]
    Update {
        /// Id or name; a customer's as acme/etl
        caller: String,
        /// All that it may use from now on. If that is less than before, its sessions end, and it can connect again
        #[arg(long, required = true, value_name = "GROUP/RESOURCE")]
        allow: Vec<String>,
    },
    /// Give a caller another token; the one before and its sessions end within a second
    Rotate {
        /// Id or name; a customer's as acme/etl
        caller: String,
        /// How long it is good, such as 15m or 1h; as long as the one before without this
        #[arg(long, value_name = "TIME", value_parser = lifetime)]
        expires: Option<Duration>,
    },
    /// Delete a caller; its sessions end within a second
    Delete {
        /// Id or name; a customer's as acme/etl
        caller: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// A name, by which sessions and the audit tell it
    name: String,
    /// What it may use: a resource, or GROUP/* for all that a group has and will have
    #[arg(long, required = true, value_name = "GROUP/RESOURCE")]
    allow: Vec<String>,
    /// It ends by itself after this time, such as 15m, 1h or 90d; without this it lasts until it is deleted
    #[arg(long, value_name = "TIME", value_parser = lifetime)]
    expires: Option<Duration>,
    /// Customer that it belongs to, id or name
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
                expires_in_s: args.expires.map_or(0, |expires| expires.as_secs()),
                customer: args.customer.unwrap_or_default(),
            };
            told(answer(callers.create(request)).await?, format)
        }
        Verb::Update { caller, allow } => {
            let updated = answer(callers.update(v1::UpdateCallerRequest { caller, allow })).await?;
            format.show(&Caller::from(updated))
        }
        Verb::Rotate { caller, expires } => {
            let expires_in_s = expires.map(|expires| expires.as_secs());
            told(answer(callers.rotate(v1::RotateCallerRequest { caller, expires_in_s })).await?, format)
        }
        Verb::List => {
            let found = answer(callers.list(v1::ListCallersRequest::default())).await?;
            format.show(&found.callers.into_iter().map(Caller::from).collect::<List<_>>())
        }
        Verb::Show { caller } => {
            format.show(&Caller::from(answer(callers.show(v1::ShowCallerRequest { caller })).await?))
        }
        Verb::Delete { caller } => {
            answer(callers.delete(v1::DeleteCallerRequest { caller: caller.clone() })).await?;
            let told = format!("caller {caller} is deleted, its sessions end within a second");
            format.done(&Gone { deleted: &caller }, told)
        }
    }
}

/// For people, the bare token goes to stdout, so that it can be redirected to a file. All other text goes to
/// stderr.
fn told(new: v1::CallerToken, format: Format) -> anyhow::Result<()> {
    let new = NewCaller::from(new);
    if !format.is_for_people() {
        return format.done(&new, "");
    }
    let ends = if new.caller.expires.is_known() {
        format!("ends {}", new.caller.expires.full())
    } else {
        "lasts until it is deleted".to_owned()
    };
    talk(format_args!("token of caller {}, which {ends}; it is shown this once", new.caller.name));
    for way in &new.ways {
        match way.place_by_name() {
            Some(place) => {
                talk(format_args!("from anywhere: {place}, or warren connect {}", way.resource));
            }
            None => talk(format_args!("from anywhere: warren connect {}", way.resource)),
        }
    }
    print(&new.token)
}
