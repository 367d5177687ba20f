//! Parses the `folders` section of the config file.

use std::{collections::BTreeMap, path::PathBuf};

use serde::Serializer;
use serde_json::json;
use warren_core::{
    config_reader::{SectionReader, format_size},
    id::Name,
};
use warren_files::{FolderConfig, WriteLimits};

pub(super) fn read_folders(section: SectionReader<'_>) -> BTreeMap<Name, FolderConfig> {
    let problems = section.problems();
    let mut folders = BTreeMap::new();
    for (key, value) in section.entries() {
        let key_path = format!("folders.{key}");
        let name = key.parse::<Name>().map_err(|error| problems.report(key_path.clone(), error)).ok();
        let mut fields = SectionReader::at_path(key_path, value, problems);
        let path = PathBuf::from(fields.string("path").unwrap_or_default());
        if !path.is_absolute() {
            fields.report("path", "expected an absolute path, such as /srv/invoices");
        }
        let writable = fields.boolean("writable").unwrap_or_default();
        let limits = WriteLimits {
            max_file_size: fields.byte_size("max_file_size"),
            min_free_space: fields.byte_size("min_free_space"),
        };
        if cfg!(not(unix)) && limits.min_free_space.is_some() {
            fields.report("min_free_space", "not supported on Windows; use a disk quota instead");
        }
        fields.finish();
        if let Some(name) = name {
            folders.insert(name, FolderConfig { path, writable, limits, protected: Vec::new() });
        }
    }
    folders
}

/// Serializes the settings in the form that the config file uses.
pub(super) fn serialize<S: Serializer>(
    folders: &BTreeMap<Name, FolderConfig>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let describe = |folder: &FolderConfig| {
        json!({
            "path": folder.path,
            "writable": folder.writable,
            "max_file_size": folder.limits.max_file_size.map(format_size),
            "min_free_space": folder.limits.min_free_space.map(format_size),
        })
    };
    serializer.collect_map(folders.iter().map(|(name, folder)| (name.to_string(), describe(folder))))
}
