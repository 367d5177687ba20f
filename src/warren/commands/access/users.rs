//! `warren users`: manages the users of the admin API and their tokens.

use std::time::Duration;

use clap::{Subcommand, ValueEnum};
use serde::Serialize;
use warren_api::v1;
use warren_client::with_deadline;
use warren_terminal::{
    output::{OutputFormat, print, print_stderr},
    value_parsers::parse_lifetime,
    views::describe_user,
};

use super::tokens::to_api_seconds;
use crate::commands::ApiCommand;

#[derive(Debug, Subcommand)]
pub(crate) enum UsersCommand {
    /// Create a user and print their API token (shown only once)
    Create {
        /// User name: up to 63 lowercase letters, digits, hyphens, underscores and periods,
        /// starting with a letter or digit
        name: String,
        /// The user's role
        #[arg(long, value_enum, default_value_t = RoleArg::Viewer)]
        role: RoleArg,
        /// Restrict the user to this customer (name or ID) [default: the same restriction as your
        /// account]
        #[arg(long, value_name = "CUSTOMER", conflicts_with = "group")]
        customer: Option<String>,
        /// Restrict the user to this group (name or ID)
        #[arg(long, value_name = "GROUP")]
        group: Option<String>,
        /// Token lifetime, such as 90d [default: no expiry]
        #[arg(long, value_name = "DURATION", value_parser = parse_lifetime)]
        expires: Option<Duration>,
    },
    /// List users and when their tokens expire
    List,
    /// Issue a new API token for a user (shown only once) and revoke the old one
    Renew {
        /// User name or ID; use CUSTOMER/USER for a customer's user
        user: String,
        /// Lifetime of the new token [default: the previous token's lifetime]
        #[arg(long, value_name = "DURATION", value_parser = parse_lifetime)]
        expires: Option<Duration>,
        /// How long the previous token stays valid, up to 30d [default: revoked immediately]
        #[arg(long, value_name = "DURATION", value_parser = parse_lifetime)]
        overlap: Option<Duration>,
    },
    /// Delete a user and revoke their token immediately
    Delete {
        /// User name or ID; use CUSTOMER/USER for a customer's user
        user: String,
        /// Also delete the callers and webhooks and revoke the registration tokens that the user
        /// created; works even if the user no longer exists
        #[arg(long)]
        revoke_tokens: bool,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum RoleArg {
    /// Full access, including permission to revoke agents and to manage customers, groups, tokens
    /// and users
    Admin,
    /// Read access, plus permission to change resources, configuration and session routing
    Operator,
    /// Read-only access
    Viewer,
}

impl From<RoleArg> for v1::UserRole {
    fn from(role: RoleArg) -> Self {
        match role {
            RoleArg::Admin => Self::Admin,
            RoleArg::Operator => Self::Operator,
            RoleArg::Viewer => Self::Viewer,
        }
    }
}

pub(crate) async fn run(
    command: ApiCommand<UsersCommand>,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let mut users = command.api.connect().await?.users();

    match command.subcommand {
        UsersCommand::Create {
            name,
            role,
            customer,
            group,
            expires,
        } => {
            let request = v1::CreateUserRequest {
                name,
                role: v1::UserRole::from(role).into(),
                customer: customer.unwrap_or_default(),
                group: group.unwrap_or_default(),
                ttl: expires.map(to_api_seconds),
            };
            let created = with_deadline(users.create(request)).await?;
            print_new_token(&created, created.user.as_ref(), &created.token, format)
        }
        UsersCommand::List => {
            let response = with_deadline(users.list(v1::ListUsersRequest::default())).await?;
            format.show(&response)
        }
        UsersCommand::Renew {
            user,
            expires,
            overlap,
        } => {
            let request = v1::RenewUserRequest {
                user,
                ttl: expires.map(to_api_seconds),
                overlap: overlap.map(to_api_seconds),
            };
            let renewed = with_deadline(users.renew(request)).await?;
            print_new_token(&renewed, renewed.user.as_ref(), &renewed.token, format)
        }
        UsersCommand::Delete {
            user,
            revoke_tokens,
        } => {
            let request = v1::DeleteUserRequest {
                user: user.clone(),
                revoke_tokens,
            };
            let deleted = with_deadline(users.delete(request)).await?;
            format.show_result(&deleted, describe_deletion(&user, &deleted, revoke_tokens))
        }
    }
}

/// Describes a deletion, and the credentials that the user had issued.
fn describe_deletion(user: &str, deleted: &v1::DeleteUserResponse, is_revoked: bool) -> String {
    let mut lines = vec![format!("Deleted user {user}.")];
    let state = if is_revoked { "Revoked" } else { "Still valid" };
    for (kind, names) in [
        ("callers", &deleted.callers),
        ("registration tokens", &deleted.registration_tokens),
        ("webhooks", &deleted.webhooks),
    ] {
        if !names.is_empty() {
            lines.push(format!(
                "{state}: {kind} created by this user: {}",
                names.join(", ")
            ));
        }
    }

    if !is_revoked && lines.len() > 1 {
        lines.push(format!(
            "To revoke them, run: warren users delete {} --revoke-tokens",
            deleted.id
        ));
    }

    if !deleted.users.is_empty() {
        lines.push(format!(
            "This user issued the API tokens of these users, so consider renewing or deleting them: {}",
            deleted.users.join(", ")
        ));
    }
    lines.join("\n")
}

/// Prints a new token. In table format only the token goes to stdout, so that it can be redirected
/// to a file.
fn print_new_token(
    response: &impl Serialize,
    user: Option<&v1::User>,
    token: &str,
    format: OutputFormat,
) -> anyhow::Result<()> {
    if !format.is_table() {
        return format.show_result(response, "");
    }
    let summary = user.map(describe_user).unwrap_or_default();
    print_stderr(format_args!(
        "Created a token for {summary}. It will not be shown again."
    ));
    print(token)
}
