//! Reads and atomically writes files that only their owner may access.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Read, Write},
    path::{Path, PathBuf},
};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use thiserror::Error;
use zeroize::Zeroizing;

use crate::{permissions, random::random};

/// Maximum size of a private file, in bytes.
pub const MAX_FILE_BYTES: u64 = 1024 * 1024;

/// An error in reading or writing a private file.
#[derive(Debug, Error)]
pub enum KeyFileError {
    #[error("`{}` is accessible to other users (mode {mode:03o}); run `chmod 600` on the file", path.display())]
    InsecurePermissions { path: PathBuf, mode: u32 },
    #[error("`{}` is not a regular file", path.display())]
    NotAFile { path: PathBuf },
    #[error("`{}` is too large to be a key file (the limit is {MAX_FILE_BYTES} bytes)", path.display())]
    TooLarge { path: PathBuf },
    #[error("failed to {operation} `{}`", path.display())]
    Io {
        operation: &'static str,
        path: PathBuf,
        source: io::Error,
    },
}

/// Reads a private file, or returns `None` if it does not exist.
///
/// # Errors
///
/// Fails if the file is unreadable, is not a regular file or exceeds [`MAX_FILE_BYTES`]. On Unix,
/// also fails if other users have access, because the key may have leaked (see
/// [`permissions::insecure_key_mode`]).
pub fn read_private(path: &Path) -> Result<Option<Zeroizing<Vec<u8>>>, KeyFileError> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(io_error("open", path, error)),
    };

    // Check the open file rather than the path, which could be replaced after the check.
    let metadata = file
        .metadata()
        .map_err(|error| io_error("stat", path, error))?;
    if !metadata.is_file() {
        return Err(KeyFileError::NotAFile {
            path: path.to_owned(),
        });
    }
    if let Some(mode) = permissions::insecure_key_mode(&file, &metadata) {
        return Err(KeyFileError::InsecurePermissions {
            path: path.to_owned(),
            mode,
        });
    }

    // Allocate once: reallocation would leave copies of the key in freed memory.
    let capacity = metadata.len().min(MAX_FILE_BYTES) + 1;
    let mut bytes = Zeroizing::new(Vec::with_capacity(
        usize::try_from(capacity).unwrap_or_default(),
    ));
    file.take(MAX_FILE_BYTES + 1)
        .read_to_end(&mut bytes)
        .map_err(|error| io_error("read", path, error))?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(KeyFileError::TooLarge {
            path: path.to_owned(),
        });
    }
    Ok(Some(bytes))
}

/// Atomically and durably creates or replaces a private file (mode 0600 on Unix).
pub fn write_private(path: &Path, bytes: &[u8]) -> Result<(), KeyFileError> {
    let temp_path = write_temp_file(path, bytes)?;
    let renamed = fs::rename(&temp_path, path);
    finish_write(path, &temp_path, renamed).map(|_| ())
}

/// Like [`write_private`], but never replaces an existing file. Returns whether the file was
/// created. If several processes race, exactly one gets `true`.
pub fn create_private(path: &Path, bytes: &[u8]) -> Result<bool, KeyFileError> {
    let temp_path = write_temp_file(path, bytes)?;
    // Unlike a rename, a hard link fails if the destination exists.
    let link_result = fs::hard_link(&temp_path, path);
    finish_write(path, &temp_path, link_result)
}

/// Checks that a new file can be created in `dir` and can hold data. The file is not synced, and is
/// removed.
///
/// # Errors
///
/// Fails if the disk is out of blocks or inodes, or if the directory is read-only.
pub fn check_dir_writable(dir: &Path) -> io::Result<()> {
    let path = dir.join("write-probe");
    let written =
        permissions::with_private_mode(OpenOptions::new().write(true).create(true).truncate(true))
            .open(&path)
            .and_then(|mut file| file.write_all(&[1; 4_096]));
    written.and(fs::remove_file(&path))
}

