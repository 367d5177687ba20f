//! Ready files, which tell scripts and tests that a process is ready and which addresses it listens
//! on.

use std::{
    fs, io,
    path::{Path, PathBuf},
    process,
    time::Duration,
};

use anyhow::Context;
use serde::Serialize;
use tokio::time::sleep;
use warren_identity::owner_only_file::is_disk_unwritable;
use warren_net::offload;

use crate::files::if_exists;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Removes the ready file if it exists, such as a stale one from a previous run.
#[allow(clippy::disallowed_methods, reason = "blocking API")]
pub fn remove(path: &Path) -> anyhow::Result<()> {
    if_exists(fs::remove_file(path))
        .with_context(|| format!("failed to remove stale ready file `{}`", path.display()))?;
    Ok(())
}

/// Atomically writes `contents` as one line of JSON.
#[allow(clippy::disallowed_methods, reason = "blocking API")]
pub fn write(path: &Path, contents: &impl Serialize) -> anyhow::Result<()> {
    let text = serde_json::to_string(contents).context("failed to serialize the ready file")?;
    let temp = temp_path(path);
    let written = fs::write(&temp, text + "\n").and_then(|()| fs::rename(&temp, path));
    if written.is_err() {
        // A full disk leaves an empty file behind.
        drop(fs::remove_file(&temp));
    }
    written.with_context(|| format!("failed to write ready file `{}`", path.display()))
}

/// Like [`write()`], but keeps trying while the disk is full or read-only, which must not stop a
/// server.
pub async fn write_when_possible(path: &Path, contents: &impl Serialize) -> anyhow::Result<()> {
    let contents = serde_json::to_value(contents)?;

    let mut has_warned = false;
    loop {
        let path = path.to_owned();
        let contents = contents.clone();
        match offload!(write(&path, &contents)).await {
            Err(error) if is_unwritable(&error) => {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(
                        error = format!("{error:#}"),
                        "failed to update the ready file, retrying"
                    );
                }
            }
            result => return result,
        }

        sleep(RETRY_INTERVAL).await;
    }
}

/// Whether an error from this module means that the file's directory exists but cannot be written.
pub fn is_unwritable(error: &anyhow::Error) -> bool {
    let cause = error.downcast_ref::<io::Error>();
    cause.is_some_and(|cause| {
        is_disk_unwritable(cause) || cause.kind() == io::ErrorKind::PermissionDenied
    })
}

/// Returns a temporary path in the same directory that is unique to this process.
fn temp_path(path: &Path) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(format!(".{}.tmp", process::id()));
    path.with_file_name(name)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn write_leaves_complete_file_and_no_temp_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("gateway.ready");
        remove(&path).unwrap();
        fs::write(&path, "old").unwrap();
        remove(&path).unwrap();
        assert!(!path.exists());
        write(&path, &json!({"id": "gwy-1", "metrics": null})).unwrap();
        let read: Value = serde_json::from_str(&fs::read_to_string(&path).unwrap()).unwrap();
        assert_eq!(read["id"], "gwy-1");
        assert_eq!(
            fs::read_dir(dir.path()).unwrap().count(),
            1,
            "no temporary file remains"
        );
    }

    #[test]
    fn write_error_names_the_path() {
        let error = write(Path::new("/nowhere/ready"), &1).unwrap_err();
        assert!(error.to_string().contains("`/nowhere/ready`"), "{error}");
    }
}
