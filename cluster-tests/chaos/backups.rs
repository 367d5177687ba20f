//! Backups of the processes' data directories, for the faults that restore or clone them.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use warren_testkit::{Process, Site};

use crate::cluster::Fault;

/// Restores the data directory of a stopped process if the fault says so. Any other stop replaces
/// the backup.
pub(super) fn back_up_or_restore(fault: Fault, data_dir: &Path) {
    if fault.rolls_back() {
        replace_with_copy(&backup_dir(data_dir), data_dir);
    } else {
        replace_with_copy(data_dir, &backup_dir(data_dir));
    }
}

/// Takes the first backup of the gateway and of each member.
pub(super) fn back_up_all(site: &Site) {
    let gateway_dir = gateway_data_dir(site);
    snapshot(&site.gateway, &gateway_dir, &backup_dir(&gateway_dir));
    for agent in &site.agents {
        snapshot(
            &agent.process,
            &agent.data_dir(),
            &backup_dir(&agent.data_dir()),
        );
    }
}

pub(super) fn gateway_data_dir(site: &Site) -> PathBuf {
    site.path("gateway/data")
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
