//! Serves the metrics endpoints, the agent's status and its log to `warren agent status` and `warren doctor`.

use std::{path::Path, time::Duration};

use axum::{Router, routing::get};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use warren_agent::{LogBuffer, StatusSource};
use warren_agent_doctor::DiagnosticsSocket;
use warren_core::timeouts;
use warren_net::listen::accept_with_retry;

use super::{MetricsState, router, serve_connection, spawn_while_in_charge};
use crate::serve::{hot_restart::RestartStatus, status_page};

/// Connections are served one at a time, each for at most this long.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves the diagnostics socket while this process is in charge, until the result is dropped.
pub(crate) fn serve(
    data_dir: &Path,
    state: MetricsState,
    site: StatusSource,
    logs: LogBuffer,
) -> std::io::Result<AbortOnDropHandle<()>> {
    let socket = DiagnosticsSocket::of(data_dir)?;
    let restart = state.restart.clone();
    let router = router(state).merge(status_page::data_router(site)).route(
        "/log",
        get(move || async move { logs.lines_after(0, usize::MAX).0.join("\n") }),
    );

    let accepting = accept_loop(socket, router, restart.clone());
    Ok(spawn_while_in_charge(restart, accepting))
}

async fn accept_loop(socket: DiagnosticsSocket, router: Router, restart: RestartStatus) {
    let mut has_warned = false;
    let listener = loop {
        match socket.bind() {
            Ok(listener) => break listener,
            // This fails while no descriptor is free, for example.
            Err(error) => {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(%error, "failed to open the socket for `warren doctor`, retrying");
                }
                sleep(timeouts::LOCAL_POLL).await;
            }
        }
    };

    loop {
        let (stream, _) = accept_with_retry(|| listener.accept()).await;
        if socket.is_trusted(&stream) {
            let serving = serve_connection(stream, router.clone(), &restart);
            let _ = timeout(CONNECTION_TIMEOUT, serving).await;
        }
    }
}
