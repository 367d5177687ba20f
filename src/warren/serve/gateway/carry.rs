//! `warren gateway --export` and `--import`: copy the entire store to or from a file.

use std::{
    io::{self, Read, Write},
    path::Path,
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::Context;
use serde::Serialize;
use warren_gateway::{
    config::StoreLocation,
    store::{Counts, Store, Whole},
};
use warren_identity::{keyfile, owner};

use crate::{
    exit::Failure,
    output::{Format, talk},
};

/// The path that stands for stdin or stdout.
const STREAM: &str = "-";

#[derive(Debug, Serialize)]
struct Carried {
    store: String,
    file: String,
    rows: Counts,
}

pub(super) async fn export(location: &StoreLocation, file: &Path, format: Format) -> anyhow::Result<()> {
    let store = Store::open_existing(location).await?;
    let whole = store.export().await?;
    store.close().await;
    let now_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let text = whole.to_text(now_s);
    let carried = Carried::new(location, file, &whole);
    let sentence = carried.sentence("Exported", "from");
    if file == Path::new(STREAM) {
        let mut out = io::stdout().lock();
        out.write_all(text.as_bytes()).and_then(|()| out.flush()).context("failed to write to stdout")?;
        talk(sentence);
        return Ok(());
    }
    // The export contains all of the store's data, so only its owner may read it.
    keyfile::write_private(file, text.as_bytes()).context("failed to write the export file")?;
    talk(format_args!("{sentence}. Secrets remain encrypted, so back up the operator key separately."));
    carried.show(format)
}

pub(super) async fn import(location: &StoreLocation, file: &Path, format: Format) -> anyhow::Result<()> {
    let text = read(file)?;
    let whole = Whole::from_text(&text)
        .map_err(|error| Failure::usage(format_args!("`{}` {error}", file.display())))?;
    if let StoreLocation::Sqlite(path) = location
        && let Some(folder) = path.parent().filter(|folder| !folder.exists())
    {
        // Create the directory with the same permissions as the gateway would.
        let unusable = || format!("failed to create directory `{}`", folder.display());
        owner::make_folder(folder).with_context(unusable)?;
    }
    let store = Store::open(location).await?;
    store.import(&whole).await?;
    store.close().await;
    let carried = Carried::new(location, file, &whole);
    let sentence = carried.sentence("Imported", "into");
    talk(format_args!(
        "{sentence}. Start the gateways with the original store's operator key. Existing tokens \
         remain valid. If you no longer have an admin token, run `warren gateway --new-admin-token`."
    ));
    carried.show(format)
}

fn read(file: &Path) -> anyhow::Result<String> {
    if file == Path::new(STREAM) {
        let mut text = String::new();
        io::stdin().lock().read_to_string(&mut text).context("failed to read stdin")?;
        return Ok(text);
    }
    let read = std::fs::read_to_string(file);
    read.map_err(|error| {
        Failure::usage(format_args!("failed to read `{}`", file.display())).because(error).into()
    })
}

impl Carried {
    fn new(location: &StoreLocation, file: &Path, whole: &Whole) -> Self {
        Self { store: location.to_string(), file: file.display().to_string(), rows: whole.counts() }
    }

    fn sentence(&self, verb: &str, preposition: &str) -> String {
        let count = |table: &str| self.rows.get(table).copied().unwrap_or_default();
        let rows: usize = self.rows.values().sum();
        format!(
            "{verb} {rows} rows {preposition} {} (groups: {}, agents: {}, users: {})",
            self.store,
            count("groups"),
            count("agents"),
            count("users")
        )
    }

    /// Prints the summary as JSON or YAML. In table format, the caller has already printed a message.
    fn show(&self, format: Format) -> anyhow::Result<()> {
        match format {
            Format::Table | Format::Wide => Ok(()),
            Format::Json | Format::Yaml => format.done(self, ""),
        }
    }
}
