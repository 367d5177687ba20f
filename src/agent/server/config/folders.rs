//! The `folders` section of the config file.

use std::{collections::BTreeMap, path::Path};

use warren_core::{config_section, id::Name, settings::config_schema::ByteSize};
use warren_files::{FolderConfig, WriteLimits};

config_section! {
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub(crate) struct FolderSection {
        /// Directory to share as a [folder](../guides/folders.md).
        #[key(required = "an absolute path, such as /srv/invoices", check = check_absolute)]
        // The installer would resolve a `PathBuf`, and share a directory that nobody named.
        path: String,
        /// Allow callers to write to the folder.
        #[key(default = false)]
        writable: bool,
        /// Maximum size of an uploaded file.
        max_file_size: Option<ByteSize>,
        /// Minimum disk space that must remain free after an upload. Not supported on Windows.
        #[key(check = require_unix)]
        min_free_space: Option<ByteSize>,
    }
}

fn check_absolute(path: &str) -> Result<(), String> {
    if Path::new(path).is_absolute() {
        Ok(())
    } else {
        Err("expected an absolute path, such as /srv/invoices".into())
    }
}

fn require_unix(_: &str) -> Result<(), String> {
    if cfg!(unix) {
        Ok(())
    } else {
        Err("not supported on Windows; use a disk quota instead".into())
    }
}

pub(super) fn build_folders(
    sections: &BTreeMap<Name, FolderSection>,
) -> BTreeMap<Name, FolderConfig> {
    let mut folders = BTreeMap::new();
    for (
        name,
        FolderSection {
            path,
            writable,
            max_file_size,
            min_free_space,
        },
    ) in sections.clone()
    {
        let limits = WriteLimits {
            max_file_size: max_file_size.map(|size| size.0),
            min_free_space: min_free_space.map(|size| size.0),
        };
        folders.insert(
            name,
            FolderConfig {
                path: path.into(),
                writable,
                limits,
                protected: Vec::new(),
            },
        );
    }
    folders
}
