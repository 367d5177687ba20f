//! Listens for SIGTERM, SIGINT and SIGHUP.

use anyhow::Context;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::ShutdownMode;

pub(super) struct ShutdownListener {
    terminate: Signal,
    interrupt: Signal,
}

impl ShutdownListener {
    pub(super) fn listen() -> anyhow::Result<Self> {
        Ok(Self {
            terminate: register(SignalKind::terminate())?,
            interrupt: register(SignalKind::interrupt())?,
        })
    }

    pub(super) async fn next(&mut self) -> ShutdownMode {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
        ShutdownMode::Drain
    }
}

pub(super) struct ReloadListener(Signal);

impl ReloadListener {
    pub(super) fn listen() -> anyhow::Result<Self> {
        register(SignalKind::hangup()).map(Self)
    }

    pub(super) async fn next(&mut self) -> Option<()> {
        self.0.recv().await
    }
}

fn register(kind: SignalKind) -> anyhow::Result<Signal> {
    signal(kind).context("failed to install signal handler")
}
