//! Reads and validates the group configuration files that users provide.

use std::{
    fs,
    io::{Read, stdin},
    path::Path,
};

use serde_json::Value;
use warren_core::{
    config::{GroupConfig, GroupDocument},
    settings::config_reader::{ConfigError, parse_yaml},
};
use warren_fs::text_file;
use warren_terminal::exit::{CliError, OrUsage};

/// Maximum size of a document, in bytes. The gateway has the same limit.
const MAX_DOCUMENT_BYTES: u64 = 4 * 1024 * 1024;

/// Reads a file, or stdin if `path` is `-`.
#[allow(clippy::disallowed_methods, reason = "one-shot command")]
pub(crate) fn read(path: &Path) -> Result<String, CliError> {
    let source: Box<dyn Read> = if path == Path::new("-") {
        Box::new(stdin())
    } else {
        let unreadable = format!("failed to read `{}`", path.display());
        Box::new(fs::File::open(path).or_usage(unreadable)?)
    };
    text_file::read_limited(source, MAX_DOCUMENT_BYTES)
        .or_usage(format!("failed to read {}", display_name(path)))
}

/// Returns the file's name for use in messages.
pub(crate) fn display_name(path: &Path) -> String {
    if path == Path::new("-") {
        "stdin".into()
    } else {
        path.display().to_string()
    }
}

/// Parses and validates a document.
pub(super) fn validate(origin: &str, text: &str) -> Result<GroupConfig, ConfigError> {
    GroupDocument::parse(origin, text).map(|document| document.config)
}

/// Parses a YAML document into a JSON value, for machine-readable output.
pub(super) fn to_json(text: &str) -> Result<Value, ConfigError> {
    parse_yaml("group configuration", text)
}
