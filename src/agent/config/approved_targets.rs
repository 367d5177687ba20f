//! The targets that a site has approved with `warren agent allow`, for an agent whose allow list is
//! not in a config file.
//!
//! An allow list in the config file is always complete, so that reading the file is enough to review
//! it. A list from a flag, a variable or the quick start cannot be edited while the agent runs, so
//! the data directory holds the additions to it.

use std::{
    io,
    path::{Path, PathBuf},
};

use warren_core::net::destination::DestinationPattern;
use warren_fs::text_file;
use warren_identity::owner_only_file::write_private;

/// Returns the path of the file, which has one pattern on each line.
pub fn path(data_dir: &Path) -> PathBuf {
    data_dir.join("agent.allow")
}

/// Returns the approved patterns, or none if there is no file.
///
/// # Errors
///
/// Fails if the file cannot be read, or if a line is not a pattern.
pub fn load(data_dir: &Path) -> io::Result<Vec<DestinationPattern>> {
    // The agent reports an unusable data directory with a better message.
    if !path(data_dir).exists() {
        return Ok(Vec::new());
    }

    let text = text_file::read(path(data_dir))?;
    text.split_whitespace()
        .map(|pattern| pattern.parse().map_err(io::Error::other))
        .collect()
}

/// Durably replaces the approved patterns.
///
/// # Errors
///
/// Fails if the file cannot be written.
pub fn store(data_dir: &Path, patterns: &[DestinationPattern]) -> io::Result<()> {
    let text: String = patterns.iter().map(|it| format!("{it}\n")).collect();
    write_private(&path(data_dir), text.as_bytes()).map_err(io::Error::other)
}
