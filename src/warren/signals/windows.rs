//! Listens for console control events and Service Control Manager requests. Windows has no reload signal.

use std::sync::LazyLock;

use anyhow::Context;
use tokio::signal::windows::{
    CtrlBreak, CtrlC, CtrlClose, CtrlShutdown, ctrl_break, ctrl_c, ctrl_close, ctrl_shutdown,
};

use tokio_util::sync::CancellationToken;

use super::End;

/// Set from the Service Control Manager's thread.
static DRAIN: LazyLock<CancellationToken> = LazyLock::new(CancellationToken::new);
static STOP: LazyLock<CancellationToken> = LazyLock::new(CancellationToken::new);

/// Forwards a stop request from the Service Control Manager. It is remembered if nothing is listening yet.
pub(crate) fn told_by_service(end: End) {
    match end {
        End::Drained => DRAIN.cancel(),
        End::AtOnce => STOP.cancel(),
    }
}

pub(super) struct Ends {
    interrupt: CtrlC,
    quit: CtrlBreak,
    close: CtrlClose,
    shutdown: CtrlShutdown,
    /// Whether [`DRAIN`] has been reported. The token stays canceled, so it must be reported only once.
    drains: bool,
}

impl Ends {
    pub(super) fn listen() -> anyhow::Result<Self> {
        const FAILED: &str = "failed to install console control handler";
        Ok(Self {
            interrupt: ctrl_c().context(FAILED)?,
            quit: ctrl_break().context(FAILED)?,
            close: ctrl_close().context(FAILED)?,
            shutdown: ctrl_shutdown().context(FAILED)?,
            drains: false,
        })
    }

    /// Waits for the next request. After a console close or system shutdown, Windows leaves no time for a
    /// drain.
    pub(super) async fn next(&mut self) -> End {
        tokio::select! {
            _ = self.interrupt.recv() => End::Drained,
            _ = self.quit.recv() => End::Drained,
            _ = self.close.recv() => End::AtOnce,
            _ = self.shutdown.recv() => End::AtOnce,
            () = STOP.cancelled() => End::AtOnce,
            () = DRAIN.cancelled(), if !self.drains => {
                self.drains = true;
                End::Drained
            }
        }
    }
}

pub(super) struct Hangups;

impl Hangups {
    #[expect(clippy::unnecessary_wraps, reason = "elsewhere it can fail")]
    pub(super) fn listen() -> anyhow::Result<Self> {
        Ok(Self)
    }

    #[expect(clippy::unused_async, reason = "elsewhere it waits")]
    pub(super) async fn next(&mut self) -> Option<()> {
        None
    }
}
