//! Finds where a directory is stored, from Linux's mount table (proc_pid_mountinfo(5)).
//!
//! A location is a file system and a path within it. Unlike device numbers and mount IDs, it
//! survives a reboot, and it is the same inside a container. On other systems, an unmounted share's
//! path normally does not exist, so the resolved path is used instead.

#![allow(clippy::disallowed_methods, reason = "blocking API")]

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use cap_std::fs::Dir;

/// One line of the mount table.
#[derive(Debug, Clone)]
struct Mount {
    id: String,
    device: String,
    /// The directory of the file system that is mounted. It is not `/` for a bind mount.
    root: PathBuf,
    mount_point: PathBuf,
    /// The server and share of a network file system, or else the file system's type.
    origin: String,
}

/// An open directory's place in the mount table.
#[derive(Debug)]
struct Placement {
    /// The directory's path, without symbolic links.
    path: PathBuf,
    mount: Mount,
    table: Vec<Mount>,
}

/// Returns the location of `dir`, which was opened at `path`. The text is only for comparison.
pub(super) fn describe(dir: &Dir, path: &Path) -> io::Result<String> {
    match find_placement(dir)? {
        Some(placement) => Ok(placement.location()),
        None => Ok(fs::canonicalize(path)?.display().to_string()),
    }
}

/// Returns the mount point in `/etc/fstab` that `dir` is beneath, if that mount is missing.
pub(super) fn find_missing_mount(dir: &Dir) -> io::Result<Option<PathBuf>> {
    let Some(placement) = find_placement(dir)? else {
        return Ok(None);
    };
    // A container has no such file, and a sandbox may hide it.
    let fstab = fs::read("/etc/fstab").unwrap_or_default();
    Ok(placement.missing_mount(&String::from_utf8_lossy(&fstab)))
}

/// Returns `None` if the system does not say which mount `dir` is on.
#[cfg(target_os = "linux")]
fn find_placement(dir: &Dir) -> io::Result<Option<Placement>> {
    let fd = std::os::fd::AsRawFd::as_raw_fd(dir);
    let info = super::ignore_not_found(fs::read_to_string(format!("/proc/self/fdinfo/{fd}")))?
        .unwrap_or_default();
    let Some(mount_id) = info.lines().find_map(|line| line.strip_prefix("mnt_id:")) else {
        return Ok(None);
    };
    let path = fs::read_link(format!("/proc/self/fd/{fd}"))?;
    let table = fs::read("/proc/self/mountinfo")?;
    Ok(Placement::new(
        path,
        mount_id.trim(),
        &String::from_utf8_lossy(&table),
    ))
}

#[cfg(not(target_os = "linux"))]
fn find_placement(_: &Dir) -> io::Result<Option<Placement>> {
    Ok(None)
}

impl Placement {
    #[cfg_attr(not(target_os = "linux"), allow(dead_code))]
    fn new(path: PathBuf, mount_id: &str, table: &str) -> Option<Self> {
        let table: Vec<Mount> = table.lines().filter_map(Mount::parse).collect();
        let mount = table.iter().find(|mount| mount.id == mount_id)?.clone();
        Some(Self { path, mount, table })
    }

    fn location(&self) -> String {
        format!(
            "{} {}",
            self.mount.origin,
            self.mount.inner_path(&self.path).display()
        )
    }

    fn missing_mount(&self, fstab: &str) -> Option<PathBuf> {
        let entries = fstab
            .lines()
            .filter(|line| !line.trim_start().starts_with('#'));
        let mut mount_points = entries
            .filter_map(|line| line.split_whitespace().nth(1))
            .map(unescape);
        mount_points.find(|mount_point| self.is_beneath(mount_point))
    }

    /// Returns whether the directory is one that a mount at `mount_point` would hide. An entry in
    /// the mount table does not prove the opposite, because systemd's `ReadWritePaths` binds a
    /// directory onto itself.
    fn is_beneath(&self, mount_point: &Path) -> bool {
        if !self.path.starts_with(mount_point) {
            return false;
        }
        let Some(parent) = mount_point.parent() else {
            return false;
        };

        let above = self
            .table
            .iter()
            .filter(|mount| parent.starts_with(&mount.mount_point));
        above
            .max_by_key(|mount| mount.mount_point.as_os_str().len())
            .is_some_and(|outer| {
                outer.device == self.mount.device
                    && outer.inner_path(&self.path) == self.mount.inner_path(&self.path)
            })
    }
}

