//! `warren sessions`: lists, inspects and terminates sessions.

use clap::Subcommand;
use jiff::Timestamp;
use serde::Serialize;
use warren_api::v1;

use super::{ApiCommand, audit::to_api_timestamp};
use crate::{
    client::with_deadline,
    output::{OutputFormat, RowList, print_stderr},
    value_parsers::parse_since,
    views::SessionView,
};

mod follow;
pub(crate) mod paginate;

#[derive(Debug, Subcommand)]
pub(crate) enum SessionsCommand {
    /// List sessions across all gateways, newest first
    ///
    /// The routing decisions for each session are included in JSON and YAML output.
    List {
        /// Show only sessions in this group (name or ID)
        #[arg(long, value_name = "GROUP")]
        group: Option<String>,
        /// Show only sessions to this resource
        #[arg(long, value_name = "NAME")]
        resource: Option<String>,
        /// Show only sessions on this agent (name or ID)
        #[arg(long = "agent", value_name = "AGENT")]
        agent: Option<String>,
        /// Show only sessions from this caller (name or address)
        #[arg(long, value_name = "CALLER")]
        caller: Option<String>,
        /// Show only failed or interrupted sessions (implies --all)
        #[arg(long)]
        failed: bool,
        /// Show only sessions opened since this time, such as 10m (10 minutes ago) or 2027-01-31T08:00:00Z
        #[arg(long, value_name = "TIME", value_parser = parse_since)]
        since: Option<Timestamp>,
        /// Show only sessions opened before this time, such as 1h (1 hour ago) or 2027-02-01T00:00:00Z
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
    /// Terminate a session by resetting the connections to the caller and the target
    Terminate {
        /// Session ID or trace ID
        id: String,
    },
}

#[derive(Debug, Serialize)]
struct TerminatedSession<'a> {
    terminated: &'a str,
}

pub(crate) async fn run(command: ApiCommand<SessionsCommand>, format: OutputFormat) -> anyhow::Result<()> {
    let mut sessions = command.api.connect().await?.sessions();
    match command.subcommand {
        SessionsCommand::List {
            group,
            resource,
            agent,
            caller,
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
                failed,
                since_time: since.and_then(to_api_timestamp),
                until_time: until.and_then(to_api_timestamp),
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
            if format.is_table() {
                print_stderr(format_args!("{} open, {} shown", response.total_open, response.sessions.len()));
            }
            for v1::UnreachableGateway { gateway, message: reason } in &response.unreachable {
                print_stderr(format_args!(
                    "warning: sessions on gateway {gateway} are not included: {reason}"
                ));
            }
            format.show(&response.sessions.into_iter().map(SessionView::from).collect::<RowList<_>>())
        }
        SessionsCommand::Terminate { id } => {
            with_deadline(sessions.terminate(v1::TerminateSessionRequest { id: id.clone() })).await?;
            format
                .show_result(&TerminatedSession { terminated: &id }, format_args!("Terminated session {id}."))
        }
        SessionsCommand::Show { id } => {
            format.show(&SessionView::from(with_deadline(sessions.get(v1::GetSessionRequest { id })).await?))
        }
    }
}
