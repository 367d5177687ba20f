//! Matches file names across Unicode normalization forms.
//!
//! `Ü` can be one code point (NFC) or two (NFD). macOS clients send NFD for files that most disks
//! store as NFC.

use std::path::{Path, PathBuf};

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
        let requested = resolved.join(name);
        let variants = name.to_str().filter(|name| !name.is_ascii()).map(|name| {
            [name.nfc().collect::<String>(), name.nfd().collect()]
                .map(|variant| resolved.join(variant))
        });
        let exists = |path: &PathBuf| dir.symlink_metadata(path).is_ok();
        resolved = match variants {
            Some(variants) if !exists(&requested) => {
                variants.into_iter().find(exists).unwrap_or(requested)
            }
            _ => requested,
        };
    }
    resolved
}
