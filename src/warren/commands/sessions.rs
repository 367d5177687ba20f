//! `warren sessions`

use clap::Subcommand;
use jiff::Timestamp;
use serde::Serialize;
use warren_wire::v1;

use super::audit::since;
use crate::{
    cli::Noun,
    client::answer,
    output::{Format, List, talk},
    views::Session,
};

mod follow;
pub(crate) mod pages;

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List sessions of all gateways, newest first, each with its decision record in JSON and YAML
    List {
        /// Only those of this group, id or name
        #[arg(long, value_name = "GROUP")]
        group: Option<String>,
        /// Only those of this resource
        #[arg(long, value_name = "NAME")]
        resource: Option<String>,
        /// Only those on this agent, id or name
        #[arg(long, value_name = "AGENT")]
        member: Option<String>,
        /// Only those of this caller, by name or address
        #[arg(long, value_name = "CALLER")]
        caller: Option<String>,
        /// Only those that came to nothing or were cut, also when they have ended
        #[arg(long)]
        failed: bool,
        /// Only those that began since then, such as 10m or 2027-01-31T08:00:00Z
        #[arg(long, value_name = "TIME", value_parser = since)]
        since: Option<Timestamp>,
        /// Also those that have ended, as far as their gateway remembers them
        #[arg(long)]
        all: bool,
        /// At most so many
        #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
        limit: u32,
        /// Go on, and print each session when it begins and when it ends; Ctrl-C ends it
        #[arg(long)]
        follow: bool,
    },
    /// Show one session and how its member was chosen
    Show {
        /// Its id as listed, or its trace
        id: String,
    },
    /// Cut one session; its caller and its target see a reset
    End {
        /// Its id as listed, or its trace
        id: String,
    },
}

#[derive(Debug, Serialize)]
struct Ended<'a> {
    ended: &'a str,
}

pub(crate) async fn run(noun: Noun<Verb>, format: Format) -> anyhow::Result<()> {
    let mut sessions = noun.api.connect().await?.sessions();
    match noun.verb {
        Verb::List { group, resource, member, caller, failed, since, all, limit, follow } => {
            let request = v1::ListSessionsRequest {
                group: group.unwrap_or_default(),
                resource: resource.unwrap_or_default(),
                member: member.unwrap_or_default(),
                caller: caller.unwrap_or_default(),
                failed,
                since_ms: since.and_then(|since| since.as_millisecond().try_into().ok()).unwrap_or_default(),
                all,
                limit,
                // Tables count the tries.
                brief: false,
                after: String::new(),
            };
            if follow {
                return follow::run(sessions, request, format).await;
            }
            let found = pages::list(&mut sessions, request).await?;
            if format.is_for_people() {
                talk(format_args!("{} open, {} shown", found.total_open, found.sessions.len()));
            }
            for v1::Unheard { gateway, why } in &found.missing {
                talk(format_args!("sessions of {gateway} are missing: {why}"));
            }
            format.show(&found.sessions.into_iter().map(Session::from).collect::<List<_>>())
        }
        Verb::End { id } => {
            answer(sessions.end(v1::EndSessionRequest { id: id.clone() })).await?;
            format.done(&Ended { ended: &id }, format_args!("session {id} is ended"))
        }
        Verb::Show { id } => {
            format.show(&Session::from(answer(sessions.show(v1::ShowSessionRequest { id })).await?))
        }
    }
}
