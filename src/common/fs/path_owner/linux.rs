//! Finds the user who controls a path, and switches to that user.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use rustix::{
    fs::{FileType, Mode, OFlags, StatVfsMountFlags, fstat, fstatvfs, open, openat},
    io::Errno,
    process::{Gid, Uid, geteuid},
    thread::{set_thread_gid, set_thread_groups, set_thread_uid},
};

use super::{NOBODY, absolute};

/// The kernel's limit for one path.
const MAX_LINKS: u32 = 40;

/// If this thread runs as root, returns the last other user who owns a part of `path`.
///
/// # Errors
///
/// Fails if other users can write to one of root's directories on it, so that no one user controls it.
pub fn find_owner(path: &Path) -> io::Result<Option<u32>> {
    if !geteuid().is_root() {
        return Ok(None);
    }
    walk(&absolute(path), MAX_LINKS)
}

/// Walks by descriptor, and follows only the links that nobody but root can have placed. Otherwise,
/// a user could pass for a third one.
fn walk(path: &Path, links_left: u32) -> io::Result<Option<u32>> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut dir = open("/", flags, Mode::empty())?;
    // In a user namespace, the system's files have another owner than 0.
    let trusted = [0, fstat(&dir)?.st_uid];

    let mut walked = PathBuf::new();
    let mut rest = path.iter();
    let mut owner = None;
    while let Some(name) = rest.next() {
        dir = match openat(&dir, name, flags, Mode::empty()) {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::ACCESS) => break,
            opened => opened?,
        };

        let status = fstat(&dir)?;
        if !trusted.contains(&status.st_uid) {
            owner = Some(status.st_uid);
        }

        if owner.is_none() && FileType::from_raw_mode(status.st_mode).is_symlink() {
            let target = walked.join(fs::read_link(walked.join(name))?);
            let links_left = links_left.checked_sub(1).ok_or(Errno::LOOP)?;
            return walk(&target.join(rest), links_left);
        }

        walked.push(name);
        let mode = Mode::from_raw_mode(status.st_mode);
        let is_shared = owner.is_none()
            && FileType::from_raw_mode(status.st_mode).is_dir()
            && (mode.contains(Mode::WOTH) || mode.contains(Mode::WGRP) && status.st_gid != 0)
            && !mode.contains(Mode::SVTX);
        // Kubernetes mounts a ConfigMap read-only, with mode 0777.
        if is_shared && !fstatvfs(&dir)?.f_flag.contains(StatVfsMountFlags::RDONLY) {
            return Err(io::Error::other(format!(
                "other users can write to `{}`; run `chmod go-w` on it, or do not run this command as root",
                walked.display()
            )));
        }
    }
    Ok(owner)
}

pub(super) fn switch_user(uid: u32) -> io::Result<()> {
    let user = uzers::get_user_by_uid(uid);
    let gid = user.as_ref().map_or(NOBODY, uzers::User::primary_group_id);
    let groups = user.and_then(|user| user.groups()).unwrap_or_default();
    let groups: Vec<_> = groups.iter().map(|it| Gid::from_raw(it.gid())).collect();
    set_thread_groups(&groups)?;
    set_thread_gid(Gid::from_raw(gid))?;
    Ok(set_thread_uid(Uid::from_raw(uid))?)
}
