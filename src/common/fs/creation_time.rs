//! When a file or directory was created, which tells it from a copy.
//!
//! On Linux, `Metadata::created` works only with glibc, and the static binary is linked with musl.
//! These functions call statx(2) themselves, so every build gets the same result.

#![allow(clippy::disallowed_methods, reason = "blocking API")]

use std::{fs::File, path::Path, time::SystemTime};

/// Returns the creation time, or `None` if the file cannot be reached or its file system records
/// none. Follows symbolic links.
///
/// Does not open the file, because closing it would release this process's POSIX locks on it.
pub fn of_path(path: &Path) -> Option<SystemTime> {
    #[cfg(target_os = "linux")]
    return birth_time(rustix::fs::CWD, path);
    #[cfg(not(target_os = "linux"))]
    return path.metadata().ok()?.created().ok();
}

/// Like [`of_path`], for an open file or directory.
pub fn of_file(file: &File) -> Option<SystemTime> {
    #[cfg(target_os = "linux")]
    return birth_time(file, Path::new(""));
    #[cfg(not(target_os = "linux"))]
    return file.metadata().ok()?.created().ok();
}

/// An empty `path` stands for `base` itself.
#[cfg(target_os = "linux")]
fn birth_time(base: impl std::os::fd::AsFd, path: &Path) -> Option<SystemTime> {
    use rustix::fs::{AtFlags, StatxFlags, statx};

    let status = statx(base, path, AtFlags::EMPTY_PATH, StatxFlags::BTIME).ok()?;
    if status.stx_mask & StatxFlags::BTIME.bits() == 0 {
        return None;
    }
    let seconds = u64::try_from(status.stx_btime.tv_sec).ok()?;
    let since_epoch = std::time::Duration::new(seconds, status.stx_btime.tv_nsec);
    SystemTime::UNIX_EPOCH.checked_add(since_epoch)
}

#[cfg(test)]
#[cfg(not(target_env = "musl"))]
mod tests {
    use super::*;

    #[test]
    fn result_is_that_of_the_standard_library_where_it_has_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        assert_eq!(of_path(&path), None);

        let file = File::create(&path).unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        let expected = file.metadata().unwrap().created().ok();
        assert_eq!(of_path(&path), expected);
        assert_eq!(of_file(&file), expected);
    }
}
