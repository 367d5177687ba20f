//! The site keys that this user has sealed secrets for, in `site-keys.yaml` beside the contexts.

use std::{collections::BTreeMap, fs, io, path::PathBuf};

use anyhow::Context as _;
use warren_identity::keyfile;

use crate::{context, exit::Failure};

/// The group's id and the public half of the site's key, by the gateway and the group's name as it was typed. A gateway could
/// make up an id, but not what was typed.
#[derive(Debug)]
pub(crate) struct Pins {
    path: PathBuf,
    keys: BTreeMap<String, String>,
}

impl Pins {
    pub(crate) fn load() -> anyhow::Result<Self> {
        let path = context::path()?.with_file_name("site-keys.yaml");
        let unusable =
            || Failure::usage(format!("failed to read pinned site keys from `{}`", path.display()));
        let keys = match fs::read_to_string(&path) {
            Ok(text) => serde_saphyr::from_str(&text).map_err(|error| unusable().because(error))?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeMap::new(),
            Err(error) => return Err(unusable().because(error).into()),
        };
        Ok(Self { path, keys })
    }

    /// Whether `key` is the known one; `None` for the first.
    pub(crate) fn check(&self, place: &str, key: &str) -> Option<bool> {
        self.keys.get(place).map(|known| known == key)
    }

    pub(crate) fn keep(&mut self, place: &str, key: &str) -> anyhow::Result<()> {
        self.keys.insert(place.to_owned(), key.to_owned());
        if let Some(folder) = self.path.parent() {
            fs::create_dir_all(folder)
                .with_context(|| format!("failed to create directory `{}`", folder.display()))?;
        }
        keyfile::write_private(&self.path, serde_saphyr::to_string(&self.keys)?.as_bytes())?;
        Ok(())
    }
}
