//! `warren users`

use std::time::Duration;

use clap::{Subcommand, ValueEnum};
use warren_wire::v1;

use super::tokens::lifetime;
use crate::{
    cli::Noun,
    client::answer,
    output::{Format, List, print, talk},
    views::{Gone, NewUser, User},
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Make a user; its token is shown this once
    Create {
        /// Stands in the audit; 1 to 63 of a-z 0-9 - _ . starting with a letter or digit
        name: String,
        /// What it may do
        #[arg(long, value_enum, default_value_t = Role::Viewer)]
        role: Role,
        /// Customer beyond which it sees nothing, id or name [default: what you belong to]
        #[arg(long, value_name = "CUSTOMER", conflicts_with = "group")]
        customer: Option<String>,
        /// Group beyond which it sees nothing, id or name
        #[arg(long, value_name = "GROUP")]
        group: Option<String>,
        /// How long its token is good, such as 90d; until the user is deleted without this
        #[arg(long, value_name = "TIME", value_parser = lifetime)]
        expires: Option<Duration>,
    },
    /// List users, and when their tokens end
    List,
    /// Give a user another token, which is shown this once; the one before ends
    Renew {
        /// Id or name; a customer's as acme/ann
        user: String,
        /// How long the new token is good [default: as long as the one before was to be]
        #[arg(long, value_name = "TIME", value_parser = lifetime)]
        expires: Option<Duration>,
        /// How long the token before is good beside it, at most 30d [default: not at all]
        #[arg(long, value_name = "TIME", value_parser = lifetime)]
        overlap: Option<Duration>,
    },
    /// Delete a user; its token ends at once
    Delete {
        /// Id or name; a customer's as acme/ann
        user: String,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Role {
    /// Everything: also customers, groups, tokens, users, revoking agents
    Admin,
    /// Reads; changes resources and config; enables, drains, disables and weighs agents
    Operator,
    /// Reads
    Viewer,
}

impl Role {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Admin => "admin",
            Self::Operator => "operator",
            Self::Viewer => "viewer",
        }
    }
}

pub(crate) async fn run(noun: Noun<Verb>, format: Format) -> anyhow::Result<()> {
    let mut users = noun.api.connect().await?.users();
    match noun.verb {
        Verb::Create { name, role, customer, group, expires } => {
            let request = v1::CreateUserRequest {
                name,
                role: role.as_str().into(),
                customer: customer.unwrap_or_default(),
                group: group.unwrap_or_default(),
                expires_in_s: expires.map(|expires| expires.as_secs()).unwrap_or_default(),
            };
            let created = answer(users.create(request)).await?;
            hand_over(created.user, created.token, format)
        }
        Verb::List => {
            let found = answer(users.list(v1::ListUsersRequest::default())).await?;
            format.show(&found.users.into_iter().map(User::from).collect::<List<_>>())
        }
        Verb::Renew { user, expires, overlap } => {
            let request = v1::RenewUserRequest {
                user,
                expires_in_s: expires.map(|expires| expires.as_secs()),
                overlap_s: overlap.map(|overlap| overlap.as_secs()).unwrap_or_default(),
            };
            let renewed = answer(users.renew(request)).await?;
            hand_over(renewed.user, renewed.token, format)
        }
        Verb::Delete { user } => {
            answer(users.delete(v1::DeleteUserRequest { user: user.clone() })).await?;
            format.done(&Gone { deleted: &user }, format_args!("user {user} is deleted"))
        }
    }
}

/// For people, the bare token goes to stdout, so that it can be redirected to a file. All other text goes to
/// stderr.
fn hand_over(user: Option<v1::User>, token: String, format: Format) -> anyhow::Result<()> {
    let new = NewUser { token, user: User::from(user.unwrap_or_default()) };
    if !format.is_for_people() {
        return format.done(&new, "");
    }
    talk(format_args!("{}; its token is shown this once", new.user.told()));
    print(&new.token)
}
