//! Backups of the processes' data directories, for the faults that restore or clone them.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use warren_testkit::Process;

/// Replaces the backup of a data directory that no running process is using.
pub(super) fn back_up(data_dir: &Path) {
    replace_with_copy(data_dir, &backup_dir(data_dir));
}

/// Replaces a data directory with its latest backup.
pub(super) fn restore(data_dir: &Path) {
    replace_with_copy(&backup_dir(data_dir), data_dir);
}

/// Backs up the data directory of a running process.
pub(super) fn back_up_running(process: &Process, data_dir: &Path) {
    snapshot(process, data_dir, &backup_dir(data_dir));
}

/// Copies the data directory of a running process while it is paused, like a VM snapshot.
pub(super) fn snapshot(process: &Process, data_dir: &Path, to: &Path) {
    process.freeze();
    replace_with_copy(data_dir, to);
    process.thaw();
}

fn backup_dir(data_dir: &Path) -> PathBuf {
    data_dir.with_extension("backup")
}

fn replace_with_copy(from: &Path, to: &Path) {
    if to.exists() {
        fs::remove_dir_all(to).expect("remove the old directory");
    }
    fs::create_dir_all(to.parent().expect("directory has a parent"))
        .expect("create the parent directory");
    let status = Command::new("cp")
        .arg("-a")
        .args([from, to])
        .status()
        .expect("run cp");
    assert!(
        status.success(),
        "cannot copy {} to {}",
        from.display(),
        to.display()
    );
}
