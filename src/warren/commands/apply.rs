//! `warren apply`: makes the objects that a setup file owns match the file.

use std::{path::PathBuf, time::Duration};

use clap::Args;
use serde::Serialize;
use warren_api::{enum_names::ApiEnum, v1};
use warren_apply::{default_owner, list_external_sources, read_external_values};
use warren_client::{AdminClient, ConnectionArgs, with_custom_deadline};
use warren_core::settings::config_reader::{
    ConfigError, ConfigProblem, ProblemLocation, parse_yaml,
};
use warren_terminal::{
    exit::{CliError, Exit},
    output::{OutputFormat, TextPage, View, print_stderr},
};

use super::config::document;

/// A document may change many groups, one after the other. The gateway has the same limit.
const APPLY_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
#[command(after_help = "\
Objects that have left the file are removed. Those that it has never declared are left alone.

Example file (see docs/guides/apply.md):
  owner: platform
  groups:
    site-1:
      resources:
        db: {target: 'db.internal:5432', listen: 5432}
  callers:
    etl: {allow: [site-1/db], token: {env: ETL_TOKEN}}")]
pub(crate) struct ApplyArgs {
    /// YAML or JSON file, or - for stdin
    #[arg(long, short, value_name = "FILE")]
    file: PathBuf,
    /// Print the changes without making them
    #[arg(long)]
    dry_run: bool,
    /// With --dry-run, exit with code 5 if there are changes
    #[arg(long, requires = "dry_run")]
    exit_code: bool,
    /// Also remove the resources and settings that were added by hand to the declared objects
    #[arg(long)]
    prune: bool,
    /// Take over the declared objects that another setup file owns
    #[arg(long)]
    take_over: bool,
    #[command(flatten)]
    api: ConnectionArgs,
}

#[derive(Serialize)]
struct ApplyReport {
    #[serde(flatten)]
    response: v1::ApplyResponse,
    #[serde(skip)]
    dry_run: bool,
}

pub(crate) async fn run(args: ApplyArgs, format: OutputFormat) -> anyhow::Result<()> {
    let document = document::read(&args.file)?;
    let origin = document::display_name(&args.file);
    parse_yaml(&origin, &document)?;

    let directory = args.file.parent().unwrap_or(&args.file);
    let values = read_external_values(&list_external_sources(&document), directory);
    let request = v1::ApplyRequest {
        document,
        dry_run: true,
        prune: args.prune,
        values,
        owner: default_owner(&args.file),
        take_over: args.take_over,
    };

    let api = args.api.connect().await?;
    // Only a dry run returns every error, however many there are.
    let mut response = send(&api, request.clone()).await?;
    // Errors that come with changes hold back only their own objects, and the real run reports them.
    if !response.errors.is_empty() && (args.dry_run || response.changes.is_empty()) {
        return Err(to_error(response.errors, origin).into());
    }

    if !args.dry_run && !response.changes.is_empty() {
        let request = v1::ApplyRequest {
            dry_run: false,
            ..request
        };
        response = send(&api, request).await?;
    }

    super::sessions::print_outdated_sessions(response.outdated_sessions, None);
    for warning in &response.warnings {
        print_stderr(format_args!("warning: {warning}"));
    }

    let has_drifted = args.exit_code && !response.changes.is_empty();
    let errors = response.errors.clone();
    format.show(&ApplyReport {
        response,
        dry_run: args.dry_run,
    })?;

    if !errors.is_empty() {
        return Err(to_error(errors, origin).into());
    }
    if has_drifted {
        let message = format!("the gateway's setup differs from {origin}");
        return Err(CliError::new(Exit::Drifted, message).into());
    }
    Ok(())
}

async fn send(api: &AdminClient, request: v1::ApplyRequest) -> anyhow::Result<v1::ApplyResponse> {
    let mut request = tonic::Request::new(request);
    request.set_timeout(APPLY_TIMEOUT);
    Ok(with_custom_deadline(APPLY_TIMEOUT, api.config().apply(request)).await?)
}

fn to_error(errors: Vec<v1::DocumentError>, origin: String) -> ConfigError {
    let problems = errors.into_iter().map(|error| to_problem(error, &origin));
    let problems = problems.collect();
    ConfigError { origin, problems }
}

fn to_problem(
    v1::DocumentError {
        line,
        path,
        message,
    }: v1::DocumentError,
    file: &str,
) -> ConfigProblem {
    let location = match usize::try_from(line) {
        Ok(0) | Err(_) => ProblemLocation::Unknown,
        Ok(line) => ProblemLocation::Line {
            file: file.to_owned(),
            line,
        },
    };
    ConfigProblem {
        path,
        message,
        location,
    }
}

impl View for ApplyReport {
    fn render(&self, page: &mut TextPage) {
        let mut lines = Vec::new();
        for change in &self.response.changes {
            let action = change.action().json_name();
            let kind = change.kind().json_name();
            let note = if change.pending {
                " (pending until the group has agents and quorum)"
            } else {
                ""
            };
            lines.push(format!("{action} {kind} {}{note}", change.name));
            lines.extend(change.diff.iter().map(|line| format!("  {line}")));
            if !change.token.is_empty() {
                lines.push(format!("  token (shown only once): {}", change.token));
            }
        }

        let count = self.response.changes.len();
        let changes = format!("{count} change{}", if count == 1 { "" } else { "s" });
        lines.push(match count {
            0 => "No changes.".to_owned(),
            _ if self.dry_run => format!("Dry run: {changes} would be made."),
            _ => format!("Applied {changes}."),
        });

        if !self.response.pending_groups.is_empty() {
            let groups = self.response.pending_groups.join(", ");
            lines.push(format!(
                "Changes are pending until these groups have agents and quorum: {groups}"
            ));
        }
        page.lines(lines);
    }
}
