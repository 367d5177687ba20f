//! Child process handling on Unix.

use std::{
    io,
    os::unix::{fs::symlink, process::ExitStatusExt},
    path::{Path, PathBuf},
    process::ExitStatus,
};

use anyhow::Context;
use rustix::process::Signal;
use tokio::process::Command;

pub(super) fn use_new_process_group(command: &mut Command) {
    command.process_group(0);
}

/// Returns the shell command that kills a process.
pub(crate) fn kill_command(id: u32) -> String {
    format!("kill -9 {id}")
}

pub(super) fn was_killed(status: ExitStatus) -> bool {
    status.signal() == Some(Signal::KILL.as_raw())
}

/// Returns the path of the running binary, or `/proc/self/exe` if the file has been replaced since
/// startup.
pub(super) fn current_binary() -> anyhow::Result<PathBuf> {
    let program = std::env::current_exe().context("failed to locate the warren binary")?;
    Ok(if program.exists() {
        program
    } else {
        PathBuf::from("/proc/self/exe")
    })
}

pub(crate) fn link_binary(binary: &Path, link: &Path) -> io::Result<()> {
    symlink(binary, link)
}
