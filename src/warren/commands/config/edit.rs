//! `warren config edit`: edits a group's configuration in the user's editor.

use std::{
    env,
    io::{IsTerminal, Write, stdin},
    path::Path,
    process::Stdio,
};

use anyhow::Context;
use tokio::process::Command;

use super::{document, get_config, set_config};
use crate::{
    client::AdminClient,
    exit::CliError,
    output::{OutputFormat, confirm, print_stderr},
};

/// Opens the current configuration in an editor and applies the result. Fails if the configuration
/// changed in the meantime.
pub(super) async fn run(
    api: &AdminClient,
    group: String,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let current = get_config(api, &group, None).await?;
    let mut file = tempfile::Builder::new()
        .prefix(&format!("warren-{group}-"))
        .suffix(".yaml")
        .tempfile()
        .context("failed to create a temporary file")?;
    file.write_all(current.document.as_bytes())
        .context("failed to write the temporary file")?;
    let mut previous_attempt = String::new();
    let outcome = loop {
        open_editor(file.path()).await?;
        let text = document::read(file.path())?;
        if text == current.document {
            print_stderr("Edit canceled, no changes made.");
            return Ok(());
        }
        match document::validate(&group, &text) {
            Ok(_) => break set_config(api, group, text, Some(current.revision), format).await,
            // If the text is unchanged since the last attempt, the user has given up on fixing it.
            Err(errors) if text == previous_attempt || !stdin().is_terminal() => {
                break Err(errors.into());
            }
            Err(errors) => {
                print_stderr(format_args!("{errors}"));
                if !confirm("Edit again? [y/N]", false)? {
                    break Err(errors.into());
                }
                previous_attempt = text;
            }
        }
    };
    // Keep the user's edits after a validation error or a conflict.
    if outcome.is_err()
        && let Ok((_, path)) = file.keep()
    {
        print_stderr(format_args!(
            "Your changes were saved to {}",
            path.display()
        ));
    }
    outcome
}

async fn open_editor(path: &Path) -> anyhow::Result<()> {
    let editor = ["VISUAL", "EDITOR"]
        .into_iter()
        .find_map(|name| env::var(name).ok().filter(|text| !text.is_empty()));
    let editor = editor.unwrap_or_else(|| "vi".into());
    // Run through the shell, because the variable may contain arguments.
    let status = Command::new("sh")
        .args(["-c", &format!("{editor} \"$1\""), "sh"])
        .arg(path)
        .stdin(Stdio::inherit())
        .status()
        .await
        .with_context(|| format!("failed to run editor `{editor}`"))?;
    if status.success() {
        Ok(())
    } else {
        Err(CliError::usage(format!(
            "editor `{editor}` failed ({status}); no changes were made"
        ))
        .into())
    }
}
