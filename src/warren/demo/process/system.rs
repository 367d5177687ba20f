//! Processes on Unix.

use std::{os::unix::process::ExitStatusExt, path::PathBuf, process::ExitStatus};

use anyhow::Context;
use rustix::process::Signal;
use tokio::process::Command;

pub(super) fn own_group(command: &mut Command) {
    command.process_group(0);
}

/// The shell command that kills a process.
pub(in crate::demo) fn kill_command(id: u32) -> String {
    format!("kill -9 {id}")
}

pub(super) fn was_killed(status: ExitStatus) -> bool {
    status.signal() == Some(Signal::KILL.as_raw())
}

/// The path of this program. If the file was replaced while the program runs, Linux still offers it under the
/// second path.
pub(super) fn own_program() -> anyhow::Result<PathBuf> {
    let program = std::env::current_exe().context("failed to locate the warren binary")?;
    Ok(if program.exists() { program } else { PathBuf::from("/proc/self/exe") })
}
