//! Signals from outside the process: drain, stop, read the file again.

use std::io;

use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
use unix::{Ends, Hangups};
#[cfg(windows)]
pub(crate) use windows::told_by_service;
#[cfg(windows)]
use windows::{Ends, Hangups};

/// How the process is to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// Drain first. A second request of this kind counts as [`End::AtOnce`].
    Drained,
    #[cfg_attr(unix, expect(dead_code, reason = "no signal asks for it at first"))]
    AtOnce,
}

/// Signals for the servers. The first SIGTERM or SIGINT drains, the second stops at once. On Windows, Ctrl-C
/// and Ctrl-Break do the same.
#[derive(Debug)]
pub(crate) struct Signals {
    pub(crate) drain: CancellationToken,
    pub(crate) stop: CancellationToken,
    /// One message for each SIGHUP, which Windows does not have. Further signals are dropped while one
    /// message waits.
    pub(crate) reload: mpsc::Receiver<()>,
}

impl Signals {
    /// Handles the signals from now on. Needs the runtime.
    pub(crate) fn listen() -> anyhow::Result<Self> {
        let (ends, hangups) = (Ends::listen()?, Hangups::listen()?);
        let (drain, stop) = (CancellationToken::new(), CancellationToken::new());
        let (sender, reload) = mpsc::channel(1);
        tokio::spawn(end(ends, drain.clone(), stop.clone()));
        tokio::spawn(pass_on(hangups, sender));
        Ok(Self { drain, stop, reload })
    }

    /// Stops at once when stdin ends. This happens when the parent process, which holds the other side of the
    /// pipe, has ended.
    pub(crate) fn stop_with_stdin(&self) {
        let (drain, stop) = (self.drain.clone(), self.stop.clone());
        // Uses a thread of its own, because a blocking read in the runtime would delay the runtime's
        // shutdown.
        std::thread::spawn(move || {
            let _ = io::copy(&mut io::stdin(), &mut io::sink());
            drain.cancel();
            stop.cancel();
        });
    }
}

async fn end(mut ends: Ends, drain: CancellationToken, stop: CancellationToken) {
    if ends.next().await == End::Drained {
        tracing::info!("draining before shutdown; send a second signal to stop immediately");
        drain.cancel();
        ends.next().await;
    }
    tracing::info!("stopping immediately");
    drain.cancel();
    stop.cancel();
}

async fn pass_on(mut hangups: Hangups, sender: mpsc::Sender<()>) {
    while hangups.next().await.is_some() {
        // A full channel means that a reload is already waiting.
        let _ = sender.try_send(());
    }
}
