//! `warren tokens`: manages registration tokens.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde::Serialize;
use warren_api::time;
use warren_api::v1;

use super::Noun;
use crate::{
    client::{Api, answer},
    output::{Format, List, print, talk},
    value_parsers::parse_lifetime,
    views::{NewToken, Token},
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Create a registration token for a group; the token is shown only once
    #[command(
        after_help = "Example:\n  warren tokens create --group site-1 --expires 1h --max-uses 3 > site-1.jwt"
    )]
    Create(CreateArgs),
    /// List registration tokens, without their values
    List {
        /// Show only tokens for this group (name or ID)
        #[arg(long, value_name = "GROUP")]
        group: Option<String>,
    },
    /// Invalidate all of a group's registration tokens; enrolled agents are not affected
    Rotate {
        /// Group name or ID
        #[arg(long, value_name = "GROUP")]
        group: String,
    },
    /// Revoke a registration token; enrolled agents are not affected
    Revoke {
        /// Token ID, such as tok-0123456789
        id: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// Group name or ID
    #[arg(long, value_name = "GROUP")]
    group: String,
    /// Fail unless the group belongs to this customer (name or ID)
    #[arg(long, value_name = "CUSTOMER", conflicts_with = "org_only")]
    customer: Option<String>,
    /// Fail if the group belongs to a customer
    #[arg(long)]
    org_only: bool,
    /// Token lifetime, such as 30m, 1h or 7d [default: 1h]
    #[arg(long, value_name = "DURATION", value_parser = parse_lifetime)]
    expires: Option<Duration>,
    /// Maximum number of agents that can enroll with the token [default: unlimited]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max_uses: Option<u32>,
    /// Require each agent that enrolls with the token to be approved with `warren agents approve`
    #[arg(long)]
    require_approval: bool,
}

#[derive(Debug, Serialize)]
struct Revoked<'a> {
    id: &'a str,
    revoked: bool,
}

#[derive(Debug, Serialize)]
struct Rotated<'a> {
    group: &'a str,
    generation: u32,
}

pub(crate) async fn run(noun: Noun<Verb>, format: Format) -> anyhow::Result<()> {
    let api = noun.api.connect().await?;
    match noun.verb {
        Verb::Create(args) => create(&api, args, format).await,
        Verb::List { group } => {
            let request = v1::ListTokensRequest { group: group.unwrap_or_default(), ..Default::default() };
            let found = answer(api.tokens().list(request)).await?;
            format.show(&found.tokens.into_iter().map(Token::from).collect::<List<_>>())
        }
        Verb::Rotate { group } => {
            let rotated =
                answer(api.tokens().rotate(v1::RotateTokensRequest { group: group.clone() })).await?;
            let told = format!(
                "Invalidated all registration tokens for group {group}. Enrolled agents are not affected."
            );
            format.done(&Rotated { group: &group, generation: rotated.generation }, told)
        }
        Verb::Revoke { id } => {
            answer(api.tokens().revoke(v1::RevokeTokenRequest { id: id.clone() })).await?;
            let told = format_args!("Revoked token {id}. Enrolled agents are not affected.");
            format.done(&Revoked { id: &id, revoked: true }, told)
        }
    }
}

/// Creates and prints a token. In table format only the token goes to stdout, so that it can be redirected to
/// a file.
async fn create(api: &Api, args: CreateArgs, format: Format) -> anyhow::Result<()> {
    let request = v1::CreateTokenRequest {
        group: args.group.clone(),
        customer: args.customer.unwrap_or_default(),
        org_only: args.org_only,
        ttl: args.expires.map(whole_seconds),
        max_uses: args.max_uses.unwrap_or_default(),
        require_approval: args.require_approval,
    };
    let created = answer(api.tokens().create(request)).await?;
    let new = NewToken { token: created.token, info: Token::from(created.info.unwrap_or_default()) };
    if !format.is_for_people() {
        return format.done(&new, "");
    }
    talk(format_args!(
        "Created token {} for group {}. It can enroll {} and expires {}. The token will not be shown again.",
        new.info.id(),
        args.group,
        new.info.limit(),
        new.info.expires.full(),
    ));
    if args.require_approval {
        talk(
            "Agents that use this token need approval. Find them with `warren agents list`, then run `warren agents approve`.",
        );
    }
    print(&new.token)
}

/// Converts a lifetime for the API, which accepts only whole seconds.
pub(super) fn whole_seconds(lifetime: Duration) -> time::Duration {
    time::seconds(lifetime.as_secs())
}
