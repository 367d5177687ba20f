//! Turns operating system signals into requests to drain, stop or reload.

use std::io;

use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
pub use unix::survive_interrupts;
#[cfg(unix)]
use unix::{ShutdownListener, listen_for_reloads};
#[cfg(windows)]
use windows::{ShutdownListener, listen_for_reloads};
#[cfg(windows)]
pub use windows::{request_shutdown, survive_interrupts};

/// How a signal asks the process to shut down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShutdownMode {
    /// Drain sessions first. A second such request counts as [`ShutdownMode::Immediate`].
    Drain,
    Immediate,
}

/// Tokens that are canceled by shutdown signals. The first SIGTERM or SIGINT cancels `drain`, and
/// the second cancels `stop`. On Windows, Ctrl-C and Ctrl-Break do the same.
#[derive(Debug)]
pub struct ShutdownSignals {
    pub drain: CancellationToken,
    pub stop: CancellationToken,
    /// Receives a message for each SIGHUP, coalescing those that arrive while one is pending.
    /// Unused on Windows.
    pub reload: mpsc::Receiver<()>,
}

impl ShutdownSignals {
    /// Installs the signal handlers. Must be called within a Tokio runtime. SIGINT and SIGHUP stay
    /// ignored if the process was started that way.
    pub fn listen() -> anyhow::Result<Self> {
        Self::install(false)
    }

    /// Like [`Self::listen`], but handles SIGHUP even under `nohup`. A reload does not stop the
    /// process, and dropping the request would silently leave an old egress policy in force.
    pub fn listen_with_reload() -> anyhow::Result<Self> {
        Self::install(true)
    }

    fn install(has_reload: bool) -> anyhow::Result<Self> {
        let shutdowns = ShutdownListener::listen()?;
        let reload = listen_for_reloads(has_reload)?;
        let drain = CancellationToken::new();
        let stop = CancellationToken::new();
        tokio::spawn(handle_shutdown(shutdowns, drain.clone(), stop.clone()));
        Ok(Self {
            drain,
            stop,
            reload,
        })
    }

    /// Stops the process immediately when `stdin` closes, which happens when the parent process
    /// exits.
    pub fn stop_with(&self, mut stdin: impl io::Read + Send + 'static) {
        let drain = self.drain.clone();
        let stop = self.stop.clone();
        // Use a plain thread, because a blocking read on the runtime would delay its shutdown.
        std::thread::spawn(move || {
            let _ = io::copy(&mut stdin, &mut io::sink());
            drain.cancel();
            stop.cancel();
        });
    }
}

async fn handle_shutdown(
    mut shutdowns: ShutdownListener,
    drain: CancellationToken,
    stop: CancellationToken,
) {
    if shutdowns.next().await == ShutdownMode::Drain {
        tracing::info!("draining before shutdown; send a second signal to stop immediately");
        drain.cancel();
        shutdowns.next().await;
    }
    tracing::info!("stopping immediately");
    drain.cancel();
    stop.cancel();
}
