//! Forwards SIGTERM to the child process.

#[cfg(unix)]
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Child;

#[cfg(unix)]
pub(super) struct SigtermListener(tokio::signal::unix::Signal);

#[cfg(unix)]
impl SigtermListener {
    pub(super) fn listen() -> anyhow::Result<Self> {
        Ok(Self(tokio::signal::unix::signal(
            tokio::signal::unix::SignalKind::terminate(),
        )?))
    }

    pub(super) async fn next(&mut self) {
        if self.0.recv().await.is_none() {
            std::future::pending::<()>().await;
        }
    }
}

/// Sends SIGTERM to the child, unless it has already exited.
#[cfg(unix)]
pub(super) fn forward_to(child: &Child) {
    let pid = child
        .id()
        .and_then(|id| i32::try_from(id).ok())
        .and_then(Pid::from_raw);
    if let Some(pid) = pid {
        let _ = kill_process(pid, Signal::TERM);
    }
}

/// A stand-in for Windows, which has no SIGTERM.
#[cfg(not(unix))]
pub(super) struct SigtermListener;

#[cfg(not(unix))]
impl SigtermListener {
    #[expect(clippy::unnecessary_wraps, reason = "as on Unix")]
    pub(super) fn listen() -> anyhow::Result<Self> {
        Ok(Self)
    }

    pub(super) async fn next(&mut self) {
        std::future::pending().await
    }
}

#[cfg(not(unix))]
pub(super) fn forward_to(_: &Child) {}
