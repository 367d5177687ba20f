//! The agent's part in a hot restart.
//!
//! ```text
//! old process:  Owner ──release──▶ Released ──commit──▶ Lingering
//!                 ▲───────resume──────┘
//! new process:                     Starting ──take_over──▶ Owner
//! ```
//! The old process serves all sessions until the commit, from the last config that it had. Only
//! Raft, the peer port and the pause change hands before that.

use std::{io, sync::Arc};

use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::{OwnedMutexGuard, mpsc, watch},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use warren_agent_targets::probes::HealthChecker;
use warren_core::condition::{ConditionKind, ConditionSet};
use warren_group::{Group, ReleasedLog, current_view};
use warren_net::{
    conditions::ProcessConditions,
    dial::export_dns_answers,
    handover::{Generation, ReleasedState},
};

use crate::{
    identity::AgentIdentity,
    peers::PeerListener,
    sessions::SessionHandler,
    timeouts::HandoverTimeouts,
    update::RestartRequest,
    uplink::{ConnectedTunnels, UplinkStatus},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// This process has Raft, but may still have to give it back. It opens no session and changes
    /// nothing in the group.
    Starting,
    Owner,
    /// A successor has Raft, but is not ready yet.
    Released,
    Lingering,
}

impl Phase {
    const fn has_raft(self) -> bool {
        matches!(self, Self::Starting | Self::Owner)
    }
}

/// Takes a running agent through a hot restart, as the old process or as the new one. Cheap to
/// clone.
#[derive(Debug, Clone)]
pub struct AgentHandover {
    pub(super) generation: Generation,
    pub(super) phase: watch::Sender<Phase>,
    pub(super) group: Group,
    pub(super) identity: Arc<AgentIdentity>,
    pub(super) sessions: SessionHandler,
    pub(super) tunnels: ConnectedTunnels,
    pub(super) uplink: watch::Receiver<UplinkStatus>,
    pub(super) conditions: ProcessConditions,
    pub(super) pause_files: Arc<tokio::sync::Mutex<()>>,
    pub(super) released: Arc<Mutex<Option<ReleasedFiles>>>,
    pub(super) restart_requests: Arc<tokio::sync::Mutex<mpsc::Receiver<RestartRequest>>>,
    pub(super) timeouts: &'static HandoverTimeouts,
}

/// Keeps this process from using the files that its successor has.
#[derive(Debug)]
pub(super) struct ReleasedFiles {
    _log: ReleasedLog,
    _pause: OwnedMutexGuard<()>,
}

impl AgentHandover {
    pub const fn generation(&self) -> Generation {
        self.generation
    }

    /// Waits until a managed update needs a hot restart. Returns `None` once the agent stops.
    pub async fn next_restart_request(&self) -> Option<RestartRequest> {
        self.restart_requests.lock().await.recv().await
    }

    /// Stops using the state that only one process may use. Follow this with [`Self::commit`] or
    /// [`Self::resume`], even if the future was dropped.
    pub async fn release(&self) -> ReleasedState {
        let conditions = self.conditions.current();
        let state = ReleasedState {
            tunnels: self.uplink.borrow().verified,
            is_member: self.is_member(&conditions),
            lacks_peer_port: conditions.contains(ConditionKind::PeerPortUnavailable),
            dns_answers: export_dns_answers(),
            denied_names: self.sessions.denied_names(),
            ..ReleasedState::after_session(self.sessions.last_session_number())
        };

        self.identity.clone().try_save_certificate().await;
        let pause_files = self.pause_files.clone().lock_owned().await;
        let log = self.group.release_log().await;
        *self.released.lock() = Some(ReleasedFiles {
            _log: log,
            _pause: pause_files,
        });

        self.phase.send_replace(Phase::Released);
        state
    }

    /// Carries on after a failed hot restart. The successor must have exited.
    pub fn resume(&self) {
        self.phase.send_replace(Phase::Owner);
        *self.released.lock() = None;
    }

    /// Sends new sessions to the successor. The agent stops once its own have ended.
    pub fn commit(&self) {
        self.tunnels.announce_handover();
        self.phase.send_replace(Phase::Lingering);
    }