impl Mount {
    fn parse(line: &str) -> Option<Self> {
        let (mount, file_system) = line.split_once(" - ")?;
        let mount: Vec<&str> = mount.split(' ').collect();
        let file_system: Vec<&str> = file_system.split(' ').collect();
        let [id, _parent, device, root, mount_point, ..] = mount[..] else {
            return None;
        };
        let [kind, source, ..] = file_system[..] else {
            return None;
        };

        // The name of a local device can change with every boot.
        let is_remote =
            source.starts_with("//") || source.contains(':') && !source.starts_with("/dev/");
        let origin = if is_remote {
            source.trim_end_matches('/')
        } else {
            kind
        };

        Some(Self {
            id: id.to_owned(),
            device: device.to_owned(),
            root: unescape(root),
            mount_point: unescape(mount_point),
            origin: origin.to_owned(),
        })
    }

    /// Converts a path below the mount point to the path within the file system.
    fn inner_path(&self, path: &Path) -> PathBuf {
        let below = path.strip_prefix(&self.mount_point).unwrap_or(path);
        self.root.components().chain(below.components()).collect()
    }
}

/// Decodes the octal escapes of fstab(5), which the mount table also uses.
fn unescape(field: &str) -> PathBuf {
    field
        .replace("\\040", " ")
        .replace("\\011", "\t")
        .replace("\\012", "\n")
        .replace("\\134", "\\")
        .into()
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use super::*;

    const ROOT_MOUNT: &str = "1 0 8:1 / / rw shared:1 - ext4 /dev/sda1 rw";

    /// Places `path` on the mount in `line`, whose ID must be 2.
    fn placed(path: &str, line: &str) -> Placement {
        Placement::new(path.into(), "2", &format!("{ROOT_MOUNT}\n{line}")).unwrap()
    }

    fn on_root_disk(path: &str) -> Placement {
        Placement::new(path.into(), "1", ROOT_MOUNT).unwrap()
    }

    #[test]
    fn location_depends_on_the_storage_and_not_on_how_it_is_mounted() {
        let share = placed(
            "/mnt/a b/in",
            r"2 1 0:50 / /mnt/a\040b ro - nfs4 nas:/export ro",
        )
        .location();
        let in_container = placed("/data", "2 1 0:77 /in /data rw - nfs nas:/export/ rw");
        assert_eq!(share, in_container.location());
        assert_ne!(
            share,
            placed("/data", "2 1 0:77 /in /data rw - nfs nas:/other rw").location()
        );
        assert_ne!(share, on_root_disk("/mnt/a b/in").location());

        let disk = placed("/mnt/d", "2 1 8:17 / /mnt/d rw - ext4 /dev/sdb1 rw").location();
        assert_eq!(
            disk,
            placed("/mnt/d", "2 1 8:33 / /mnt/d rw - ext4 /dev/sdc1 rw").location()
        );
        assert_ne!(disk, on_root_disk("/mnt/d").location());
    }

    #[test]
    fn mount_in_fstab_is_missing_if_the_directory_is_beneath_it() {
        let fstab =
            "/dev/sda1 / ext4\n# old:/ /srv nfs\nnone swap swap\nnas:/export /mnt/share nfs nofail";
        for (placement, is_missing) in [
            (on_root_disk("/mnt/share"), true),
            (on_root_disk("/mnt/share/in"), true),
            (
                placed(
                    "/mnt/share",
                    "2 1 8:1 /mnt/share /mnt/share rw - ext4 /dev/sda1 rw",
                ),
                true,
            ),
            (
                placed(
                    "/mnt/share/in",
                    "2 1 0:50 / /mnt/share rw - nfs4 nas:/export rw",
                ),
                false,
            ),
            (
                placed(
                    "/mnt/share",
                    "2 1 8:1 /srv/share /mnt/share rw - ext4 /dev/sda1 rw",
                ),
                false,
            ),
            (on_root_disk("/mnt/share-2"), false),
            (on_root_disk("/srv"), false),
        ] {
            assert_eq!(
                placement.missing_mount(fstab).is_some(),
                is_missing,
                "{placement:?}"
            );
        }
    }
}
