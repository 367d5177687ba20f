//! The rules for overwriting a file.
//!
//! An upload is renamed into place, which needs only write access to the directory and creates a
//! new inode. The functions here add what writing to the file itself would do: they follow a
//! symbolic link, check the file's permissions, and keep its attributes.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
};

use cap_std::fs::{Dir, Metadata, Permissions};
use thiserror::Error;

use super::{ignore_not_found, is_reserved_temp_name};

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests;

/// Why a file cannot be overwritten. It travels as the payload of an [`io::Error`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub(crate) enum OverwriteError {
    #[error("cannot overwrite the file: the agent's user has no write permission for it")]
    NotWritable,
    #[error("cannot overwrite a symbolic link that is broken or leads outside the folder")]
    InvalidLink,
    #[error("cannot overwrite a pipe, socket or device")]
    SpecialFile,
    #[cfg(unix)]
    #[error(
        "cannot overwrite the file without changing its group; add the agent's user to group {0}, or change \
         the file's group"
    )]
    ForeignGroup(u32),
}

impl OverwriteError {
    pub(crate) fn from_io_error(error: &io::Error) -> Option<Self> {
        error.get_ref()?.downcast_ref().copied()
    }
}

impl From<OverwriteError> for io::Error {
    fn from(error: OverwriteError) -> Self {
        Self::new(io::ErrorKind::PermissionDenied, error)
    }
}

/// Returns the path and metadata of the file that a write to `path` changes, or `None` if nothing
/// is there.
///
/// # Errors
///
/// Fails with `IsADirectory` or an [`OverwriteError`].
pub(crate) fn find_writable_file(
    dir: &Dir,
    path: &Path,
) -> io::Result<Option<(PathBuf, Metadata)>> {
    let path = match ignore_not_found(dir.symlink_metadata(path))? {
        None => return Ok(None),
        // `canonicalize` fails if a link leaves the folder. Later calls resolve the result within
        // it again.
        Some(entry) if entry.is_symlink() => dir
            .canonicalize(path)
            .ok()
            .filter(|target| {
                !target
                    .iter()
                    .any(|name| is_reserved_temp_name(name.as_encoded_bytes()))
            })
            .ok_or(OverwriteError::InvalidLink)?,
        Some(_) => path.to_owned(),
    };

    let Some(metadata) = ignore_not_found(dir.metadata(&path))? else {
        return Ok(None);
    };
    if metadata.is_dir() {
        return Err(io::ErrorKind::IsADirectory.into());
    }
    if !metadata.is_file() {
        return Err(OverwriteError::SpecialFile.into());
    }

    check_writable(dir, &path)?;
    Ok(Some((path, metadata)))
}

/// Checks that the agent may write to the file at `path`. It does not open the file, because
/// programs that watch the folder would take that for a finished write.
#[cfg(unix)]
pub(crate) fn check_writable(dir: &Dir, path: &Path) -> io::Result<()> {
    use rustix::{
        fs::{Access, AtFlags, accessat},
        io::Errno,
    };

    // `accessat` is not confined to the folder, so it gets only the last component.
    let parent = dir.open_dir(parent_or_dot(path))?;
    let name = path.file_name().ok_or(io::ErrorKind::IsADirectory)?;

    let mut access = accessat(&parent, name, Access::WRITE_OK, AtFlags::EACCESS);
    // `EACCESS` needs `faccessat2`, which older seccomp profiles answer with `EPERM`.
    if access == Err(Errno::PERM) {
        access = accessat(&parent, name, Access::WRITE_OK, AtFlags::empty());
    }

    match access {
        // The file may have just been deleted.
        Ok(()) | Err(Errno::NOENT) => Ok(()),
        Err(Errno::ACCESS | Errno::PERM) => Err(OverwriteError::NotWritable.into()),
        Err(error) => Err(error.into()),
    }
}

#[cfg(not(unix))]
pub(crate) fn check_writable(dir: &Dir, path: &Path) -> io::Result<()> {
    let is_read_only = dir.metadata(path)?.permissions().readonly();
    if is_read_only {
        Err(OverwriteError::NotWritable.into())
    } else {
        Ok(())
    }
}

/// Gives `new` the mode, group, ACL and extended attributes of the file at `path`, whose metadata
/// is `old`.
///
/// # Errors
///
/// Fails if the ACL cannot be kept, or a group that has permissions of its own.
#[cfg(unix)]
pub(crate) fn keep_attributes(
    dir: &Dir,
    path: &Path,
    old: &Metadata,
    new: &File,
) -> io::Result<()> {
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};

    use cap_std::fs::MetadataExt as _;

    let is_group_lost =
        new.metadata()?.gid() != old.gid() && fchown(new, None, Some(old.gid())).is_err();
    // The mode comes first, because changing it rewrites an NFSv4 ACL.
    new.set_permissions(permissions_without_setuid(old).into_std(new)?)?;
    let acl = copy_extended_attributes(dir, path, new)?;

    // With an ACL, the mode's group bits are its mask.
    let group_permissions = (old.mode() >> 3) & owning_group_permissions(&acl).unwrap_or(0o7);
    let other_permissions = old.mode() & 0o7;
    if !is_group_lost || group_permissions == other_permissions {
        return Ok(());
    }

    if old.gid() != 0 || old.uid() != new.metadata()?.uid() || !acl.is_empty() {
        return Err(OverwriteError::ForeignGroup(old.gid()).into());
    }
    // `chown -R USER` leaves root's group, and root needs no permissions. The agent's group must
    // not gain them.
    new.set_permissions(std::fs::Permissions::from_mode(
        (old.mode() & 0o707) | (other_permissions << 3),
    ))
}

