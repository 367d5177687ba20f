//! A lingering process's end of its channel. See [`super::predecessors`] for the other.

use std::{io, time::Duration};

use tokio::{
    io::AsyncWriteExt,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use super::{
    Server,
    channel::{self, Channel, ToPredecessor},
    predecessors::REQUEST_TIMEOUT,
};
use crate::telemetry::Telemetry;

/// How long a process drains after its successor has crashed. A service manager waits for it before
/// it starts another.
const ORPHAN_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Answers the `requests` of this process's successors. Drains if they ask for that, and stops if
/// they exit without asking, because nothing would check its sessions anymore.
pub(super) async fn serve_successors(
    requests: Channel,
    server: &Server,
    telemetry: &Telemetry,
    drain: &CancellationToken,
    stop: &CancellationToken,
) {
    let mut was_asked_to_drain = false;
    loop {
        let (request, descriptors) = match requests.receive().await {
            Ok(Some(received)) => received,
            // A later version may have more requests.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => continue,
            Ok(None) => break,
            Err(error) => {
                debug!(%error, "failed to receive from the new process");
                break;
            }
        };

        let socket = descriptors
            .into_iter()
            .next()
            .and_then(|socket| channel::into_stream(socket).ok());
        match (request, socket) {
            (ToPredecessor::Drain, _) => {
                was_asked_to_drain = true;
                drain.cancel();
            }
            (ToPredecessor::Metrics, Some(mut socket)) => {
                let telemetry = telemetry.clone();
                tokio::spawn(async move {
                    let text = telemetry.scrape(|text| text).await.unwrap_or_default();
                    timeout(REQUEST_TIMEOUT, socket.write_all(text.as_bytes())).await
                });
            }
            (ToPredecessor::Sessions, Some(socket)) => {
                let server = server.clone();
                tokio::spawn(async move {
                    if let Err(error) = server.report_sessions(socket).await {
                        debug!(%error, "stopped reporting sessions to the new process");
                    }
                });
            }
            // Its socket was lost, for lack of descriptors. The successor reads EOF.
            (_, None) => {}
        }
    }

    if !was_asked_to_drain {
        warn!("the new process has exited, stopping");
        drain.cancel();
        sleep(ORPHAN_DRAIN_TIMEOUT).await;
        stop.cancel();
    }
}
