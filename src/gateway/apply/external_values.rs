//! Reads the files and environment variables that a document refers to. Only the process that has
//! read the document does this, so an API client cannot make a gateway read anything.

use std::{
    env, fmt,
    fs::File,
    io,
    path::{Path, PathBuf},
};

use serde_json::Value;
use warren_api::v1::ExternalValue;
use warren_core::settings::config_reader::parse_yaml;
use warren_fs::text_file;

/// Maximum size of a token or key file, in bytes.
const MAX_VALUE_BYTES: u64 = 64 << 10;

/// Where a value that a document refers to is kept.
#[derive(Debug, Clone)]
pub enum ExternalSource {
    /// A file, with its path as the document has it.
    File(PathBuf),
    /// The environment variable with this name.
    Env(String),
}

impl ExternalSource {
    /// Parses `{file: PATH}` or `{env: NAME}`. Returns `None` for any other value.
    pub(crate) fn from_reference(reference: &Value) -> Option<Self> {
        let map = reference.as_object()?;
        if map.len() != 1 {
            return None;
        }

        let (kind, name) = map.iter().next()?;
        let name = name.as_str()?;
        match kind.as_str() {
            "file" => Some(Self::File(name.into())),
            "env" => Some(Self::Env(name.to_owned())),
            _ => None,
        }
    }

    #[allow(clippy::disallowed_methods, reason = "blocking API")]
    fn read(&self, directory: &Path) -> io::Result<String> {
        match self {
            Self::File(path) => {
                text_file::read_limited(File::open(directory.join(path))?, MAX_VALUE_BYTES)
            }
            // The error of a variable that is not Unicode would quote it.
            Self::Env(name) => env::var(name).map_err(|error| {
                io::Error::other(match error {
                    env::VarError::NotPresent => "the variable is not set",
                    env::VarError::NotUnicode(_) => "the variable is not valid UTF-8",
                })
            }),
        }
    }
}

/// Writes the form that [`ExternalValue::source`] has in the API.
impl fmt::Display for ExternalSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => write!(f, "file:{}", path.display()),
            Self::Env(name) => write!(f, "env:{name}"),
        }
    }
}

/// Returns the source of each token, key and webhook value that `document` refers to.
///
/// Invalid YAML has no sources. The gateway parses the document again when it plans the changes, and
/// reports the syntax error then.
pub fn list_external_sources(document: &str) -> Vec<ExternalSource> {
    let Ok(root) = parse_yaml("document", document) else {
        return Vec::new();
    };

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
        .filter_map(ExternalSource::from_reference)
        .collect()
}

/// Returns the values of a mapping, or nothing if `section` is not one.
fn entries_of(section: &Value) -> impl Iterator<Item = &Value> {
    section.as_object().into_iter().flat_map(|map| map.values())
}

/// Reads each of `sources`. Relative paths start at `directory`, and surrounding whitespace is
/// removed.
pub fn read_external_values(sources: &[ExternalSource], directory: &Path) -> Vec<ExternalValue> {
    let values = sources.iter().map(|source| {
        let (value, error) = match source.read(directory) {
            Ok(value) => (value.trim().to_owned(), String::new()),
            Err(error) => (String::new(), error.to_string()),
        };
        ExternalValue {
            source: source.to_string(),
            value,
            error,
        }
    });
    values.collect()
}
