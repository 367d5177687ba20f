//! Saved gateway connections (contexts), stored in `~/.config/warren/config.yaml`.
//! `XDG_CONFIG_HOME`, or `APPDATA` on Windows, overrides the directory.

#![allow(clippy::disallowed_methods, reason = "blocking API")]

use std::{
    collections::BTreeMap,
    env, fs,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use warren_core::settings::config_reader::{ConfigError, KeyOverrides};
use warren_fs::text_file;
use warren_identity::owner_only_file;
use warren_terminal::{
    exit::{CliError, OrUsage},
    files::if_exists,
};

/// The contents of the context file. It may contain tokens, so only its owner can read it.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContextFile {
    /// The context that is used by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub current: Option<String>,
    pub contexts: BTreeMap<String, SavedContext>,
}

/// The connection settings for one gateway.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(
    deny_unknown_fields,
    expecting = "the gateway URL, such as {api: https://gateway.example.com}"
)]
pub struct SavedContext {
    /// The gateway's URL, such as `https://gateway.example.com`.
    pub api: String,
    /// A bearer token, or `@FILE` to read it from a file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// Path of the PEM CA certificate. `None` uses the system's roots.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca: Option<PathBuf>,
}

impl ContextFile {
    /// Reads the file. A missing file is treated as empty.
    pub fn load(path: &Path) -> anyhow::Result<Self> {
        let message = format!("failed to read context file `{}`", path.display());
        let Some(text) = if_exists(text_file::read_own(path)).or_usage(message)? else {
            return Ok(Self::default());
        };
        Ok(Self::parse(&path.display().to_string(), &text)?)
    }

    /// Reads the file at its usual [`path`].
    pub(crate) fn load_default() -> anyhow::Result<Self> {
        Self::load(&path()?)
    }

    fn parse(origin: &str, text: &str) -> Result<Self, ConfigError> {
        KeyOverrides::default().read_file(origin, text, |root| root.read())
    }

    /// Atomically replaces the file, creating its directory if necessary.
    pub fn save(&self, path: &Path) -> anyhow::Result<()> {
        let dir = path.parent().unwrap_or(Path::new("."));
        fs::create_dir_all(dir)
            .with_context(|| format!("failed to create directory `{}`", dir.display()))?;
        let text = serde_saphyr::to_string(self).context("failed to serialize the context file")?;
        owner_only_file::write_private(path, text.as_bytes())?;
        Ok(())
    }

    /// Returns the context called `name`, or else the current one, if any. Fails if that context
    /// does not exist.
    pub fn select(&self, name: Option<&str>) -> Result<Option<&SavedContext>, CliError> {
        let Some(name) = name.or(self.current.as_deref()) else {
            return Ok(None);
        };

        match self.contexts.get(name) {
            Some(context) => Ok(Some(context)),
            None if self.contexts.is_empty() => Err(CliError::usage(format!(
                "context `{name}` not found; create it with `warren login URL --context {name}`"
            ))),
            None => {
                let available: Vec<_> = self.contexts.keys().map(String::as_str).collect();
                Err(CliError::usage(format!(
                    "context `{name}` not found; available contexts: {}",
                    available.join(", ")
                )))
            }
        }
    }
}

/// Returns the path of the context file.
pub fn path() -> Result<PathBuf, CliError> {
    let dir = find_config_dir().ok_or_else(|| {
        CliError::usage(
            "failed to locate the config directory; set XDG_CONFIG_HOME or HOME (APPDATA on Windows)",
        )
    })?;
    Ok(dir.join("warren").join("config.yaml"))
}

fn find_config_dir() -> Option<PathBuf> {
    if let Some(dir) = path_from_env("XDG_CONFIG_HOME") {
        return Some(dir);
    }
    if cfg!(windows)
        && let Some(dir) = path_from_env("APPDATA")
    {
        return Some(dir);
    }
    Some(path_from_env("HOME")?.join(".config"))
}

fn path_from_env(name: &str) -> Option<PathBuf> {
    env::var_os(name)
        .filter(|value| !value.is_empty())
        .map(PathBuf::from)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn two_contexts() -> ContextFile {
        let context = |api: &str| SavedContext {
            api: api.into(),
            token: Some("@/t".into()),
            ca: None,
        };
        let contexts = BTreeMap::from([
            ("a".into(), context("https://a")),
            ("b".into(), context("https://b")),
        ]);
        ContextFile {
            current: Some("b".into()),
            contexts,
        }
    }

    #[test]
    fn saved_file_round_trips_and_is_private() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("deep/config.yaml");
        assert_eq!(ContextFile::load(&path).unwrap(), ContextFile::default());
        two_contexts().save(&path).unwrap();
        assert_eq!(ContextFile::load(&path).unwrap(), two_contexts());
        assert_eq!(
            fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );
    }

    #[test]
    fn named_context_overrides_current() {
        let contexts = two_contexts();
        assert_eq!(
            contexts.select(Some("a")).unwrap().unwrap().api,
            "https://a"
        );
        assert_eq!(contexts.select(None).unwrap().unwrap().api, "https://b");
        assert_eq!(ContextFile::default().select(None).unwrap(), None);
        let message = contexts.select(Some("c")).unwrap_err().to_string();
        assert_eq!(message, "context `c` not found; available contexts: a, b");
    }

    #[test]
    fn misspelled_key_is_reported_with_its_line_and_without_the_token() {
        let error = ContextFile::parse(
            "config.yaml",
            "contexts:\n  a:\n    api: https://a\n    tokn: hush\n",
        );
        assert_eq!(
            error.unwrap_err().to_string(),
            "config.yaml: 1 error\n  line 4: contexts.a.tokn: unknown key, did you mean `token`?"
        );
    }

    #[test]
    fn invalid_file_is_a_config_error() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.yaml");
        fs::write(&path, "contexts: 3\n").unwrap();
        let error = ContextFile::load(&path).unwrap_err();
        assert!(error.is::<ConfigError>(), "{error}");
    }
}
