//! `warren audit`: queries the audit log.

use clap::{Args, Subcommand};
use jiff::Timestamp;
use warren_api::{time, v1};
use warren_client::with_deadline;
use warren_terminal::{
    output::{OutputFormat, print_stderr},
    value_parsers::parse_since,
};

use crate::commands::ApiCommand;

#[derive(Debug, Subcommand)]
pub(crate) enum AuditCommand {
    /// List changes and denied requests, newest first
    #[command(
        after_help = "Examples:\n  warren audit list --since 7d --failed\n  warren audit list --search orders-db --since 30d --until 7d\n  warren audit list --group site-1 --action resources --output json"
    )]
    List(AuditListArgs),
}

#[derive(Debug, Args)]
pub(crate) struct AuditListArgs {
    /// Maximum number of entries to show
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    limit: u32,
    /// Show only entries that are older than the entry with this ID (for pagination)
    #[arg(long, value_name = "ID")]
    before: Option<u64>,
    /// Show only entries since this time, such as 7d (7 days ago) or 2027-01-31T08:00:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    since: Option<Timestamp>,
    /// Show only entries before this time, such as 1d (1 day ago) or 2027-02-01T00:00:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    until: Option<Timestamp>,
    /// Show only entries that contain this text, or whose customer, group or agent has it in its
    /// name
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
    /// Show only actions by this actor: a username, or the ID of a user, agent or token
    #[arg(long = "actor", value_name = "ACTOR")]
    actor: Option<String>,
    /// Filter by action (such as resources.create) or by action category (such as resources)
    #[arg(long, value_name = "ACTION")]
    action: Option<String>,
    /// Show only entries for this group (name or ID)
    #[arg(long, value_name = "GROUP")]
    group: Option<String>,
    /// Show only denied or failed requests
    #[arg(long)]
    failed: bool,
}

pub(crate) async fn run(
    command: ApiCommand<AuditCommand>,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let AuditCommand::List(args) = command.subcommand;
    let request = v1::ListAuditRequest {
        page_size: args.limit,
        page_token: args.before.map(|id| id.to_string()).unwrap_or_default(),
        since_time: args.since.map(to_api_timestamp),
        until_time: args.until.map(to_api_timestamp),
        search: args.search.unwrap_or_default(),
        actor: args.actor.unwrap_or_default(),
        action: args.action.unwrap_or_default(),
        group: args.group.unwrap_or_default(),
        failed: args.failed,
    };
    let response = with_deadline(command.api.connect().await?.audit().list(request)).await?;

    let is_full = u32::try_from(response.entries.len()).is_ok_and(|count| count >= args.limit);
    if is_full
        && format.is_table()
        && let Some(last) = response.entries.last()
    {
        print_stderr(format_args!(
            "To see older entries, add --before {}",
            last.id
        ));
    }

    format.show(&response)
}

/// Converts `at` to an API timestamp. A time before 1970, which the API rejects, becomes the epoch.
pub(crate) fn to_api_timestamp(at: Timestamp) -> time::Timestamp {
    let millis = at.as_millisecond().try_into().unwrap_or(0);
    time::from_millis(millis).unwrap_or_default()
}
