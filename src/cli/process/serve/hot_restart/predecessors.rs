//! The processes that linger after hot restarts, as the current one sees them.
//!
//! Each has one channel, whose other end passes from successor to successor. Its closing tells the
//! current process that the old one has exited, and the old one that it has been left alone.

use std::{io, os::fd::AsFd, sync::Arc, time::Duration};

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::{io::AsyncReadExt, net::UnixStream, sync::watch, task::JoinSet, time::timeout};
use tracing::{debug, info, warn};
use warren_net::handover::{MAX_PREDECESSORS, PredecessorMetrics};

use super::{
    Server,
    channel::{self, Channel, ToPredecessor, ToSuccessor},
};

/// Timeout for a request to a lingering process, and for its response.
/// Either process may be stopped or starved.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a process without sessions lingers, at most.
const IDLE_EXIT_TIMEOUT: Duration = Duration::from_secs(7);

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct PredecessorInfo {
    pub(super) generation: u32,
    /// The loopback port on which an old gateway serves its successor. Agents ignore it.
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

    pub(super) async fn fetch_metrics(&self) -> Vec<PredecessorMetrics> {
        join_all(self.list().into_iter().map(|predecessor| async move {
            let generation = predecessor.info.generation;
            let fetched = timeout(REQUEST_TIMEOUT, predecessor.fetch_metrics()).await;
            let text = fetched
                .unwrap_or_else(|elapsed| Err(elapsed.into()))
                .inspect_err(|error| debug!(generation, %error, "failed to scrape an old process"))
                .ok();
            PredecessorMetrics { generation, text }
        }))
        .await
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
