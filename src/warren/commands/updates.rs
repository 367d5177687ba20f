//! `warren updates`: sets the version that agents update to, and shows their progress.

use clap::{Args, Subcommand, builder::NonEmptyStringValueParser};
use warren_api::v1;
use warren_client::with_deadline;
use warren_terminal::output::OutputFormat;

use crate::commands::ApiCommand;

#[derive(Debug, Subcommand)]
pub(crate) enum UpdatesCommand {
    /// Show the agents' versions, and the updates that are in progress or have failed
    Status,
    /// Update agents to a version
    ///
    /// Only agents whose site has pinned a release key take updates. One agent goes first, and each
    /// group updates one agent at a time. A rollback stops its group. It also stops all other
    /// groups, unless many have already succeeded. To resume, set the version again.
    #[command(disable_version_flag = true)]
    Set {
        /// Version of a signed release in each gateway's release directory, such as 0.2.0
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        version: String,
        #[command(flatten)]
        groups: GroupSelection,
    },
    /// Stop transfers and start no further updates, until you set a version again
    Hold(GroupSelection),
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub(crate) struct GroupSelection {
    /// Group name or ID (repeatable)
    #[arg(long = "group", short, value_name = "GROUP")]
    groups: Vec<String>,
    /// All present and future groups, except those that are held by name
    #[arg(long)]
    all: bool,
}

pub(crate) async fn run(
    command: ApiCommand<UpdatesCommand>,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let mut updates = command.api.connect().await?.updates();
    let (version, selection) = match command.subcommand {
        UpdatesCommand::Status => {
            let request = v1::GetUpdateStatusRequest {};
            return format.show(&with_deadline(updates.get_status(request)).await?);
        }
        UpdatesCommand::Set { version, groups } => (version, groups),
        UpdatesCommand::Hold(groups) => (String::new(), groups),
    };
    let request = v1::SetAgentVersionRequest {
        version,
        groups: selection.groups,
        all_groups: selection.all,
    };
    format.show(&with_deadline(updates.set_version(request)).await?)
}
