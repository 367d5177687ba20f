//! The `folders` section of the config file.

use std::{collections::BTreeMap, path::PathBuf};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_core::{
    id::Name,
    settings::{config_reader::SectionReader, config_schema::ByteSize},
};
use warren_files::{FolderConfig, WriteLimits};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(
    deny_unknown_fields,
    expecting = "a directory to share, such as {path: /srv/invoices}"
)]
pub struct FolderSection {
    /// Directory to share as a [folder](../guides/folders.md).
    // With the format `path`, the installer would resolve it, and share a directory that nobody
    // named.
    path: PathBuf,
    /// Allow callers to write to the folder.
    #[serde(default)]
    writable: bool,
    /// Maximum size of an uploaded file.
    max_file_size: Option<ByteSize>,
    /// Minimum disk space that must remain free after an upload. Not supported on Windows.
    min_free_space: Option<ByteSize>,
}

pub(super) fn build_folders(
    root: &SectionReader<'_>,
    sections: &BTreeMap<Name, FolderSection>,
) -> BTreeMap<Name, FolderConfig> {
    let mut folders = BTreeMap::new();
    for (name, section) in sections {
        if !section.path.is_absolute() {
            root.report(
                &format!("folders.{name}.path"),
                "expected an absolute path, such as /srv/invoices",
            );
        }
        if section.min_free_space.is_some() && !cfg!(unix) {
            root.report(
                &format!("folders.{name}.min_free_space"),
                "not supported on Windows; use a disk quota instead",
            );
        }

        let limits = WriteLimits {
            max_file_size: section.max_file_size.map(|size| size.0),
            min_free_space: section.min_free_space.map(|size| size.0),
        };
        let folder = FolderConfig {
            path: section.path.clone(),
            writable: section.writable,
            limits,
            protected: Vec::new(),
        };
        folders.insert(name.clone(), folder);
    }
    folders
}
