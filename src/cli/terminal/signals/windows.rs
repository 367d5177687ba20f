//! Listens for console control events and Service Control Manager requests. Windows has no reload
//! signal.

use std::sync::LazyLock;

use anyhow::Context;
use tokio::{
    signal::windows::{
        CtrlBreak, CtrlC, CtrlClose, CtrlShutdown, ctrl_break, ctrl_c, ctrl_close, ctrl_shutdown,
    },
    sync::mpsc,
};

use tokio_util::sync::CancellationToken;

use super::ShutdownMode;

/// Canceled when the Service Control Manager requests a drain.
static DRAIN: LazyLock<CancellationToken> = LazyLock::new(CancellationToken::new);
static STOP: LazyLock<CancellationToken> = LazyLock::new(CancellationToken::new);

/// Forwards a stop request from the Service Control Manager. It is remembered if nothing is
/// listening yet.
pub fn request_shutdown(mode: ShutdownMode) {
    match mode {
        ShutdownMode::Drain => DRAIN.cancel(),
        ShutdownMode::Immediate => STOP.cancel(),
    }
}

/// Keeps Ctrl-C from ending this process.
pub fn survive_interrupts() -> anyhow::Result<()> {
    // The event is handled only as long as a listener exists.
    let mut interrupt = ctrl_c().context("failed to install console control handler")?;
    tokio::spawn(async move { while interrupt.recv().await.is_some() {} });
    Ok(())
}

pub(super) struct ShutdownListener {
    interrupt: CtrlC,
    quit: CtrlBreak,
    close: CtrlClose,
    shutdown: CtrlShutdown,
    /// Whether [`DRAIN`] has been reported. The token stays canceled, so it must be reported only
    /// once.
    drain_reported: bool,
}

impl ShutdownListener {
    pub(super) fn listen() -> anyhow::Result<Self> {
        const FAILED: &str = "failed to install console control handler";
        Ok(Self {
            interrupt: ctrl_c().context(FAILED)?,
            quit: ctrl_break().context(FAILED)?,
            close: ctrl_close().context(FAILED)?,
            shutdown: ctrl_shutdown().context(FAILED)?,
            drain_reported: false,
        })
    }

    /// Waits for the next request. After a console close or system shutdown, Windows leaves no time
    /// for a drain.
    pub(super) async fn next(&mut self) -> ShutdownMode {
        tokio::select! {
            _ = self.interrupt.recv() => ShutdownMode::Drain,
            _ = self.quit.recv() => ShutdownMode::Drain,
            _ = self.close.recv() => ShutdownMode::Immediate,
            _ = self.shutdown.recv() => ShutdownMode::Immediate,
            () = STOP.cancelled() => ShutdownMode::Immediate,
            () = DRAIN.cancelled(), if !self.drain_reported => {
                self.drain_reported = true;
                ShutdownMode::Drain
            }
        }
    }
}

/// Returns a closed channel.
#[expect(clippy::unnecessary_wraps, reason = "elsewhere it can fail")]
pub(super) fn listen_for_reloads(_has_reload: bool) -> anyhow::Result<mpsc::Receiver<()>> {
    Ok(mpsc::channel(1).1)
}