/// Gives `new` the owner of the file that it replaces, which only a privileged agent can do. Call
/// this last, because the agent may then be unable to set the file's time and attributes.
#[cfg(unix)]
pub(crate) fn keep_owner(old: &Metadata, new: &File) {
    if let Err(error) =
        std::os::unix::fs::fchown(new, Some(cap_std::fs::MetadataExt::uid(old)), None)
    {
        tracing::debug!(%error, "failed to keep the owner of an overwritten file");
    }
}

#[cfg(not(unix))]
pub(crate) const fn keep_owner(_: &Metadata, _: &File) {}

#[cfg(not(unix))]
pub(crate) fn keep_attributes(_: &Dir, _: &Path, old: &Metadata, new: &File) -> io::Result<()> {
    new.set_permissions(permissions_without_setuid(old).into_std(new)?)
}

/// Returns the permissions of the `ACL_GROUP_OBJ` entry of a POSIX ACL as Linux stores it: a 4-byte
/// version, then a 16-bit tag, 16-bit permissions and a 32-bit ID for each entry, all
/// little-endian.
#[cfg(unix)]
fn owning_group_permissions(acl: &[u8]) -> Option<u32> {
    acl.get(4..)?.chunks(8).find_map(|entry| match entry {
        [4, 0, permissions, ..] => Some(u32::from(permissions & 0o7)),
        _ => None,
    })
}

/// Copies the extended attributes that do not depend on the content, which excludes file
/// capabilities and S3 metadata. Returns the POSIX ACL, which is empty if there is none.
#[cfg(target_os = "linux")]
fn copy_extended_attributes(dir: &Dir, path: &Path, new: &File) -> io::Result<Vec<u8>> {
    use rustix::{
        fs::{XattrFlags, fgetxattr, flistxattr, fremovexattr, fsetxattr},
        io::Errno,
    };

    const POSIX_ACL: &str = "system.posix_acl_access";
    /// Linux's limit for a value and for the list of names, in bytes.
    const MAX_SIZE: usize = 64 << 10;

    let Some(old) = ignore_not_found(open_for_attributes(dir, path))? else {
        return Ok(Vec::new());
    };

    let mut names = vec![0; MAX_SIZE];
    let mut value = vec![0; MAX_SIZE];
    let mut acl = Vec::new();
    let length = match flistxattr(&old, &mut names) {
        Err(Errno::NOTSUP | Errno::NOSYS | Errno::NODATA | Errno::INVAL) => 0,
        length => length?,
    };

    // The new file may have inherited the directory's default ACL.
    let _ = fremovexattr(new, POSIX_ACL);

    for name in names[..length].split(|byte| *byte == 0) {
        if name == POSIX_ACL.as_bytes() {
            let length = fgetxattr(&old, name, &mut value)?;
            acl = value[..length].to_vec();
            continue;
        }
        if !is_kept_attribute(name) {
            continue;
        }

        let copied = fgetxattr(&old, name, &mut value)
            .and_then(|length| fsetxattr(new, name, &value[..length], XattrFlags::empty()));
        if let Err(error) = copied {
            log_lost_attribute(name, error);
        }
    }

    // The ACL comes last, because it can take away the permission to set other attributes.
    if !acl.is_empty() {
        fsetxattr(new, POSIX_ACL, &acl, XattrFlags::empty())?;
    }
    Ok(acl)
}

/// Returns whether an extended attribute other than the POSIX ACL is copied to the new file.
#[cfg(target_os = "linux")]
fn is_kept_attribute(name: &[u8]) -> bool {
    const OTHER_ACCESS_CONTROLS: [&str; 3] =
        ["system.nfs4_acl", "security.NTACL", "security.selinux"];

    if name.starts_with(b"user.") {
        return name != super::S3_METADATA_ATTRIBUTE.as_bytes();
    }
    OTHER_ACCESS_CONTROLS
        .iter()
        .any(|kept| name == kept.as_bytes())
}

#[cfg(target_os = "linux")]
fn log_lost_attribute(name: &[u8], error: rustix::io::Errno) {
    let attribute = String::from_utf8_lossy(name);
    if attribute.to_lowercase().ends_with("acl") && !name.starts_with(b"user.") {
        tracing::warn!(%error, %attribute, "failed to keep the ACL of an overwritten file");
    } else {
        tracing::debug!(%error, "failed to keep an extended attribute of an overwritten file");
    }
}

/// Opens a file that may be write-only, or may have just been replaced by a pipe.
#[cfg(target_os = "linux")]
fn open_for_attributes(dir: &Dir, path: &Path) -> io::Result<cap_std::fs::File> {
    use cap_std::fs::{OpenOptions, OpenOptionsExt};
    use rustix::fs::OFlags;

    let flags = OFlags::NONBLOCK.bits().cast_signed();
    dir.open_with(path, OpenOptions::new().read(true).custom_flags(flags))
        .or_else(|_| dir.open_with(path, OpenOptions::new().write(true).custom_flags(flags)))
}

#[cfg(all(unix, not(target_os = "linux")))]
fn copy_extended_attributes(_: &Dir, _: &Path, _: &File) -> io::Result<Vec<u8>> {
    Ok(Vec::new())
}

/// Returns the permissions to copy to a caller's file. The setuid and setgid bits are dropped, so
/// that the file cannot run as the agent's user, which may be root.
pub(crate) fn permissions_without_setuid(existing: &Metadata) -> Permissions {
    #[cfg(unix)]
    {
        use cap_std::fs::PermissionsExt;
        Permissions::from_mode(existing.permissions().mode() & 0o777)
    }
    #[cfg(not(unix))]
    existing.permissions()
}

pub(crate) fn parent_or_dot(path: &Path) -> &Path {
    path.parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}
