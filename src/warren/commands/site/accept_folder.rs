//! `warren agent accept-folder`.

use std::path::Path;

use anyhow::Context;
use serde::Serialize;
use warren_core::id::Name;
use warren_terminal::{exit::CliError, output::OutputFormat};

#[derive(Debug, Serialize)]
struct AcceptResult<'a> {
    folder: &'a Name,
}

pub(super) fn accept(folder: &Name, dir: &Path, format: OutputFormat) -> anyhow::Result<()> {
    let had_record = warren_agent::forget_folder(dir, folder).with_context(|| {
        format!(
            "failed to access `{}`; run this as root or as the agent's user",
            dir.display()
        )
    })?;
    if !had_record {
        let message = format!(
            "`{}` has no record of folder `{folder}`, so there is nothing to accept; check the name and --data-dir",
            dir.display()
        );
        return Err(CliError::not_found(message).into());
    }

    let message = format!(
        "At its next health check, this agent accepts the directory that is now at the path of folder `{folder}`. \
         If other agents serve the folder, run this command on their hosts too."
    );
    format.show_result(&AcceptResult { folder }, message)
}
