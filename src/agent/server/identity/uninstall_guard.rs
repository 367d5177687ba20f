//! Recognizes the files that an agent owns, so that uninstalling with a mistyped path deletes
//! nothing else.

use std::{fs, io, path::Path};

use super::{
    CA_BUNDLE_FILE, INSTANCE_FILE, LEAVE_REQUEST_FILE, LEFT_GROUP_FILE, PENDING_APPROVAL_FILE,
};

/// Name prefixes of the files that an agent or its Raft store creates.
const OWNED_PREFIXES: [&str; 4] = ["agent.", "audit.", "peer.", "group."];
/// Full names of an agent's other files.
const OWNED_NAMES: [&str; 9] = [
    CA_BUNDLE_FILE,
    INSTANCE_FILE,
    PENDING_APPROVAL_FILE,
    LEFT_GROUP_FILE,
    LEAVE_REQUEST_FILE,
    "lock",
    "upgrade.json",
    "gateways.json",
    "secrets.counters",
];

/// Returns whether every entry in `dir` belongs to an agent. Also true if `dir` does not exist.
///
/// # Errors
///
/// Fails if the directory exists but cannot be listed.
#[allow(clippy::disallowed_methods, reason = "blocking API")]
pub fn contains_only_agent_files(dir: &Path) -> io::Result<bool> {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries.collect::<Result<Vec<_>, _>>()?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
        Err(error) => return Err(error),
    };
    Ok(entries
        .iter()
        .all(|entry| entry.file_name().to_str().is_some_and(is_agent_file)))
}

fn is_agent_file(name: &str) -> bool {
    // Files are replaced through a temporary file (`NAME.RANDOM.new`), which a crash can leave
    // behind.
    let temp_target = name
        .strip_suffix(".new")
        .and_then(|name| name.rsplit_once('.'))
        .map(|(name, _)| name);
    OWNED_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        || OWNED_NAMES.contains(&temp_target.unwrap_or(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks against the table of files in the header of `identity.rs`.
    #[test]
    fn documented_data_files_are_recognized() {
        let table = include_str!("../identity.rs")
            .lines()
            .filter_map(|line| line.strip_prefix("//! | `"));
        let names = table.flat_map(|row| row.split_once(" | ").unwrap().0.split('`'));
        let names: Vec<_> = names
            .filter(|name| name.chars().any(char::is_alphabetic))
            .collect();
        assert!(
            names.len() > 8
                && names.contains(&"pending-approval")
                && names.contains(&"peer.address"),
            "{names:?}"
        );
        for name in names {
            assert!(
                is_agent_file(name) && is_agent_file(&format!("{name}.7sFq-x_A.new")),
                "{name}"
            );
        }
        for name in [
            "photos",
            "boot-id.ini",
            "pending-approval.txt",
            "photos.7sFq-x_A.new",
            ".new",
        ] {
            assert!(!is_agent_file(name), "{name}");
        }
    }
}
