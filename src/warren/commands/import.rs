//! `warren import`: translates another product's configuration into Warren's, without contacting a
//! gateway.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    path::{Path, PathBuf},
};

use anyhow::Context;
use clap::{Args, Subcommand};
use serde::Serialize;
use warren_core::{id::Name, settings::text_file};

use self::{
    plan::{AgentOs, ImportPlan, ImportedResource},
    source::Finding,
};
use crate::{
    exit::{CliError, OrUsage},
    output::{OutputFormat, TextPage, View, print_stderr},
};

mod credentials;
mod plan;
mod source;
#[cfg(test)]
mod tests;
mod workato;

/// Maximum size of the file to import, in bytes.
const MAX_FILE_BYTES: u64 = 1 << 20;

#[derive(Debug, Subcommand)]
pub(crate) enum ImportCommand {
    /// Translate the config.yml file of a Workato on-prem agent
    ///
    /// Writes a group config and an agent config file, prints the commands that create the
    /// resources and seal the secrets, and lists every setting that it could not translate.
    /// Passwords are not copied. The command works offline.
    #[command(after_help = "Example:\n  warren import workato config.yml --group site-1")]
    Workato(WorkatoArgs),
}

#[derive(Debug, Args)]
pub(crate) struct WorkatoArgs {
    /// The Workato agent's config.yml file
    file: PathBuf,
    /// Group to name in the printed commands
    #[arg(long, value_name = "GROUP", default_value = "site-1")]
    group: String,
    /// Site key file or public key to name in the printed commands
    #[arg(long, value_name = "FILE|KEY", default_value = "site.key")]
    site_key: String,
    /// Directory in which to write resources.yaml and agent.yaml
    #[arg(long, value_name = "DIR", default_value = "warren-import")]
    dir: PathBuf,
    /// Operating system of the agents, which determines the valid paths
    #[arg(long, value_enum, value_name = "OS", default_value_t = AgentOs::LOCAL)]
    agent_os: AgentOs,
    /// Overwrite existing files
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Serialize)]
struct ImportOutput<'a> {
    resources_file: PathBuf,
    agent_file: PathBuf,
    resources: &'a [ImportedResource],
    /// The names of the secrets that `commands` seal.
    secrets: Vec<&'a Name>,
    commands: Vec<String>,
    untranslated: &'a [Finding],
    notes: &'a [Finding],
}

pub(crate) fn run(command: &ImportCommand, format: OutputFormat) -> anyhow::Result<()> {
    let ImportCommand::Workato(args) = command;
    let origin = args.file.display().to_string();
    let text = read_text(&args.file).or_usage(format!("failed to read `{origin}`"))?;
    let plan = workato::translate(&origin, &text, args.agent_os)?;
    let output = ImportOutput::new(&plan, args);
    let files = [
        (&output.resources_file, plan.resources_yaml()),
        (&output.agent_file, plan.agent_yaml()),
    ];
    if let Some((path, _)) = files
        .iter()
        .find(|(path, _)| !args.force && path.symlink_metadata().is_ok())
    {
        let message = format!(
            "`{}` already exists; pass --force or choose another --dir",
            path.display()
        );
        return Err(CliError::refused(message).into());
    }
    fs::create_dir_all(&args.dir)
        .with_context(|| format!("failed to create `{}`", args.dir.display()))?;
    for (path, text) in files {
        if path.symlink_metadata().is_ok() {
            move_to_backup(path)?;
        }
        File::create_new(path)
            .and_then(|mut file| file.write_all(text.as_bytes()))
            .with_context(|| format!("failed to write `{}`", path.display()))?;
    }
    format.show(&output)
}

/// Renames `path`, which may have been edited since an earlier import, to the first unused
/// `PATH.N.bak`.
fn move_to_backup(path: &Path) -> anyhow::Result<()> {
    let mut backups =
        (1..u32::MAX).map(|number| path.with_added_extension(format!("{number}.bak")));
    let backup = backups
        .find(|backup| backup.symlink_metadata().is_err())
        .context("too many backups")?;
    fs::rename(path, &backup).with_context(|| format!("failed to back up `{}`", path.display()))?;
    print_stderr(format_args!(
        "Moved {} to {}",
        path.display(),
        backup.display()
    ));
    Ok(())
}

fn read_text(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?
        .take(MAX_FILE_BYTES + 1)
        .read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(io::Error::other(format!(
            "the file exceeds the size limit of {MAX_FILE_BYTES} bytes"
        )));
    }
    text_file::decode(bytes)
}

impl<'a> ImportOutput<'a> {
    fn new(plan: &'a ImportPlan, args: &WorkatoArgs) -> Self {
        let resources_file = args.dir.join("resources.yaml");
        Self {
            commands: plan.commands(&args.group, &args.site_key, &resources_file),
            resources_file,
            agent_file: args.dir.join("agent.yaml"),
            resources: &plan.resources,
            secrets: plan
                .sealed_secrets
                .iter()
                .map(|secret| &secret.name)
                .collect(),
            untranslated: &plan.untranslated,
            notes: &plan.notes,
        }
    }
}

impl View for ImportOutput<'_> {
    fn render(&self, page: &mut TextPage) {
        let agent_file = self.agent_file.display();
        page.lines([format!(
            "Wrote {} and {agent_file}.",
            self.resources_file.display()
        )]);
        let rows = self.resources.iter().map(|resource| {
            let target = resource.target.clone().unwrap_or_default();
            vec![
                resource.profile.clone(),
                resource.name.to_string(),
                resource.r#type.to_owned(),
                target,
            ]
        });
        page.table(&["PROFILE", "RESOURCE", "TYPE", "TARGET"], rows);
        for (heading, findings) in [
            ("Not translated:", self.untranslated),
            ("Review:", self.notes),
        ] {
            if !findings.is_empty() {
                page.lines(["", heading]);
                page.lines(findings.iter().map(|finding| format!("  {finding}")));
            }
        }
        let site_key = if self.secrets.is_empty() {
            ""
        } else {
            " and the site key"
        };
        page.lines([
            String::new(),
            format!("Start the agents with --config {agent_file}{site_key}."),
        ]);
        let prompt = if self.secrets.is_empty() {
            ""
        } else {
            ", entering each password when prompted"
        };
        page.lines([format!("Then run the following{prompt}:")]);
        page.lines(self.commands.iter().map(|command| format!("  {command}")));
    }
}
