//! Forwards SIGTERM to the child process.

use std::{io, process::ExitStatus};

use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    process::Child,
    signal::unix::{SignalKind, signal},
};

/// Waits for the child to exit, and passes each SIGTERM on to it meanwhile.
pub(super) async fn forward_until_exit(child: &mut Child) -> io::Result<ExitStatus> {
    let mut terminate = signal(SignalKind::terminate())?;
    loop {
        tokio::select! {
            status = child.wait() => return status,
            Some(()) = terminate.recv() => forward_to(child),
        }
    }
}

/// Sends SIGTERM to the child, unless it has already exited.
fn forward_to(child: &Child) {
    let pid = child
        .id()
        .and_then(|id| i32::try_from(id).ok())
        .and_then(Pid::from_raw);
    if let Some(pid) = pid {
        let _ = kill_process(pid, Signal::TERM);
    }
}
