//! Which files in a folder belong to an agent. So a misspelt path does not delete other files.

use std::{fs, io, path::Path};

/// Prefixes of files that an agent or its group makes.
const OURS: [&str; 3] = ["agent.", "peer.", "group."];
/// Other files of an agent.
const WHOLE: [&str; 5] = ["ca-bundle.pem", "boot-id", "pending-approval", "left-group", "leave-requested"];

/// Whether everything in `folder` belongs to an agent. Also true if the folder does not exist.
pub fn is_agents(folder: &Path) -> io::Result<bool> {
    let entries = match fs::read_dir(folder) {
        Ok(entries) => entries.collect::<Result<Vec<_>, _>>()?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
        Err(error) => return Err(error),
    };
    Ok(entries.iter().all(|entry| entry.file_name().to_str().is_some_and(is_ours)))
}

fn is_ours(name: &str) -> bool {
    // A file's new content is first written to a draft beside it, which a crash may leave behind.
    let draft = name.strip_suffix(".new").and_then(|name| name.rsplit_once('.')).map(|(name, _)| name);
    OURS.iter().any(|begin| name.starts_with(begin)) || WHOLE.contains(&draft.unwrap_or(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The table in `identity.rs` lists the files of an identity.
    #[test]
    fn every_file_of_an_agent_is_known() {
        let table = include_str!("identity.rs").lines().filter_map(|line| line.strip_prefix("//! | `"));
        let names = table.flat_map(|row| row.split_once(" | ").unwrap().0.split('`'));
        let names: Vec<_> = names.filter(|name| name.chars().any(char::is_alphabetic)).collect();
        assert!(
            names.len() > 8 && names.contains(&"pending-approval") && names.contains(&"peer.address"),
            "{names:?}"
        );
        for name in names {
            assert!(is_ours(name) && is_ours(&format!("{name}.7sFq-x_A.new")), "{name}");
        }
        for name in ["photos", "boot-id.ini", "pending-approval.txt", "photos.7sFq-x_A.new", ".new"] {
            assert!(!is_ours(name), "{name}");
        }
    }
}
