use std::{
    fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions},
    io,
    os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt},
    path::Path,
};

const OWNERS_FILE: u32 = 0o600;
const OWNERS_FOLDER: u32 = 0o700;
const READABLE: u32 = 0o644;
const OTHERS: u32 = 0o077;

/// Only its owner can access a file that is created with these options.
pub fn private(options: &mut OpenOptions) -> &mut OpenOptions {
    options.mode(OWNERS_FILE)
}

/// The mode, if it gives group or others any access.
pub fn loose(facts: &Metadata) -> Option<u32> {
    let mode = facts.permissions().mode() & 0o777;
    (mode & OTHERS != 0).then_some(mode)
}

/// Creates the folder and its parents, for their owner alone. Existing folders stay unchanged.
pub fn make_folder(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(OWNERS_FOLDER).create(path)
}

/// Removes all access to a folder but its owner's.
pub fn close_folder(path: &Path) -> io::Result<()> {
    if fs::metadata(path)?.permissions().mode() & 0o777 == OWNERS_FOLDER {
        return Ok(());
    }
    fs::set_permissions(path, Permissions::from_mode(OWNERS_FOLDER))
}

/// Lets all users read a file.
pub fn open_to_readers(path: &Path) -> io::Result<()> {
    fs::set_permissions(path, Permissions::from_mode(READABLE))
}

/// Makes the name of a synced file survive a power cut, by a sync of the folder that stores the name.
pub fn sync_name(path: &Path) -> io::Result<()> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(folder)?.sync_all()
}
