//! `warren sessions`: lists, inspects and terminates sessions.

use clap::Subcommand;
use jiff::Timestamp;
use serde::Serialize;
use warren_api::v1;

use super::{Noun, audit::timestamp};
use crate::{
    client::answer,
    output::{Format, List, talk},
    value_parsers::parse_since,
    views::Session,
};

mod follow;
pub(crate) mod pages;

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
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
        member: Option<String>,
        /// Show only sessions from this caller (name or address)
        #[arg(long, value_name = "CALLER")]
        caller: Option<String>,
        /// Show only failed or interrupted sessions (implies --all)
        #[arg(long)]
        failed: bool,
        /// Show only sessions opened since this time, such as 10m (10 minutes ago) or 2027-01-31T08:00:00Z
        #[arg(long, value_name = "TIME", value_parser = parse_since)]
        since: Option<Timestamp>,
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
struct Terminated<'a> {
    terminated: &'a str,
}

pub(crate) async fn run(noun: Noun<Verb>, format: Format) -> anyhow::Result<()> {
    let mut sessions = noun.api.connect().await?.sessions();
    match noun.verb {
        Verb::List { group, resource, member, caller, failed, since, all, limit, follow } => {
            let request = v1::ListSessionsRequest {
                group: group.unwrap_or_default(),
                resource: resource.unwrap_or_default(),
                agent: member.unwrap_or_default(),
                caller: caller.unwrap_or_default(),
                failed,
                since_time: since.and_then(timestamp),
                include_closed: all,
                page_size: limit,
                // The table shows the number of attempts.
                omit_attempts: false,
                page_token: String::new(),
            };
            if follow {
                return follow::run(sessions, request, format).await;
            }
            let found = pages::list(&mut sessions, request).await?;
            if format.is_for_people() {
                talk(format_args!("{} open, {} shown", found.total_open, found.sessions.len()));
            }
            for v1::UnreachableGateway { gateway, message: why } in &found.unreachable {
                talk(format_args!("warning: sessions on gateway {gateway} are not included: {why}"));
            }
            format.show(&found.sessions.into_iter().map(Session::from).collect::<List<_>>())
        }
        Verb::Terminate { id } => {
            answer(sessions.terminate(v1::TerminateSessionRequest { id: id.clone() })).await?;
            format.done(&Terminated { terminated: &id }, format_args!("Terminated session {id}."))
        }
        Verb::Show { id } => {
            format.show(&Session::from(answer(sessions.get(v1::GetSessionRequest { id })).await?))
        }
    }
}
