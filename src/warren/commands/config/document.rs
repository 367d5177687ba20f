//! Config documents that users provide.

use std::{
    fs,
    io::{Read, stdin},
    path::Path,
};

use serde_json::Value;
use warren_core::{
    config::{Document, GroupConfig},
    fields::{ConfigError, parse_yaml},
};

use crate::exit::Failure;

/// The largest document that is read, in bytes. The gateway has the same limit.
const BYTES_MAX: u64 = 4 * 1024 * 1024;

/// The text of a file, or of stdin for `-`.
pub(super) fn read(path: &Path) -> anyhow::Result<String> {
    let mut text = String::new();
    let source: Box<dyn Read> = if path == Path::new("-") {
        Box::new(stdin())
    } else {
        let unreadable = || Failure::usage(format!("failed to read `{}`", path.display()));
        Box::new(fs::File::open(path).map_err(|error| unreadable().because(error))?)
    };
    source
        .take(BYTES_MAX + 1)
        .read_to_string(&mut text)
        .map_err(|error| Failure::usage(format!("failed to read {}", name_of(path))).because(error))?;
    if text.len() as u64 > BYTES_MAX {
        return Err(Failure::usage(format!(
            "`{}` exceeds the size limit of {BYTES_MAX} bytes",
            path.display()
        ))
        .into());
    }
    Ok(text)
}

/// The file's name in messages.
pub(super) fn name_of(path: &Path) -> String {
    if path == Path::new("-") { "stdin".into() } else { path.display().to_string() }
}

/// Parses a document into a config, or returns all of its mistakes.
pub(super) fn check(origin: &str, text: &str) -> Result<GroupConfig, ConfigError> {
    Document::parse(origin, text).map(|document| document.config)
}

/// The document's content as a tree, for output to programs.
pub(super) fn tree(text: &str) -> Result<Value, ConfigError> {
    parse_yaml("group configuration", text)
}
