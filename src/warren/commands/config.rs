//! `warren config`: reads, replaces and rolls back a group's configuration.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use warren_api::v1;

use super::Noun;
use crate::{
    client::{Api, answer},
    output::{Format, List, talk},
    views::{Changed, ConfigDocument, HistoryEntry},
};

mod diff;
mod document;
mod edit;

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Print a group's configuration as YAML
    ///
    /// The output is valid input for `warren config set -f`. With --output json or --output yaml, the configuration is
    /// nested under `config`, next to `group` and `revision`.
    Get {
        #[command(flatten)]
        of: Of,
        /// Revision to print [default: the current revision]
        #[arg(long, value_name = "N")]
        revision: Option<u64>,
    },
    /// Edit a group's configuration in $VISUAL or $EDITOR
    ///
    /// The edit is rejected if someone else changes the configuration in the meantime.
    Edit {
        #[command(flatten)]
        of: Of,
    },
    /// Replace a group's entire configuration with the contents of a YAML or JSON file
    Set {
        #[command(flatten)]
        of: Of,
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
        of: Of,
        /// Maximum number of revisions to show
        #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..))]
        limit: u32,
    },
    /// Create a new revision that restores an earlier one
    Rollback {
        /// Revision to restore
        revision: u64,
        #[command(flatten)]
        of: Of,
        /// Fail unless the group's config is at this revision
        #[arg(long, value_name = "N")]
        expect_revision: Option<u64>,
    },
}

/// Selects the group whose configuration to use.
#[derive(Debug, Args)]
pub(crate) struct Of {
    /// Group name or ID
    #[arg(long, value_name = "GROUP")]
    group: String,
}

#[derive(Debug, Args)]
pub(crate) struct DiffArgs {
    /// Revisions to compare. TO defaults to the current revision. FROM defaults to the revision before TO
    #[arg(value_name = "FROM..TO", required_unless_present = "file", conflicts_with = "file")]
    range: Option<diff::Range>,
    #[command(flatten)]
    of: Of,
    /// File to compare with the current configuration, or - for stdin
    #[arg(long, short, value_name = "FILE")]
    file: Option<PathBuf>,
}

pub(crate) async fn run(noun: Noun<Verb>, format: Format) -> anyhow::Result<()> {
    match noun.verb {
        Verb::Get { of, revision } => {
            let found = get(&noun.api.connect().await?, &of.group, revision).await?;
            if format.is_for_people() {
                talk(format_args!("# group {}, revision {}", of.group, found.revision));
            }
            format.show(&ConfigDocument {
                config: document::tree(&found.document)?,
                group: of.group,
                revision: found.revision,
                document: found.document,
            })
        }
        Verb::Edit { of } => edit::run(&noun.api.connect().await?, of.group, format).await,
        Verb::Set { of, file, expect_revision } => {
            // Validate the document before connecting to the gateway.
            let text = document::read(&file)?;
            document::check(&document::name_of(&file), &text)?;
            set(&noun.api.connect().await?, of.group, text, expect_revision, format).await
        }
        Verb::Diff(args) => diff::run(&noun.api, args, format).await,
        Verb::History { of, limit } => {
            let mut config = noun.api.connect().await?.config();
            let found =
                answer(config.get_history(v1::GetConfigHistoryRequest { group: of.group, limit })).await?;
            format.show(&found.entries.into_iter().map(HistoryEntry::from).collect::<List<_>>())
        }
        Verb::Rollback { revision, of, expect_revision } => {
            let api = noun.api.connect().await?;
            // Used only to choose the message, so errors are ignored.
            let before = get(&api, &of.group, None).await.ok().map(|current| current.revision);
            let mut config = api.config();
            let group = of.group.clone();
            let request = v1::RollbackConfigRequest { group, revision, expected_revision: expect_revision };
            let changed = answer(config.rollback(request)).await?;
            let told = if changed.revision == revision || before == Some(changed.revision) {
                format!("No changes made: group {} already matches revision {revision}.", of.group)
            } else {
                format!(
                    "Rolled group {} back to revision {revision} (new revision: {}).",
                    of.group, changed.revision
                )
            };
            format.done(&Changed { id: &of.group, revision: changed.revision }, told)
        }
    }
}

async fn get(api: &Api, group: &str, revision: Option<u64>) -> anyhow::Result<v1::ConfigDocument> {
    Ok(answer(api.config().get(v1::GetConfigRequest { group: group.to_owned(), revision })).await?)
}

async fn set(
    api: &Api,
    group: String,
    document: String,
    expected_revision: Option<u64>,
    format: Format,
) -> anyhow::Result<()> {
    let request = v1::SetConfigRequest { group: group.clone(), document, expected_revision };
    let changed = answer(api.config().set(request)).await?;
    let told = format!("Applied the configuration to group {group} (revision {}).", changed.revision);
    format.done(&Changed { id: &group, revision: changed.revision }, told)
}
