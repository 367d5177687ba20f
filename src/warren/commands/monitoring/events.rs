//! `warren events`: lists and follows lifecycle events.

use clap::Subcommand;
use warren_api::v1;
use warren_client::with_deadline;
use warren_terminal::output::{OutputFormat, PaginationArgs};

use crate::commands::ApiCommand;

mod follow;

#[derive(Debug, Subcommand)]
pub(crate) enum EventsCommand {
    /// List the events of the last 7 days, newest first
    List {
        /// Show only events of this customer (name or ID)
        #[arg(long, value_name = "CUSTOMER")]
        customer: Option<String>,
        /// Show only events of this group (name or ID)
        #[arg(long, value_name = "GROUP")]
        group: Option<String>,
        /// Show only events of this type, such as warren.agent.disconnected
        #[arg(long = "type", value_name = "TYPE")]
        kind: Option<String>,
        /// Show only events that are later than the event with this ID
        #[arg(long, value_name = "ID")]
        after: Option<String>,
        /// Print each new event until interrupted, starting now or at --after
        #[arg(long, short, conflicts_with_all = ["limit", "page_token"])]
        follow: bool,
        #[command(flatten)]
        page: EventPageArgs,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct EventPageArgs {
    /// Maximum number of results
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(crate) limit: u32,
    /// Show the next page of results, using the token printed with the previous page
    #[arg(
        long,
        value_name = "TOKEN",
        default_value = "",
        hide_default_value = true
    )]
    pub(crate) page_token: String,
}

pub(crate) async fn run(
    command: ApiCommand<EventsCommand>,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let EventsCommand::List {
        customer,
        group,
        kind,
        after,
        follow,
        page,
    } = command.subcommand;
    let request = v1::ListLifecycleEventsRequest {
        customer: customer.unwrap_or_default(),
        group: group.unwrap_or_default(),
        r#type: kind.unwrap_or_default(),
        after: after.unwrap_or_default(),
        newest_first: true,
        page_size: page.limit,
        page_token: page.page_token,
    };

    let api = command.api.connect().await?;
    if follow {
        return follow::run(&api, request, format).await;
    }

    let response = with_deadline(api.lifecycle_events().list(request)).await?;
    PaginationArgs::print_next_page_hint(&response.next_page_token);
    format.show(&response)
}