/// Whether `error` means that the disk is full or read-only, as opposed to a wrong path or
/// permission.
pub fn is_disk_unwritable(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, ReadOnlyFilesystem, StorageFull};
    matches!(
        error.kind(),
        StorageFull | QuotaExceeded | ReadOnlyFilesystem
    )
}

fn write_temp_file(path: &Path, bytes: &[u8]) -> Result<PathBuf, KeyFileError> {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(format!(".{}.new", URL_SAFE_NO_PAD.encode(random::<9>())));

    let temp_path = path.with_file_name(name);
    let written = permissions::with_private_mode(OpenOptions::new().write(true).create_new(true))
        .open(&temp_path)
        .and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()));

    match written {
        Ok(()) => Ok(temp_path),
        Err(source) => {
            // Best effort. The error names the file that may be left behind.
            let _ = fs::remove_file(&temp_path);
            Err(KeyFileError::Io {
                operation: "write",
                path: temp_path,
                source,
            })
        }
    }
}

fn finish_write(
    path: &Path,
    temp_path: &Path,
    link_result: io::Result<()>,
) -> Result<bool, KeyFileError> {
    // The temporary file still exists after a hard link or a failure, but not after a rename.
    let _ = fs::remove_file(temp_path);

    let created = match link_result {
        Ok(()) => true,
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => false,
        Err(error) => return Err(io_error("create", path, error)),
    };

    permissions::sync_dir_entry(path)
        .map_err(|error| io_error("sync the parent directory of", path, error))?;
    Ok(created)
}

fn io_error(operation: &'static str, path: &Path, source: io::Error) -> KeyFileError {
    KeyFileError::Io {
        operation,
        path: path.to_owned(),
        source,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn written_file_is_private_and_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        assert!(read_private(&path).unwrap().is_none());
        write_private(&path, b"one").unwrap();
        write_private(&path, b"two").unwrap();
        assert_eq!(read_private(&path).unwrap().unwrap().as_slice(), b"two");
        assert_eq!(mode(&path), 0o600);
        assert_eq!(
            fs::read_dir(dir.path()).unwrap().count(),
            1,
            "no temporary file remains"
        );
    }

    #[test]
    fn insecure_permissions_are_rejected_until_rewritten() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        for insecure_mode in [0o640, 0o604, 0o620, 0o610, 0o664] {
            write_private(&path, b"key").unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(insecure_mode)).unwrap();
            let error = read_private(&path).unwrap_err();
            assert!(
                matches!(error, KeyFileError::InsecurePermissions { mode, .. } if mode == insecure_mode),
                "{error}"
            );
            assert!(error.to_string().contains("chmod 600"), "{error}");
        }
        write_private(&path, b"key").unwrap();
        assert_eq!(mode(&path), 0o600);
    }

    #[test]
    fn mode_set_by_fs_group_is_repaired() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        write_private(&path, b"key").unwrap();
        std::os::unix::fs::chown(&path, None, Some(rustix::process::getegid().as_raw())).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o660)).unwrap();
        assert_eq!(read_private(&path).unwrap().unwrap().as_slice(), b"key");
        assert_eq!(mode(&path), 0o600);
    }

    #[test]
    fn create_private_does_not_overwrite() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        assert!(create_private(&path, b"first").unwrap());
        assert!(!create_private(&path, b"second").unwrap());
        assert_eq!(read_private(&path).unwrap().unwrap().as_slice(), b"first");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn directories_and_oversized_files_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        assert!(matches!(
            read_private(dir.path()),
            Err(KeyFileError::NotAFile { .. })
        ));
        let path = dir.path().join("large");
        write_private(&path, &vec![0; MAX_FILE_BYTES as usize + 1]).unwrap();
        assert!(matches!(
            read_private(&path),
            Err(KeyFileError::TooLarge { .. })
        ));
        assert!(matches!(
            write_private(&dir.path().join("no/such"), b""),
            Err(KeyFileError::Io {
                operation: "write",
                ..
            })
        ));
    }
}
