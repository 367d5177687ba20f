//! Matches file names across Unicode normalization forms.
//!
//! `Ü` can be one code point (NFC) or two (NFD). macOS clients send NFD for files that most disks store as
//! NFC.

use std::path::{Path, PathBuf};

use cap_std::fs::Dir;
use unicode_normalization::UnicodeNormalization;

/// Returns `path` with each component in the form in which it exists on disk. Missing components are
/// unchanged.
pub(crate) fn on_disk(dir: &Dir, path: &Path) -> PathBuf {
    if path.to_str().is_none_or(str::is_ascii) {
        return path.to_owned();
    }
    let mut found = PathBuf::new();
    for name in path {
        let asked = found.join(name);
        let others = name.to_str().filter(|name| !name.is_ascii()).map(|name| {
            [name.nfc().collect::<String>(), name.nfd().collect()].map(|spelled| found.join(spelled))
        });
        let is_there = |path: &PathBuf| dir.symlink_metadata(path).is_ok();
        found = match others {
            Some(others) if !is_there(&asked) => others.into_iter().find(is_there).unwrap_or(asked),
            _ => asked,
        };
    }
    found
}
