//! Keeps the signed proofs of the group's revocations, for a gateway whose store has forgotten
//! them.
//!
//! The proofs are opaque to the agent. The file has one per line in Base64, newest first.

use std::{collections::BTreeSet, fs, io, path::Path};

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use parking_lot::Mutex;
use warren_identity::owner_only_file;

const MAX_STORED: usize = 4_096;
/// Maximum number of proofs in a request or a response.
const MAX_PER_MESSAGE: usize = 1_024;
const MAX_PROOF_BYTES: usize = 128;

/// Serializes the updates from several gateways.
static FILE_LOCK: Mutex<()> = Mutex::new(());

/// Adds the `received` proofs to the file, and returns the stored ones that are not among them.
/// Blocks on file I/O. An error is only logged, because the gateway sends the proofs again.
#[allow(clippy::disallowed_methods, reason = "blocking API")]
pub(crate) fn exchange(path: &Path, received: &[Bytes]) -> Vec<Bytes> {
    let _guard = FILE_LOCK.lock();
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        // Writing now would lose the proofs that no gateway has anymore.
        Err(error) => {
            tracing::warn!(%error, "failed to read the proofs of revocation");
            return Vec::new();
        }
    };

    // A damaged line must not cost the others.
    let text = String::from_utf8_lossy(&bytes);
    let stored: BTreeSet<&str> = text.lines().collect();

    let received: Vec<String> = received
        .iter()
        .take(MAX_PER_MESSAGE)
        .filter(|proof| proof.len() <= MAX_PROOF_BYTES)
        .map(|proof| STANDARD.encode(proof))
        .collect();
    let on_gateway: BTreeSet<&str> = received.iter().map(String::as_str).collect();
    let only_here: Vec<&str> = text
        .lines()
        .filter(|line| !on_gateway.contains(line))
        .collect();

    if !on_gateway.is_subset(&stored) {
        let lines: Vec<&str> = received
            .iter()
            .map(String::as_str)
            .chain(only_here.iter().copied())
            .take(MAX_STORED)
            .collect();
        if let Err(error) = owner_only_file::write_private(path, lines.join("\n").as_bytes()) {
            tracing::warn!(%error, "failed to save the proofs of revocation");
        }
    }

    only_here
        .iter()
        .take(MAX_PER_MESSAGE)
        .filter_map(|line| STANDARD.decode(line).ok())
        .map(Bytes::from)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proofs_that_the_gateway_omits_are_returned() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("revocations");
        let proofs = ["one", "two"].map(Bytes::from);
        assert!(exchange(&path, &proofs[..1]).is_empty());
        assert_eq!(exchange(&path, &proofs[1..]), proofs[..1]);
        assert!(exchange(&path, &proofs).is_empty());
        assert_eq!(exchange(&path, &[]).len(), 2);
    }

    #[test]
    fn damaged_line_does_not_cost_the_other_proofs() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("proofs");
        fs::write(
            &path,
            [STANDARD.encode("old").as_bytes(), b"\n\xff"].concat(),
        )
        .unwrap();
        assert_eq!(exchange(&path, &["new".into()]), ["old"]);
        assert_eq!(exchange(&path, &[]), ["new", "old"]);
    }
}
