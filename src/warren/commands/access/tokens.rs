//! `warren tokens`: manages registration tokens.

use std::time::Duration;

use clap::{Args, Subcommand};
use warren_api::{time, v1};
use warren_client::{AdminClient, with_deadline};
use warren_terminal::{
    output::{OutputFormat, print, print_stderr},
    timestamp::long_time,
    value_parsers::parse_lifetime,
    views::describe_max_uses,
};

use crate::commands::{ApiCommand, metadata_flags::parse_label};

#[derive(Debug, Subcommand)]
pub(crate) enum TokensCommand {
    /// Create a registration token for a group; the token is shown only once
    #[command(
        after_help = "Examples:\n  warren tokens create --group site-1 --expires 1h --max-uses 3 > site-1.jwt\n  warren tokens create --group site-1 --install linux"
    )]
    Create(Box<CreateTokenArgs>),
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
pub(crate) struct CreateTokenArgs {
    /// Group name or ID
    #[arg(long, value_name = "GROUP")]
    group: String,
    /// Fail unless the group belongs to this customer (name or ID)
    #[arg(long, value_name = "CUSTOMER", conflicts_with = "org_only")]
    customer: Option<String>,
    /// Fail if the group belongs to a customer
    #[arg(long)]
    org_only: bool,
    /// Token lifetime, such as 30m, 1h or 7d [default: 1h, or 365d with --ephemeral]
    #[arg(long, value_name = "DURATION", value_parser = parse_lifetime)]
    expires: Option<Duration>,
    /// Maximum number of agents that can enroll with the token [default: unlimited]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max_uses: Option<u32>,
    /// Require each agent that enrolls with the token to be approved with `warren agents approve`
    #[arg(long)]
    require_approval: bool,
    /// Enroll ephemeral agents, such as containers without a volume, which are removed when they
    /// stay offline
    #[arg(long)]
    ephemeral: bool,
    /// Let agents that cannot reach the group's other agents join through the gateway without
    /// approval
    #[arg(long)]
    allow_relay: bool,
    /// Print the command that installs an agent on this platform, instead of the token
    #[arg(long, value_name = "PLATFORM", value_enum)]
    install: Option<InstallPlatform>,
    /// Display name of each agent that enrolls with the token
    #[arg(long, value_name = "TEXT")]
    agent_display_name: Option<String>,
    /// External ID of each agent that enrolls with the token
    #[arg(long, value_name = "ID")]
    agent_external_id: Option<String>,
    /// Label of each agent that enrolls with the token (repeatable); it never affects routing
    #[arg(long = "agent-label", value_name = "KEY=VALUE", value_parser = parse_label)]
    agent_labels: Vec<(String, String)>,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum InstallPlatform {
    Linux,
    Docker,
    Helm,
    Windows,
}

pub(crate) async fn run(
    command: ApiCommand<TokensCommand>,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let api = command.api.connect().await?;

    match command.subcommand {
        TokensCommand::Create(args) => create(&api, *args, format).await,
        TokensCommand::List { group } => {
            let request = v1::ListTokensRequest {
                group: group.unwrap_or_default(),
                ..Default::default()
            };
            let response = with_deadline(api.tokens().list(request)).await?;
            format.show(&response)
        }
        TokensCommand::Rotate { group } => {
            let rotated = with_deadline(api.tokens().rotate(v1::RotateTokensRequest {
                group: group.clone(),
            }))
            .await?;
            let message = format!(
                "Invalidated all registration tokens for group {group}. Enrolled agents are not affected."
            );
            format.show_result(&rotated, message)
        }
        TokensCommand::Revoke { id } => {
            let response = with_deadline(
                api.tokens()
                    .revoke(v1::RevokeTokenRequest { id: id.clone() }),
            )
            .await?;
            let message = format_args!("Revoked token {id}. Enrolled agents are not affected.");
            format.show_result(&response, message)
        }
    }
}

/// Creates and prints a token. In table format only the token or command goes to stdout, so that it
/// can be redirected to a file.
async fn create(
    api: &AdminClient,
    args: CreateTokenArgs,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let request = v1::CreateTokenRequest {
        group: args.group.clone(),
        customer: args.customer.unwrap_or_default(),
        org_only: args.org_only,
        ttl: args.expires.map(to_api_seconds),
        max_uses: args.max_uses.unwrap_or_default(),
        require_approval: args.require_approval,
        ephemeral: args.ephemeral,
        allow_relay: args.allow_relay,
        agent_display_name: args.agent_display_name.unwrap_or_default(),
        agent_external_id: args.agent_external_id.unwrap_or_default(),
        agent_labels: args.agent_labels.into_iter().collect(),
        site_key_placeholder: false,
    };
    let created = with_deadline(api.tokens().create(request)).await?;
    if !format.is_table() {
        return format.show_result(&created, "");
    }

    let info = created.info.unwrap_or_default();
    let agents = describe_max_uses(info.max_uses);
    print_stderr(format_args!(
        "Created token {} for group {}. It can enroll {agents} and expires {}. The token will not be shown again.",
        info.id,
        args.group,
        long_time(info.expire_time),
    ));
    if args.require_approval {
        print_stderr(
            "Agents that use this token need approval. Find them with `warren agents list`, then run `warren agents approve`.",
        );
    }

    let commands = created.install.unwrap_or_default();
    let install = match args.install {
        None => return print(&created.token),
        Some(InstallPlatform::Linux) => commands.linux,
        Some(InstallPlatform::Docker) => commands.docker,
        Some(InstallPlatform::Helm) => commands.helm,
        Some(InstallPlatform::Windows) => commands.windows,
    };
    let install = install.unwrap_or_default();
    print_stderr(&install.instructions);
    print(&install.command)
}

/// Converts a lifetime for the API, which accepts only whole seconds.
pub(crate) fn to_api_seconds(lifetime: Duration) -> time::Duration {
    time::seconds(lifetime.as_secs())
}
