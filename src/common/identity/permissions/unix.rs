//! File permissions and durability on Unix.

use std::{
    fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions},
    io,
    os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt},
    path::Path,
};

use rustix::process::{getegid, geteuid, getgroups};

const PRIVATE_FILE_MODE: u32 = 0o600;
const PRIVATE_DIR_MODE: u32 = 0o700;
const WORLD_READABLE_MODE: u32 = 0o644;
const GROUP_AND_OTHER_BITS: u32 = 0o077;
const OTHER_BITS: u32 = 0o007;
/// The mode of a private file after Kubernetes has applied a pod's `fsGroup` to its volume.
const FS_GROUP_MODE: u32 = 0o660;
/// The same for a private directory, which also gets the set-group-ID bit.
const FS_GROUP_DIR_MODE: u32 = 0o2770;

/// Makes `options` create files that only their owner can access.
pub fn with_private_mode(options: &mut OpenOptions) -> &mut OpenOptions {
    options.mode(PRIVATE_FILE_MODE)
}

/// Returns the file's mode if it grants any access to the group or others.
pub fn insecure_mode(metadata: &Metadata) -> Option<u32> {
    let mode = metadata.permissions().mode() & 0o777;
    (mode & GROUP_AND_OTHER_BITS != 0).then_some(mode)
}

/// Like [`insecure_mode`], but allows for Kubernetes, which shares a volume's files with one of the
/// process's groups. Such a file is made private again if the process owns it. Otherwise the
/// process needs the group's access, as with a Secret volume or after a change of user ID.
pub fn insecure_key_mode(file: &File, metadata: &Metadata) -> Option<u32> {
    let mode = insecure_mode(metadata)?;
    if mode & OTHER_BITS != 0 || !is_in_group_of(metadata) {
        return Some(mode);
    }
    if metadata.uid() != geteuid().as_raw() {
        return None;
    }
    if mode != FS_GROUP_MODE {
        return Some(mode);
    }
    // A read-only disk must not stop the process.
    let _ = file.set_permissions(Permissions::from_mode(PRIVATE_FILE_MODE));
    None
}

/// Returns whether this is a private directory that Kubernetes has shared with the pod's `fsGroup`.
/// It belongs to another user if the pod's user ID has changed.
pub fn is_fs_group_dir(metadata: &Metadata) -> bool {
    metadata.permissions().mode() & 0o7777 == FS_GROUP_DIR_MODE && is_in_group_of(metadata)
}

/// Creates a directory and its parents with owner-only access. Existing directories are not
/// changed.
pub fn create_private_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(PRIVATE_DIR_MODE)
        .create(path)
}

/// Sets a directory's mode to 0700, unless the process depends on its [`fsGroup`](is_fs_group_dir)
/// for access.
pub fn restrict_dir_to_owner(path: &Path) -> io::Result<()> {
    let metadata = fs::metadata(path)?;
    let needs_group = metadata.uid() != geteuid().as_raw() && is_fs_group_dir(&metadata);
    if needs_group || metadata.permissions().mode() & 0o777 == PRIVATE_DIR_MODE {
        return Ok(());
    }
    fs::set_permissions(path, Permissions::from_mode(PRIVATE_DIR_MODE))
}

/// Sets a file's mode to 0644.
pub fn make_world_readable(path: &Path) -> io::Result<()> {
    fs::set_permissions(path, Permissions::from_mode(WORLD_READABLE_MODE))
}

/// Syncs the parent directory of `path`, so that the file's directory entry survives a power loss.
pub fn sync_dir_entry(path: &Path) -> io::Result<()> {
    let dir = path
        .parent()
        .filter(|dir| !dir.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    File::open(dir)?.sync_all()
}

fn is_in_group_of(metadata: &Metadata) -> bool {
    let mut groups = getgroups()
        .unwrap_or_default()
        .into_iter()
        .chain([getegid()]);
    groups.any(|group| group.as_raw() == metadata.gid())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_mode_that_the_kubelet_sets_is_an_fs_group_dir() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::chown(dir.path(), None, Some(getegid().as_raw())).unwrap();
        for (mode, expected) in [(0o770, false), (0o2775, false), (0o2770, true)] {
            fs::set_permissions(dir.path(), Permissions::from_mode(mode)).unwrap();
            assert_eq!(
                is_fs_group_dir(&fs::metadata(dir.path()).unwrap()),
                expected,
                "{mode:o}"
            );
        }
        restrict_dir_to_owner(dir.path()).unwrap();
        assert_eq!(
            insecure_mode(&fs::metadata(dir.path()).unwrap()),
            None,
            "the owner needs no group"
        );
    }
}
