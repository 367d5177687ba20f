//! Reads and validates the group configuration files that users provide.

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

/// Maximum size of a document, in bytes. The gateway has the same limit.
const BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Reads a file, or stdin if `path` is `-`.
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

/// Returns the file's name for use in messages.
pub(super) fn name_of(path: &Path) -> String {
    if path == Path::new("-") { "stdin".into() } else { path.display().to_string() }
}

/// Parses a document, reporting all of its errors at once.
pub(super) fn check(origin: &str, text: &str) -> Result<GroupConfig, ConfigError> {
    Document::parse(origin, text).map(|document| document.config)
}

/// Parses a YAML document into a JSON value, for machine-readable output.
pub(super) fn tree(text: &str) -> Result<Value, ConfigError> {
    parse_yaml("group configuration", text)
}
