//! For Windows, where nothing is measured: all values are unknown, and no verdict depends on them.

use std::path::Path;

pub(super) fn cpu() -> Option<(u64, u64)> {
    None
}

pub(super) fn memory() -> Option<(u64, u64)> {
    None
}

pub(super) fn files() -> Option<(u64, u64)> {
    None
}

pub(crate) fn disk(_data_dir: &Path) -> Option<(u64, u64)> {
    None
}

/// 0 means unknown.
pub(crate) fn resident_bytes() -> u64 {
    0
}