    /// Resolves once this process can do what its predecessor could.
    ///
    /// # Errors
    ///
    /// Returns the agent's conditions as text if it cannot.
    pub async fn wait_until_ready_to_replace(
        &self,
        predecessor: &ReleasedState,
    ) -> Result<(), String> {
        let mut conditions = self.conditions.subscribe();
        let has_lost_peer_port = !predecessor.lacks_peer_port
            && self
                .conditions
                .current()
                .contains(ConditionKind::PeerPortUnavailable);

        let can_serve = conditions.wait_for(|now| self.can_serve_like(predecessor, now));
        if timeout(self.timeouts.ready, can_serve).await.is_err() || has_lost_peer_port {
            let conditions = self.conditions.current().without_symptoms();
            return Err(conditions
                .to_readiness_text()
                .lines()
                .collect::<Vec<_>>()
                .join("; "));
        }

        // This process can serve already, so a timeout here does not fail the restart.
        let settled = async {
            let _ = self
                .uplink
                .clone()
                .wait_for(|uplink| uplink.verified >= predecessor.tunnels)
                .await;
            let _ = conditions
                .wait_for(|now| !now.contains(ConditionKind::CatchingUp))
                .await;
        };
        let _ = timeout(self.timeouts.settle, settled).await;
        Ok(())
    }

    /// Returns whether this process has a tunnel and is a member, as far as `predecessor` did.
    fn can_serve_like(&self, predecessor: &ReleasedState, conditions: &ConditionSet) -> bool {
        (predecessor.tunnels == 0 || !conditions.contains(ConditionKind::NoTunnel))
            && (!predecessor.is_member || self.is_member(conditions))
    }

    /// Completes the hot restart in the new process.
    pub fn take_over(&self) {
        self.sessions.set_on_hold(false);
        self.phase.send_replace(Phase::Owner);
    }

    /// Puts this process's sessions under the rules of the successor at the other end of `link`,
    /// until it closes.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error or an invalid message.
    pub async fn report_sessions(&self, link: impl AsyncRead + AsyncWrite) -> io::Result<()> {
        self.sessions.report_to_successor(link).await
    }

    /// The other end of [`Self::report_sessions`].
    ///
    /// # Errors
    ///
    /// Fails on an I/O error or an invalid message. The predecessor's sessions are then no longer
    /// checked.
    pub async fn supervise_sessions(
        &self,
        link: impl AsyncRead + AsyncWrite,
        generation: u32,
    ) -> io::Result<()> {
        self.sessions.supervise_predecessor(generation, link).await
    }

    fn is_member(&self, conditions: &ConditionSet) -> bool {
        !conditions.contains(ConditionKind::NotJoined) && current_view(&self.group).error.is_empty()
    }

    pub(super) async fn wait_for_phase(&self, condition: impl Fn(Phase) -> bool) {
        // This cannot fail, because `self` holds the sender.
        let _ = self
            .phase
            .subscribe()
            .wait_for(|phase| condition(*phase))
            .await;
    }

    /// Runs `task` once this process is sure to stay, unless `stop` is canceled first.
    pub(super) async fn after_taking_over(
        self,
        stop: CancellationToken,
        task: impl Future<Output = ()>,
    ) {
        if stop
            .run_until_cancelled(self.wait_for_phase(|phase| phase != Phase::Starting))
            .await
            .is_some()
        {
            task.await;
        }
    }

    /// A lingering process renews no certificate, so only its successor learns of a revoked CA.
    pub(super) async fn follow_ca_revocations(self) {
        self.wait_for_phase(|phase| phase == Phase::Lingering).await;
        self.identity.follow_stored_revocations().await;
    }

    /// Runs the health checks. A successor first learns which targets its predecessors' sessions
    /// occupy, because a check could displace such a session.
    pub(super) async fn run_health_checks(self, checker: HealthChecker, stop: CancellationToken) {
        if self.generation.number > 0 {
            stop.run_until_cancelled(sleep(self.timeouts.session_report_delay))
                .await;
        }
        checker.run(stop).await;
    }

    /// Serves peers whenever this process has Raft. In between, they reconnect and reach the
    /// successor.
    pub(super) async fn serve_peers(self, mut listener: PeerListener, stop: CancellationToken) {
        while stop
            .run_until_cancelled(self.wait_for_phase(Phase::has_raft))
            .await
            .is_some()
        {
            let serving = stop.child_token();
            let stop_when_released = async {
                serving
                    .run_until_cancelled(self.wait_for_phase(|phase| !phase.has_raft()))
                    .await;
                serving.cancel();
            };

            tokio::join!(
                listener.run(self.group.clone(), serving.clone()),
                stop_when_released
            );
        }
    }
}
