//! Matches file names across Unicode normalization forms.
//!
//! `Ü` can be one code point (NFC) or two (NFD). macOS clients send NFD for files that most disks
//! store as NFC.

use std::{
    ffi::OsStr,
    path::{Path, PathBuf},
};

use cap_std::fs::Dir;
use unicode_normalization::UnicodeNormalization;

/// Returns `path` with each component in the form in which it exists on disk. Missing components
/// are unchanged.
pub(crate) fn match_unicode_form_on_disk(dir: &Dir, path: &Path) -> PathBuf {
    if path.to_str().is_none_or(str::is_ascii) {
        return path.to_owned();
    }

    let mut resolved = PathBuf::new();
    for name in path {
        resolved = join_as_on_disk(dir, &resolved, name);
    }
    resolved
}

/// Appends `name` to `parent`, in another normalization form if only that one exists.
fn join_as_on_disk(dir: &Dir, parent: &Path, name: &OsStr) -> PathBuf {
    let requested = parent.join(name);
    let Some(name) = name.to_str() else {
        return requested;
    };
    if name.is_ascii() || dir.symlink_metadata(&requested).is_ok() {
        return requested;
    }

    [name.nfc().collect::<String>(), name.nfd().collect()]
        .into_iter()
        .map(|variant| parent.join(variant))
        .find(|path| dir.symlink_metadata(path).is_ok())
        .unwrap_or(requested)
}
