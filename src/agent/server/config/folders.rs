//! Parses the `folders` section of the config file.

use std::{collections::BTreeMap, path::PathBuf};

use serde::Serializer;
use serde_json::json;
use warren_core::{
    fields::{Fields, write_size},
    id::Name,
};
use warren_files::{Bounds, Folder};

pub(super) fn read(section: Fields<'_>) -> BTreeMap<Name, Folder> {
    let problems = section.problems();
    let mut folders = BTreeMap::new();
    for (key, value) in section.entries() {
        let place = format!("folders.{key}");
        let name = key.parse::<Name>().map_err(|error| problems.note(place.clone(), error)).ok();
        let mut fields = Fields::at(place, value, problems);
        let path = PathBuf::from(fields.text("path").unwrap_or_default());
        if !path.is_absolute() {
            fields.note("path", "expected an absolute path, such as /srv/invoices");
        }
        let write = fields.flag("writable").unwrap_or_default();
        let bounds = Bounds {
            max_file_size: fields.size("max_file_size"),
            min_free_space: fields.size("min_free_space"),
        };
        if cfg!(not(unix)) && bounds.min_free_space.is_some() {
            fields.note("min_free_space", "not supported on Windows; use a disk quota instead");
        }
        fields.finish();
        if let Some(name) = name {
            folders.insert(name, Folder { path, write, bounds, protected: Vec::new() });
        }
    }
    folders
}

/// Serializes the settings in the form that the config file uses.
pub(super) fn serialize<S: Serializer>(
    folders: &BTreeMap<Name, Folder>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let told = |folder: &Folder| {
        json!({
            "path": folder.path,
            "writable": folder.write,
            "max_file_size": folder.bounds.max_file_size.map(write_size),
            "min_free_space": folder.bounds.min_free_space.map(write_size),
        })
    };
    serializer.collect_map(folders.iter().map(|(name, folder)| (name.to_string(), told(folder))))
}
