//! `warren sessions`: lists, inspects and terminates sessions.

use clap::{Args, Subcommand};
use jiff::Timestamp;
use warren_api::v1;
use warren_client::with_deadline;
use warren_terminal::{
    output::{OutputFormat, print_stderr},
    value_parsers::parse_since,
};

use super::{ApiCommand, monitoring::audit::to_api_timestamp};

mod follow;
pub(crate) mod paginate;

#[derive(Debug, Subcommand)]
pub(crate) enum SessionsCommand {
    /// List sessions across all gateways, newest first
    ///
    /// The routing decisions for each session are included in JSON and YAML output.
    List {
        #[command(flatten)]
        filter: FilterArgs,
        /// Show only failed or interrupted sessions, and HTTP requests that got 401, 403, 407, 429
        /// or 5xx (implies --all)
        #[arg(long)]
        failed: bool,
        /// Show only sessions opened since this time, such as 10m (10 minutes ago) or
        /// 2027-01-31T08:00:00Z
        #[arg(long, value_name = "TIME", value_parser = parse_since)]
        since: Option<Timestamp>,
        /// Show only sessions opened before this time, such as 1h (1 hour ago) or
        /// 2027-02-01T00:00:00Z
        #[arg(long, value_name = "TIME", value_parser = parse_since, conflicts_with = "follow")]
        until: Option<Timestamp>,
        /// Show only sessions with this outcome, such as token_expired (implies --all)
        #[arg(long, value_name = "CODE")]
        outcome: Option<String>,
        /// Show only sessions whose IDs, names, outcome or message contain all of these words
        #[arg(long, value_name = "TEXT")]
        search: Option<String>,
        /// Include recently closed sessions
        #[arg(long)]
        all: bool,
        /// Maximum number of sessions to show
        #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
        limit: u32,
        /// Print sessions as they open and close, until interrupted
        #[arg(long)]
        follow: bool,
    },
    /// Show a session and how it was routed
    Show {
        /// Session ID or trace ID
        id: String,
    },
    /// Terminate a session, or all open sessions that match filters
    ///
    /// The connections to the caller and the target are reset. Callers can connect again; to
    /// prevent that, use `warren lock`.
    #[command(
        after_help = "Examples:\n  warren sessions terminate 42\n  warren sessions terminate --group site-1 --resource orders --outdated"
    )]
    Terminate {
        /// Session ID or trace ID
        #[arg(conflicts_with_all = ["FilterArgs", "dry_run"], required_unless_present = "FilterArgs")]
        id: Option<String>,
        #[command(flatten)]
        filter: FilterArgs,
        /// Count the matching sessions, but do not terminate them
        #[arg(long)]
        dry_run: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct FilterArgs {
    /// Only sessions in this group (name or ID)
    #[arg(long, value_name = "GROUP")]
    group: Option<String>,
    /// Only sessions to this resource
    #[arg(long, value_name = "NAME")]
    resource: Option<String>,
    /// Only sessions on this agent (name or ID)
    #[arg(long = "agent", value_name = "AGENT")]
    agent: Option<String>,
    /// Only sessions from this caller (name or address)
    #[arg(long, value_name = "CALLER")]
    caller: Option<String>,
    /// Only sessions whose resource has changed its target or account since they opened
    #[arg(long)]
    outdated: bool,
}

pub(crate) async fn run(
    command: ApiCommand<SessionsCommand>,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let mut sessions = command.api.connect().await?.sessions();

    match command.subcommand {
        SessionsCommand::List {
            filter:
                FilterArgs {
                    group,
                    resource,
                    agent,
                    caller,
                    outdated,
                },
            failed,
            since,
            until,
            outcome,
            search,
            all,
            limit,
            follow,
        } => {
            let request = v1::ListSessionsRequest {
                group: group.unwrap_or_default(),
                resource: resource.unwrap_or_default(),
                agent: agent.unwrap_or_default(),
                caller: caller.unwrap_or_default(),
                outdated,
                failed,
                since_time: since.map(to_api_timestamp),
                until_time: until.map(to_api_timestamp),
                outcome: outcome.unwrap_or_default(),
                search: search.unwrap_or_default(),
                include_closed: all,
                page_size: limit,
                // The table shows the number of attempts.
                omit_attempts: false,
                ..Default::default()
            };
            if follow {
                return follow::run(sessions, request, format).await;
            }

            let response = paginate::list_all(&mut sessions, request).await?;
            show_list(&response, format)
        }
        SessionsCommand::Terminate {
            id: None,
            filter,
            dry_run,
        } => {
            let request = v1::BatchTerminateSessionsRequest {
                group: filter.group.unwrap_or_default(),
                resource: filter.resource.unwrap_or_default(),
                agent: filter.agent.unwrap_or_default(),
                caller: filter.caller.unwrap_or_default(),
                outdated: filter.outdated,
                dry_run,
            };
            let response = with_deadline(sessions.batch_terminate(request)).await?;

            let verb = if dry_run {
                "Would terminate"
            } else {
                "Terminated"
            };
            let message = format!("{verb} {}.", count_sessions(response.count));
            format.show_result(&response, message)?;
            fail_if_unreachable(&response.unreachable)
        }
        SessionsCommand::Terminate { id: Some(id), .. } => {
            let response =
                with_deadline(sessions.terminate(v1::TerminateSessionRequest { id: id.clone() }))
                    .await?;
            format.show_result(&response, format_args!("Terminated session {id}."))
        }
        SessionsCommand::Show { id } => {
            format.show(&with_deadline(sessions.get(v1::GetSessionRequest { id })).await?)
        }
    }
}

fn show_list(response: &v1::ListSessionsResponse, format: OutputFormat) -> anyhow::Result<()> {
    if format.is_table() {
        print_stderr(format_args!(
            "{} open, {} shown",
            response.total_open,
            response.sessions.len()
        ));
    }
    for v1::UnreachableGateway { gateway, message } in &response.unreachable {
        print_stderr(format_args!(
            "warning: sessions on gateway {gateway} are not included: {message}"
        ));
    }

    format.show(response)
}

/// Fails if a command has missed the sessions on a gateway.
pub(super) fn fail_if_unreachable(unreachable: &[v1::UnreachableGateway]) -> anyhow::Result<()> {
    if let Some(v1::UnreachableGateway { gateway, message }) = unreachable.first() {
        anyhow::bail!("sessions on gateway {gateway} are not included: {message}");
    }
    Ok(())
}

/// Reports the sessions that a change has left on old targets, if there are any. `group` is `None`
/// for all groups.
pub(crate) fn print_outdated_sessions(count: u32, group: Option<&str>) {
    if count > 0 {
        let group = group
            .map(|group| format!(" --group {group}"))
            .unwrap_or_default();
        print_stderr(format_args!(
            "warning: an earlier target or account is still in use by {}",
            count_sessions(count)
        ));
        print_stderr(format_args!(
            "hint: to end them now, run `warren sessions terminate{group} --outdated`"
        ));
    }
}

pub(super) fn count_sessions(count: u32) -> String {
    format!("{count} open session{}", if count == 1 { "" } else { "s" })
}
