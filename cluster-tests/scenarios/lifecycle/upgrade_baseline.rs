//! Checks that this version can read the data and messages of the pinned baseline in
//! `upgrade/releases/0.1.0`.
//!
//! With `WARREN_REPIN` set, each test first replaces its files with the output of this version. See
//! `upgrade/README.md`.

use std::{
    env, fs,
    path::{Path, PathBuf},
};

mod cluster;
mod data_dirs;
mod messages;
mod schema;

const ADVICE: &str = "see cluster-tests/upgrade/README.md";

fn baseline_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("upgrade/releases/0.1.0")
        .join(name)
}

fn is_repinning() -> bool {
    env::var_os("WARREN_REPIN").is_some()
}

/// Reads a baseline file. When re-pinning, writes `current` to the file first.
fn pinned_text(name: &str, current: &str) -> String {
    if is_repinning() {
        fs::write(baseline_path(name), current).unwrap();
    }
    fs::read_to_string(baseline_path(name)).unwrap()
}
