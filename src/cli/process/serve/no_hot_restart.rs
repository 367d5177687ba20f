//! Replaces `hot_restart.rs` on Windows, where a service cannot hand over to another process.

#![expect(
    clippy::unused_async,
    reason = "these have the same signatures as on Unix"
)]

use std::{future::pending, io, path::PathBuf};

use tokio_util::sync::CancellationToken;
use warren_agent::AgentHandover;
use warren_gateway::GatewayHandover;
use warren_net::{
    handover::{Generation, PredecessorMetrics, ReleasedState},
    listener::ListenerTable,
};
use warren_terminal::signals::ShutdownSignals;

use crate::telemetry::Telemetry;

#[derive(Debug, Default)]
pub(super) struct HotRestart {
    listeners: ListenerTable,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct RestartStatus {}

#[derive(Debug)]
#[expect(dead_code, reason = "only a hot restart uses the handles")]
pub(super) enum Server {
    Agent(AgentHandover),
    Gateway(GatewayHandover),
}

pub(super) fn run_detached<C>(
    load_config: impl FnOnce() -> anyhow::Result<C>,
    run: impl FnOnce(C) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    run(load_config()?)
}

pub(super) fn run_current_release(_: &super::AgentArgs) -> anyhow::Result<()> {
    Ok(())
}

impl HotRestart {
    pub(super) async fn start(_data_dir: PathBuf, _store: String) -> anyhow::Result<Self> {
        Ok(Self::default())
    }

    pub(super) fn generation(&self) -> Option<Generation> {
        None
    }

    pub(super) fn update_obstacle(&self) -> Option<&'static str> {
        Some("it runs on Windows")
    }

    /// Returns the table through which this process must bind its ports.
    pub(super) fn listeners(&self) -> &ListenerTable {
        &self.listeners
    }

    pub(super) fn status(&self) -> RestartStatus {
        RestartStatus {}
    }

    pub(super) fn stop_with_stdin(&self, signals: &ShutdownSignals) -> io::Result<()> {
        signals.stop_with(io::stdin());
        Ok(())
    }

    pub(super) async fn wait_for_release(
        &mut self,
    ) -> anyhow::Result<Option<(Generation, ReleasedState)>> {
        Ok(None)
    }

    pub(super) async fn take_over(&mut self, _server: &Server) -> anyhow::Result<()> {
        Ok(())
    }

    pub(super) fn notify_started(&self) {}

    pub(super) fn serve(
        self,
        _server: Server,
        _telemetry: Telemetry,
        _drain: CancellationToken,
        _stop: CancellationToken,
    ) -> Self {
        self
    }
}

impl RestartStatus {
    pub(crate) async fn wait_until_in_charge(&self) {}

    pub(crate) async fn wait_until_replaced(&self) {
        pending().await
    }

    pub(crate) async fn fetch_predecessor_metrics(&self) -> Vec<PredecessorMetrics> {
        Vec::new()
    }
}
