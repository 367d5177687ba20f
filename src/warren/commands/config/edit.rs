//! `warren config edit`: edits a group's configuration in the user's editor.

use std::{
    env,
    io::{IsTerminal, Write, stdin},
    path::Path,
    process::Stdio,
};

use anyhow::Context;
use tokio::process::Command;

use super::{document, get, set};
use crate::{
    client::Api,
    exit::Failure,
    output::{Format, confirmed, talk},
};

/// Opens the current configuration in an editor and applies the result. Fails if the configuration changed in
/// the meantime.
pub(super) async fn run(api: &Api, group: String, format: Format) -> anyhow::Result<()> {
    let current = get(api, &group, None).await?;
    let mut file = tempfile::Builder::new()
        .prefix(&format!("warren-{group}-"))
        .suffix(".yaml")
        .tempfile()
        .context("failed to create a temporary file")?;
    file.write_all(current.document.as_bytes()).context("failed to write the temporary file")?;
    let mut before = String::new();
    let outcome = loop {
        open_editor(file.path()).await?;
        let text = document::read(file.path())?;
        if text == current.document {
            talk("Edit canceled, no changes made.");
            return Ok(());
        }
        match document::check(&group, &text) {
            Ok(_) => break set(api, group, text, Some(current.revision), format).await,
            // If the text is unchanged since the last attempt, the user has given up on fixing it.
            Err(mistakes) if text == before || !stdin().is_terminal() => break Err(mistakes.into()),
            Err(mistakes) => {
                talk(format_args!("{mistakes}"));
                if !confirmed("Edit again? [y/N]", false)? {
                    break Err(mistakes.into());
                }
                before = text;
            }
        }
    };
    // Keep the user's edits after a validation error or a conflict.
    if outcome.is_err()
        && let Ok((_, path)) = file.keep()
    {
        talk(format_args!("Your changes were saved to {}", path.display()));
    }
    outcome
}

async fn open_editor(path: &Path) -> anyhow::Result<()> {
    let editor =
        ["VISUAL", "EDITOR"].into_iter().find_map(|name| env::var(name).ok().filter(|text| !text.is_empty()));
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
        Err(Failure::usage(format!("editor `{editor}` failed ({status}); no changes were made")).into())
    }
}
