//! The processes that linger after hot restarts, as the current one sees them, and the other way
//! around.
//!
//! Each has one channel, whose other end passes from successor to successor. Its closing tells the
//! current process that the old one has exited, and the old one that it has been left alone.

use std::{io, os::fd::AsFd, sync::Arc, time::Duration};

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};
use warren_net::handover::MAX_PREDECESSORS;

use super::{
    Server,
    channel::{self, Channel, ToPredecessor, ToSuccessor},
};
use crate::telemetry::Telemetry;

/// Timeout for a request to a lingering process, which may be stopped or starved.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a process without sessions lingers, at most.
const IDLE_EXIT_TIMEOUT: Duration = Duration::from_secs(7);
/// How long a process drains after its successor has crashed. A service manager waits for it before
/// it starts another.
const ORPHAN_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct PredecessorInfo {
    pub(super) generation: u32,
    /// A gateway's loopback port, or 0 for an agent.
    pub(super) port: u16,
}

/// This process's predecessors, oldest first.
#[derive(Debug, Default)]
pub(super) struct Predecessors(watch::Sender<Vec<Arc<Predecessor>>>);

#[derive(Debug)]
struct Predecessor {
    info: PredecessorInfo,
    channel: Channel,
}

impl Predecessors {
    pub(super) fn add(&self, info: PredecessorInfo, channel: Channel) {
        self.0
            .send_modify(|all| all.push(Arc::new(Predecessor { info, channel })));
    }

    pub(super) fn clear(&self) {
        self.0.send_replace(Vec::new());
    }

    /// Supervises the sessions of each predecessor until that process exits or the result is
    /// dropped. Drains the predecessors beyond the limit.
    pub(super) fn supervise(self: &Arc<Self>, server: &Server) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        for (newer, predecessor) in self.list().into_iter().rev().enumerate() {
            let all = self.clone();
            let server = server.clone();
            tasks.spawn(async move {
                let generation = predecessor.info.generation;
                if newer >= MAX_PREDECESSORS {
                    warn!(
                        generation,
                        limit = MAX_PREDECESSORS,
                        "too many old processes, draining the oldest"
                    );
                    predecessor.drain().await;
                }
                predecessor.supervise(&server).await;
                predecessor.channel.wait_until_closed().await;
                all.0
                    .send_modify(|all| all.retain(|other| other.info.generation != generation));
                info!(generation, "old process has exited");
            });
        }
        tasks
    }

    /// If the next hot restart would exceed the limit, gives those that have no sessions time to
    /// exit.
    pub(super) async fn wait_for_room(&self) {
        let mut all = self.0.subscribe();
        let _ = timeout(
            IDLE_EXIT_TIMEOUT,
            all.wait_for(|all| all.len() < MAX_PREDECESSORS),
        )
        .await;
    }

    pub(super) async fn pass_on(&self, successor: &Channel) -> io::Result<()> {
        for predecessor in self.list() {
            successor
                .send(
                    &ToSuccessor::Predecessor(predecessor.info),
                    &[predecessor.channel.as_fd()],
                )
                .await?;
        }
        Ok(())
    }

    pub(super) async fn drain_all(&self) {
        join_all(self.list().iter().map(|predecessor| predecessor.drain())).await;
    }

    pub(super) async fn fetch_metrics(&self) -> Vec<(u32, String)> {
        let fetch = |predecessor: Arc<Predecessor>| async move {
            let text = timeout(REQUEST_TIMEOUT, predecessor.fetch_metrics()).await;
            (
                predecessor.info.generation,
                text.ok().and_then(Result::ok).unwrap_or_default(),
            )
        };
        join_all(self.list().into_iter().map(fetch)).await
    }

    fn list(&self) -> Vec<Arc<Predecessor>> {
        self.0.borrow().clone()
    }
}

impl Predecessor {
    /// Supervises the predecessor's sessions until it exits. If supervision fails, drains the
    /// predecessor, because nothing else would end its sessions when access is removed.
    async fn supervise(&self, server: &Server) {
        let supervising = async {
            server
                .supervise_sessions(self.request(ToPredecessor::Sessions).await?, self.info)
                .await
        };
        match supervising.await {
            Err(error) if !warren_net::listen::is_disconnect(&error) => {
                warn!(generation = self.info.generation, %error, "failed to supervise an old process, draining it");
            }
            _ => {}
        }
        self.drain().await;
    }

    async fn fetch_metrics(&self) -> io::Result<String> {
        let mut text = String::new();
        self.request(ToPredecessor::Metrics)
            .await?
            .read_to_string(&mut text)
            .await?;
        Ok(text)
    }

    async fn drain(&self) {
        // This fails only if it has exited, or is stopped.
        drop(
            timeout(
                REQUEST_TIMEOUT,
                self.channel.send(&ToPredecessor::Drain, &[]),
            )
            .await,
        );
    }

    /// Returns the socket on which the predecessor responds.
    async fn request(&self, request: ToPredecessor) -> io::Result<UnixStream> {
        let (socket, other_end) = channel::socket_pair()?;
        self.channel.send(&request, &[other_end.as_fd()]).await?;
        Ok(socket)
    }
}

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
            Ok(None) | Err(_) => break,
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
