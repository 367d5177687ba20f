//! Ready files, which tell scripts and tests that a process is ready and which addresses it listens on.

use std::{
    fs, io,
    path::{Path, PathBuf},
    process,
};

use anyhow::Context;
use serde::Serialize;

/// Removes the ready file if it exists, such as a stale one from a previous run.
pub(crate) fn remove(path: &Path) -> anyhow::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("failed to remove stale ready file `{}`", path.display()))
        }
        _ => Ok(()),
    }
}

/// Atomically writes `contents` as one line of JSON.
pub(crate) fn write(path: &Path, contents: &impl Serialize) -> anyhow::Result<()> {
    let text = serde_json::to_string(contents).context("failed to serialize the ready file")?;
    let temp = temp_path(path);
    fs::write(&temp, text + "\n")
        .and_then(|()| fs::rename(&temp, path))
        .with_context(|| format!("failed to write ready file `{}`", path.display()))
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
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "no temporary file remains");
    }

    #[test]
    fn write_error_names_the_path() {
        let error = write(Path::new("/nowhere/ready"), &1).unwrap_err();
        assert!(error.to_string().contains("`/nowhere/ready`"), "{error}");
    }
}
