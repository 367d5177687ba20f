//! Child process handling on Windows.

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::ExitStatus,
};

use anyhow::Context;
use tokio::process::Command;

const CREATE_NEW_PROCESS_GROUP: u32 = 0x200;

pub(super) fn use_new_process_group(command: &mut Command) {
    command.creation_flags(CREATE_NEW_PROCESS_GROUP);
}

/// Returns the shell command that kills a process.
pub(crate) fn kill_command(id: u32) -> String {
    format!("taskkill /F /PID {id}")
}

/// Returns whether the process exited with code 1, which is the code that `taskkill /F` sets.
pub(super) fn was_killed(status: ExitStatus) -> bool {
    status.code() == Some(1)
}

pub(super) fn current_binary() -> anyhow::Result<PathBuf> {
    std::env::current_exe().context("failed to locate the warren binary")
}

/// Makes a copy, because a symbolic link needs a privilege.
pub(crate) fn link_binary(binary: &Path, link: &Path) -> io::Result<()> {
    fs::copy(binary, link).map(drop)
}
