//! `warren gateway --export` and `--import`: copy the entire store to or from a file.
//!
//! The file belongs to the user who runs the command. The store is opened as the owner of `state`.

#![allow(clippy::disallowed_methods, reason = "one-shot command")]

use std::{
    io::{self, Write},
    path::Path,
};

use anyhow::Context;
use serde::Serialize;
use warren_fs::text_file;
use warren_gateway::store::import_export::{export_store, import_store};
use warren_gateway::{
    config::StoreLocation,
    store::{RestoreSign, RowCounts, Store, StoreExport, clock::now_s},
};
use warren_identity::{owner_only_file, permissions};
use warren_terminal::{
    exit::{CliError, OrUsage},
    output::{OutputFormat, print_stderr},
    runtime::run_as_owner,
};

/// The path that stands for stdin or stdout.
const STDIO_PATH: &str = "-";

#[derive(Debug, Serialize)]
struct TransferSummary {
    store: String,
    file: String,
    rows: RowCounts,
}

pub(super) fn export(
    location: &StoreLocation,
    state: &Path,
    file: &Path,
    format: OutputFormat,
) -> anyhow::Result<()> {
    if file != Path::new(STDIO_PATH) && file.symlink_metadata().is_ok() {
        let message = format!("`{}` already exists; export to a new file", file.display());
        return Err(CliError::refused(message).into());
    }

    let contents = run_as_owner(state, async || {
        let store = Store::open_existing(location).await?;
        let contents = export_store(&store).await?;
        store.close().await;
        Ok(contents)
    })?;

    let text = contents.to_text(now_s());
    let summary = TransferSummary::new(location, file, &contents);
    let message = summary.describe("Exported", "from");

    if file == Path::new(STDIO_PATH) {
        let mut out = io::stdout().lock();
        out.write_all(text.as_bytes())
            .and_then(|()| out.flush())
            .context("failed to write to stdout")?;
        print_stderr(message);
        return Ok(());
    }

    // The export contains all of the store's data, so only its owner may read it.
    owner_only_file::write_private(file, text.as_bytes())
        .context("failed to write the export file")?;
    print_stderr(format_args!(
        "{message}. Secrets remain encrypted, so back up the operator key separately."
    ));
    summary.show(format)
}

pub(super) fn import(
    location: &StoreLocation,
    state: &Path,
    file: &Path,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let text = read_input(file)?;
    let contents = StoreExport::from_text(&text)
        .map_err(|error| CliError::usage(format_args!("`{}` {error}", file.display())))?;

    run_as_owner(state, async || {
        if let StoreLocation::Sqlite(path) = location
            && let Some(dir) = path.parent().filter(|dir| !dir.exists())
        {
            // Create the directory with the same permissions as the gateway would.
            permissions::create_private_dir(dir)
                .with_context(|| format!("failed to create directory `{}`", dir.display()))?;
        }

        let store = Store::open(location).await?;
        import_store(&store, &contents).await?;
        store.restores().report(RestoreSign::Imported).await?;
        store.close().await;
        Ok(())
    })?;

    let summary = TransferSummary::new(location, file, &contents);
    let message = summary.describe("Imported", "into");
    print_stderr(format_args!(
        "{message}. Start the gateways with the original store's operator key. Existing tokens \
         remain valid. If you no longer have an admin token, run `warren gateway --new-admin-token`."
    ));
    summary.show(format)
}

pub(super) async fn accept_restore(location: &StoreLocation) -> anyhow::Result<()> {
    let store = Store::open_existing(location).await?;
    store.restores().accept().await?;
    store.close().await;
    print_stderr(
        "Accepted the restore. Config changes no longer wait, and any free port can be assigned.",
    );
    Ok(())
}

fn read_input(file: &Path) -> anyhow::Result<String> {
    if file == Path::new(STDIO_PATH) {
        return text_file::read_limited(io::stdin().lock(), u64::MAX)
            .context("failed to read stdin");
    }
    Ok(text_file::read_own(file).or_usage(format!("failed to read `{}`", file.display()))?)
}

impl TransferSummary {
    fn new(location: &StoreLocation, file: &Path, contents: &StoreExport) -> Self {
        Self {
            store: location.to_string(),
            file: file.display().to_string(),
            rows: contents.row_counts(),
        }
    }

    fn describe(&self, verb: &str, preposition: &str) -> String {
        let rows: usize = self.rows.values().sum();
        format!(
            "{verb} {rows} rows {preposition} {} (groups: {}, agents: {}, users: {})",
            self.store,
            self.row_count("groups"),
            self.row_count("agents"),
            self.row_count("users")
        )
    }

    fn row_count(&self, table: &str) -> usize {
        self.rows.get(table).copied().unwrap_or_default()
    }

    /// Prints the summary as JSON or YAML. Prints nothing in table format.
    fn show(&self, format: OutputFormat) -> anyhow::Result<()> {
        if format.is_table() {
            Ok(())
        } else {
            format.show_result(self, "")
        }
    }
}
