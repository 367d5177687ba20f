//! Reads the files and environment variables that a document refers to. Only the process that has
//! read the document does this, so an API client cannot make a gateway read anything.

use std::{env, fs::File, io, path::Path};

use serde_json::Value;
use warren_api::v1::ExternalValue;
use warren_core::settings::config_reader::parse_yaml;
use warren_fs::text_file;

/// Maximum size of a token or key file, in bytes.
const MAX_VALUE_BYTES: u64 = 64 << 10;

/// Returns `file:PATH` or `env:NAME` for each token, key and webhook value that `document` refers
/// to.
pub fn list_external_sources(document: &str) -> Vec<String> {
    let root = parse_yaml("document", document).unwrap_or_default();

    let holders = entries_of(&root["callers"]).chain(entries_of(&root["users"]));
    let tokens = holders.map(|holder| &holder["token"]);
    let webhooks =
        entries_of(&root["webhooks"]).flat_map(|webhook| [&webhook["url"], &webhook["secret"]]);
    let rules = entries_of(&root["groups"])
        .filter_map(|group| group["service_accounts"].as_array())
        .flatten();

    tokens
        .chain(webhooks)
        .chain(rules.map(|rule| &rule["keys"]))
        .filter_map(source_of)
        .collect()
}

/// Returns the values of a mapping, or nothing if `section` is not one.
fn entries_of(section: &Value) -> impl Iterator<Item = &Value> {
    section.as_object().into_iter().flat_map(|map| map.values())
}

/// Reads each of `sources`. Relative paths start at `directory`, and surrounding whitespace is
/// removed.
pub fn read_external_values(sources: &[String], directory: &Path) -> Vec<ExternalValue> {
    let values = sources.iter().map(|source| {
        let (value, error) = match read_source(source, directory) {
            Ok(value) => (value.trim().to_owned(), String::new()),
            Err(error) => (String::new(), error.to_string()),
        };
        ExternalValue {
            source: source.clone(),
            value,
            error,
        }
    });
    values.collect()
}

#[allow(clippy::disallowed_methods, reason = "blocking API")]
fn read_source(source: &str, directory: &Path) -> io::Result<String> {
    match source.split_once(':') {
        Some(("file", path)) => {
            text_file::read_limited(File::open(directory.join(path))?, MAX_VALUE_BYTES)
        }
        // The error of a variable that is not Unicode would quote it.
        Some(("env", name)) => {
            env::var(name).map_err(|_| io::Error::other("the variable is not set"))
        }
        _ => Err(io::ErrorKind::InvalidInput.into()),
    }
}

/// Returns the source that `{file: PATH}` or `{env: NAME}` names, or `None` for any other value.
pub(crate) fn source_of(reference: &Value) -> Option<String> {
    let (kind, name) = reference
        .as_object()
        .filter(|map| map.len() == 1)?
        .iter()
        .next()?;
    if kind != "file" && kind != "env" {
        return None;
    }

    let name = name.as_str()?;
    Some(format!("{kind}:{name}"))
}
