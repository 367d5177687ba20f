//! Listens for SIGTERM, SIGINT and SIGHUP.

use std::{
    fs,
    future::pending,
    process::{Command, Stdio},
};

use anyhow::Context;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::mpsc,
};

use super::ShutdownMode;

pub(super) struct ShutdownListener {
    terminate: Signal,
    interrupt: Option<Signal>,
}

impl ShutdownListener {
    pub(super) fn listen() -> anyhow::Result<Self> {
        Ok(Self {
            terminate: register(SignalKind::terminate())?,
            interrupt: register_unless_ignored(SignalKind::interrupt())?,
        })
    }

    pub(super) async fn next(&mut self) -> ShutdownMode {
        let interrupted = async {
            match &mut self.interrupt {
                Some(interrupt) => interrupt.recv().await,
                None => pending().await,
            }
        };
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = interrupted => {}
        }
        ShutdownMode::Drain
    }
}

/// Listens for SIGHUP. If it is ignored, it stays so unless `has_reload` is set.
pub(super) fn listen_for_reloads(has_reload: bool) -> anyhow::Result<mpsc::Receiver<()>> {
    let kind = SignalKind::hangup();
    let hangups = if has_reload {
        Some(register(kind)?)
    } else {
        register_unless_ignored(kind)?
    };

    let (sender, reloads) = mpsc::channel(1);
    if let Some(mut hangups) = hangups {
        tokio::spawn(async move {
            while hangups.recv().await.is_some() {
                // If the channel is full, a reload is already pending.
                let _ = sender.try_send(());
            }
        });
    }
    Ok(reloads)
}

/// Keeps Ctrl-C from ending this process.
pub fn survive_interrupts() -> anyhow::Result<()> {
    // Tokio never removes a handler.
    register_unless_ignored(SignalKind::interrupt()).map(drop)
}

fn register(kind: SignalKind) -> anyhow::Result<Signal> {
    signal(kind).context("failed to install signal handler")
}

/// Leaves an ignored signal ignored. Shells start background jobs that way, and so does `nohup`, so
/// that the terminal's signals do not affect them.
fn register_unless_ignored(kind: SignalKind) -> anyhow::Result<Option<Signal>> {
    if is_ignored(kind.as_raw_value()) {
        Ok(None)
    } else {
        register(kind).map(Some)
    }
}

/// Returns whether this process ignores a signal. Asking `sigaction` would need unsafe code.
#[allow(clippy::disallowed_methods, reason = "reads only /proc and /sys")]
fn is_ignored(number: i32) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    if let Some(mask) = mask.and_then(|mask| u128::from_str_radix(mask.trim(), 16).ok()) {
        return (mask >> (number - 1)) & 1 == 1;
    }
    // Without procfs, test it on a child process, which inherits ignored signals.
    let mut child = Command::new("/bin/sh");
    child
        .args(["-c", &format!("kill -{number} $$")])
        .stdin(Stdio::null());
    child.output().is_ok_and(|output| output.status.success())
}
