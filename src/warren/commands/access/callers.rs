//! `warren callers`: manages callers and their tokens.

use std::time::Duration;

use clap::{Args, Subcommand};
use warren_api::v1;
use warren_client::with_deadline;
use warren_terminal::{
    output::{OutputFormat, print, print_stderr},
    timestamp::long_time,
    value_parsers::parse_lifetime,
    views::describe_port,
};

use super::tokens::to_api_seconds;
use crate::commands::ApiCommand;

#[derive(Debug, Subcommand)]
pub(crate) enum CallersCommand {
    /// Create a caller and print its token (shown only once)
    #[command(
        after_help = "Examples:\n  warren callers create etl --allow site-1/orders --expires 15m > etl.token\n  warren connect site-1/orders --token @etl.token\n\n  warren callers create run-42 --allow site-1/orders --expires 5m --dedicated-port --output json"
    )]
    Create(CreateCallerArgs),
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
        /// Resource to allow (repeatable); replaces the current list. Removing access to any
        /// resource closes the caller's open sessions
        #[arg(long, required = true, value_name = "GROUP/RESOURCE")]
        allow: Vec<String>,
    },
    /// Issue a new token for a caller, revoke the old token and close the sessions that use it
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
pub(crate) struct CreateCallerArgs {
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
    /// Give the caller its own port for each resource, which closes when the caller expires or is
    /// deleted
    #[arg(long)]
    dedicated_port: bool,
    /// Networks that can connect to the dedicated ports (comma-separated IP addresses or CIDR
    /// ranges) [default: any]
    #[arg(
        long,
        value_name = "NETWORKS",
        value_delimiter = ',',
        requires = "dedicated_port"
    )]
    allowed_networks: Vec<String>,
}

pub(crate) async fn run(
    command: ApiCommand<CallersCommand>,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let mut callers = command.api.connect().await?.callers();

    match command.subcommand {
        CallersCommand::Create(args) => {
            let request = v1::CreateCallerRequest {
                name: args.name,
                allow: args.allow,
                ttl: args.expires.map(to_api_seconds),
                customer: args.customer.unwrap_or_default(),
                dedicated_port: args.dedicated_port,
                allowed_networks: args.allowed_networks,
            };
            print_new_token(with_deadline(callers.create(request)).await?, format)
        }
        CallersCommand::Update { caller, allow } => {
            let updated =
                with_deadline(callers.update(v1::UpdateCallerRequest { caller, allow })).await?;
            format.show(&updated)
        }
        CallersCommand::Rotate { caller, expires } => {
            let request = v1::RotateCallerRequest {
                caller,
                ttl: expires.map(to_api_seconds),
            };
            print_new_token(with_deadline(callers.rotate(request)).await?, format)
        }
        CallersCommand::List => {
            let response = with_deadline(callers.list(v1::ListCallersRequest::default())).await?;
            format.show(&response)
        }
        CallersCommand::Show { caller } => {
            format.show(&with_deadline(callers.get(v1::GetCallerRequest { caller })).await?)
        }
        CallersCommand::Delete { caller } => {
            let response = with_deadline(callers.delete(v1::DeleteCallerRequest {
                caller: caller.clone(),
            }))
            .await?;
            let message =
                format!("Deleted caller {caller}. Its sessions will close within a second.");
            format.show_result(&response, message)
        }
    }
}

/// Prints a new token. In table format only the token goes to stdout, so that it can be redirected
/// to a file.
fn print_new_token(new: v1::CallerToken, format: OutputFormat) -> anyhow::Result<()> {
    if !format.is_table() {
        // Scripts depend on these two fields at the top level.
        let mut json = serde_json::to_value(&new)?;
        json["name"] = json["caller"]["name"].clone();
        json["expires"] = json["caller"]["expire_time"].clone();
        return format.show_result(&json, "");
    }

    let caller = new.caller.unwrap_or_default();
    let expiry = match caller.expire_time {
        Some(_) => format!("expires {}", long_time(caller.expire_time)),
        None => "does not expire".to_owned(),
    };
    print_stderr(format_args!(
        "Created a token for caller {}. The token {expiry}. It will not be shown again.",
        caller.name
    ));

    for port in &caller.dedicated_ports {
        print_stderr(format_args!("Dedicated port: {}", describe_port(port)));
    }
    if caller.dedicated_ports.is_empty() {
        for endpoint in &new.endpoints {
            let command = format!("warren connect {}", endpoint.resource);
            match host_name_url(endpoint) {
                Some(url) => print_stderr(format_args!("Connect to {url}, or run: {command}")),
                None => print_stderr(format_args!("To connect, run: {command}")),
            }
        }
    }

    print(&new.token)
}

/// Returns the URL without credentials, if the resource has its own host name under the gateway's
/// domain.
fn host_name_url(endpoint: &v1::Endpoint) -> Option<String> {
    let host = &endpoint.host;
    if !host.contains("--") {
        return None;
    }
    Some(match (endpoint.url.split_once("://")?.0, endpoint.port) {
        ("https", 443) => format!("https://{host}"),
        (scheme, port) => format!("{scheme}://{host}:{port}"),
    })
}
