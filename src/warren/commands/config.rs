//! `warren config`: reads, replaces and rolls back a group's configuration.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use warren_api::v1;
use warren_client::{AdminClient, with_deadline};
use warren_terminal::{
    output::{OutputFormat, print_stderr},
    views::ConfigDocumentView,
};

use super::ApiCommand;
use crate::commands::sessions::print_outdated_sessions;

mod diff;
pub(super) mod document;

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Print a group's configuration as YAML
    ///
    /// The output is valid input for `warren config set -f`. With --output json or --output yaml,
    /// the parsed configuration is under `config`, next to `revision` and the text in `document`.
    Get {
        #[command(flatten)]
        target: GroupSelector,
        /// Revision to print [default: the current revision]
        #[arg(long, value_name = "N")]
        revision: Option<u64>,
    },
    /// Replace a group's entire configuration with the contents of a YAML or JSON file
    Set {
        #[command(flatten)]
        target: GroupSelector,
        /// Configuration file, or - for stdin
        #[arg(long, short, value_name = "FILE")]
        file: PathBuf,
        /// Fail unless the group's config is at this revision
        #[arg(long, value_name = "N")]
        expect_revision: Option<u64>,
    },
    /// Compare two revisions, or compare the current configuration with a file
    #[command(
        after_help = "Examples:\n  warren config diff --group site-1 3..7\n  warren config diff --group site-1 3..     # revision 3 to the current revision\n  warren config diff --group site-1 0..1    # the first change\n  warren config diff --group site-1 -f new.yaml"
    )]
    Diff(DiffArgs),
    /// List stored revisions, newest first
    History {
        #[command(flatten)]
        target: GroupSelector,
        /// Maximum number of revisions to show
        #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..))]
        limit: u32,
    },
    /// Create a new revision that restores an earlier one
    Rollback {
        /// Revision to restore
        revision: u64,
        #[command(flatten)]
        target: GroupSelector,
        /// Fail unless the group's config is at this revision
        #[arg(long, value_name = "N")]
        expect_revision: Option<u64>,
    },
}

/// Selects the group whose configuration to use.
#[derive(Debug, Args)]
pub(crate) struct GroupSelector {
    /// Group name or ID
    #[arg(long, value_name = "GROUP")]
    group: String,
}

#[derive(Debug, Args)]
pub(crate) struct DiffArgs {
    /// Revisions to compare. TO defaults to the current revision. FROM defaults to the revision
    /// before TO
    #[arg(
        value_name = "FROM..TO",
        required_unless_present = "file",
        conflicts_with = "file"
    )]
    range: Option<diff::RevisionRange>,
    #[command(flatten)]
    target: GroupSelector,
    /// File to compare with the current configuration, or - for stdin
    #[arg(long, short, value_name = "FILE")]
    file: Option<PathBuf>,
}

pub(crate) async fn run(
    command: ApiCommand<ConfigCommand>,
    format: OutputFormat,
) -> anyhow::Result<()> {
    match command.subcommand {
        ConfigCommand::Get { target, revision } => {
            let response =
                get_config(&command.api.connect().await?, &target.group, revision).await?;
            if format.is_table() {
                print_stderr(format_args!(
                    "# group {}, revision {}",
                    target.group, response.revision
                ));
            }
            format.show(&ConfigDocumentView {
                config: document::to_json(&response.document)?,
                response,
            })
        }
        ConfigCommand::Set {
            target,
            file,
            expect_revision,
        } => {
            // Validate the document before connecting to the gateway.
            let text = document::read(&file)?;
            document::validate(&document::display_name(&file), &text)?;
            set_config(
                &command.api.connect().await?,
                target.group,
                text,
                expect_revision,
                format,
            )
            .await
        }
        ConfigCommand::Diff(args) => diff::run(&command.api, args, format).await,
        ConfigCommand::History { target, limit } => {
            let mut config = command.api.connect().await?.config();
            let request = v1::GetConfigHistoryRequest {
                group: target.group,
                limit,
            };
            let response = with_deadline(config.get_history(request)).await?;
            format.show(&response)
        }
        ConfigCommand::Rollback {
            revision,
            target,
            expect_revision,
        } => {
            let api = command.api.connect().await?;
            roll_back(&api, &target.group, revision, expect_revision, format).await
        }
    }
}

async fn get_config(
    api: &AdminClient,
    group: &str,
    revision: Option<u64>,
) -> anyhow::Result<v1::ConfigDocument> {
    let group = group.to_owned();
    let config = with_deadline(api.config().get(v1::GetConfigRequest { group, revision })).await?;
    if config.stale {
        print_stderr("warning: the group's agents have not confirmed that this config is current");
    }
    Ok(config)
}

async fn set_config(
    api: &AdminClient,
    group: String,
    document: String,
    expected_revision: Option<u64>,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let config = document::validate(&group, &document)?;
    let request = v1::SetConfigRequest {
        group: group.clone(),
        document,
        expected_revision,
    };
    let changed = with_deadline(api.config().set(request)).await?;

    for (name, resource) in &config.resources {
        if let Some(warning) = warren_core::status::target_usage::device_warning(resource) {
            print_stderr(format_args!(
                "warning: resource `{name}`: {warning} (`health_check: {{disabled: true}}`)"
            ));
        }
    }

    // The change has succeeded, so a failure to fetch its warnings is ignored.
    let request = v1::ListResourcesRequest {
        group: group.clone(),
        ..Default::default()
    };
    let resources = with_deadline(api.resources().list(request))
        .await
        .unwrap_or_default()
        .resources;
    for resource in resources
        .iter()
        .filter(|resource| resource.revision == changed.revision)
    {
        for warning in &resource.warnings {
            print_stderr(format_args!(
                "warning: resource `{}`: {warning}",
                resource.name
            ));
        }
    }

    print_outdated_sessions(changed.outdated_sessions, Some(&group));
    let message = format!(
        "Applied the configuration to group {group} (revision {}).",
        changed.revision
    );
    format.show_result(&changed, message)
}

async fn roll_back(
    api: &AdminClient,
    group: &str,
    revision: u64,
    expected_revision: Option<u64>,
    format: OutputFormat,
) -> anyhow::Result<()> {
    // Used only to choose the message, so errors are ignored.
    let before = get_config(api, group, None)
        .await
        .ok()
        .map(|current| current.revision);

    let request = v1::RollbackConfigRequest {
        group: group.to_owned(),
        revision,
        expected_revision,
    };
    let changed = with_deadline(api.config().rollback(request)).await?;
    print_outdated_sessions(changed.outdated_sessions, Some(group));

    let message = if changed.revision == revision || before == Some(changed.revision) {
        format!("No changes made: group {group} already matches revision {revision}.")
    } else {
        format!(
            "Rolled group {group} back to revision {revision} (new revision: {}).",
            changed.revision
        )
    };
    format.show_result(&changed, message)
}
