//! [`Group`], the public API of this crate.

use std::{
    collections::BTreeSet,
    fs, io,
    path::Path,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::future::BoxFuture;
use tokio::{
    sync::{OwnedMutexGuard, watch},
    task::spawn_blocking,
    time::{Instant, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use warren_core::{
    bandwidth::DemandReport,
    group::{
        membership::MemberRemoval,
        signed::Signed,
        signed_config::ConfigUpdate,
        state::{GroupCommand, Proposal, ProposalRejection, ProposalResult, RequestId},
        view::GroupView,
    },
    id::{AgentId, GroupId},
};

use crate::{
    error::{JoinError, OpenLogError, ProposeError},
    local_member_state::{CurrentMember, LocalMember, MemberContext},
    membership::join,
    metrics::GROUP_PROPOSALS_TOTAL,
    options::{Options, PeerDialer, Tuning},
    peer::{pool::PeerPool, table::PeerDemands},
    proposals::leader_message_types::LeaderRequest,
    route_to_leader,
    service::message_limits::SizeLimitedPeerService,
    store::{self, LogLocation, config_file},
    supervisor::Supervisor,
    tasks::{
        bandwidth_exchange, leader_transfer,
        login_exchange::{self, LoginResponder},
        ping,
        view_publisher::ViewPublisher,
    },
    timeouts::{HandleTimeouts, SupervisorTimeouts},
    trust::peer_trust::TrustUpdate,
};

/// A handle to this agent's member of the Raft group. Clones share one member, which runs until
/// [`Group::shutdown`].
///
/// The member is restarted after a failure, and when its log is replaced. The handle, its view and
/// its peer service stay valid, and the view keeps the last config. Meanwhile, requests fail with a
/// `Stopped` error.
///
/// Most methods return boxed futures, so that openraft's generic code is compiled in this crate
/// only.
#[derive(Debug, Clone)]
pub struct Group {
    id: GroupId,
    me: AgentId,
    context: Arc<MemberContext>,
    current: watch::Receiver<CurrentMember>,
    view: watch::Receiver<Arc<GroupView>>,
    shutdown: CancellationToken,
    tasks: TaskTracker,
    timeouts: &'static HandleTimeouts,
}

/// Keeps the Raft log closed until it is dropped. See [`Group::release_log`].
#[derive(Debug)]
pub struct ReleasedLog {
    context: Arc<MemberContext>,
    guard: Option<OwnedMutexGuard<()>>,
}

impl Drop for ReleasedLog {
    fn drop(&mut self) {
        self.context.is_log_wanted.store(false, Ordering::SeqCst);
        // Transferring leadership has set this.
        self.context.shutting_down.store(false, Ordering::SeqCst);
    }
}

impl Group {
    /// Opens and replays the Raft log, and resumes participation if this agent is already a member.
    /// The caller must start serving [`Self::peer_service`] soon afterward, or the peers will mark
    /// this member as down.
    ///
    /// A corrupt log is replaced. If the disk is full or read-only, the view has the last config
    /// that could be read, and the member starts once the disk is writable.
    ///
    /// # Errors
    ///
    /// Fails if the log is in use, too new or owned by another agent.
    pub fn open(
        options: Options,
        dialer: Arc<dyn PeerDialer>,
    ) -> BoxFuture<'static, Result<Self, OpenLogError>> {
        let location = LogLocation::Directory(options.data_dir.clone());
        Self::open_at(location, options, dialer, Tuning::default())
    }

    pub(crate) fn open_at(
        location: LogLocation,
        options: Options,
        dialer: Arc<dyn PeerDialer>,
        tuning: Tuning,
    ) -> BoxFuture<'static, Result<Self, OpenLogError>> {
        let id = options.group;
        let me = options.me;
        let context = Arc::new(MemberContext::new(options.peer_address.clone()));
        let directory = match &location {
            LogLocation::Directory(directory) => Some(directory.clone()),
            #[cfg(test)]
            _ => None,
        };
        let mut supervisor = Supervisor {
            options,
            tuning,
            location,
            pool: Arc::new(PeerPool::new(id, me, dialer)),
            context: context.clone(),
            view: ViewPublisher::new(me, context.clone()),
            current: watch::Sender::new(Err("starting".into())),
            shutdown: CancellationToken::new(),
            timeouts: SupervisorTimeouts::DEFAULT,
        };

        Box::pin(async move {
            if let Some(directory) = directory.clone() {
                let saved = spawn_blocking(move || config_file::read(&directory, me))
                    .await
                    .unwrap_or_default();
                // This comes first, because a key may have been retired since it was verified.
                context.offer_config(&saved.config);
                context.trust.set_signers(&saved.gateway_keys);
            }

            let configs = context.config.subscribe();
            let started = supervisor.start().await?;
            let current = supervisor.current.subscribe();
            let view = supervisor.view.subscribe();
            let shutdown = supervisor.shutdown.clone();

            let tasks = TaskTracker::new();
            tasks.spawn(supervisor.run(started));
            if let Some(directory) = directory {
                let trust = context.trust.clone();
                tasks.spawn(config_file::write_on_change(
                    directory,
                    me,
                    configs,
                    trust,
                    shutdown.clone(),
                ));
            }
            tasks.close();

            Ok(Self {
                id,
                me,
                context,
                current,
                view,
                shutdown,
                tasks,
                timeouts: &HandleTimeouts::DEFAULT,
            })
        })
    }

    /// Returns whether this agent's log has entries. That is not the case before the agent first
    /// joins, and after it has lost or discarded its log.
    pub fn has_log(&self) -> bool {
        match self.member() {
            Ok(member) => {
                member.log.has_entries() || member.applied_state.borrow().applied.is_some()
            }
            Err(_) => self.view.borrow().epoch > 0,
        }
    }

    /// Returns whether a gateway has reported a later epoch than that of this member's log. The
    /// member then needs [current peer addresses](Self::set_peer_hints), even if it has quorum.
    pub fn is_epoch_outdated(&self) -> bool {
        self.context
            .trust
            .is_epoch_outdated(self.view.borrow().epoch)
    }

    /// Bootstraps the group with this agent as its only voter. The caller must ensure that exactly
    /// one agent per group does this. If this agent is already a member, it only announces itself
    /// again.
    ///
    /// # Errors
    ///
    /// Fails if the log belongs to a group that does not list this agent, Raft stops, or the disk
    /// is too slow.
    pub fn bootstrap(&self) -> BoxFuture<'_, Result<(), JoinError>> {
        self.bootstrap_at(1)
    }

    /// Bootstraps the group in `epoch`, which must be later than that of any earlier log of the
    /// group.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::bootstrap`].
    pub fn bootstrap_at(&self, epoch: u64) -> BoxFuture<'_, Result<(), JoinError>> {
        Box::pin(async move {
            let member = self.member().map_err(JoinError::Stopped)?;
            member
                .log
                .adopt_epoch(epoch)
                .await
                .map_err(|error| JoinError::Stopped(error.to_string()))?;
            join::bootstrap(&member).await?;
            self.wait_until_in_view().await
        })
    }

    /// Sets the address (`host:port`) at which peers reach this member. [`Self::join`] announces it
    /// to them.
    pub fn set_peer_address(&self, address: &str) {
        address.clone_into(&mut self.context.address.lock());
    }

    /// Stops Raft while another process holds this member's identity, or starts it again. Two
    /// processes that vote under one ID can form two quorums, and the peers replicate to only one
    /// of them.
    pub fn set_suspended(&self, is_suspended: bool) {
        self.context.suspended.send_replace(is_suspended);
    }

    /// Records whether this agent has a tunnel to a gateway, which a peer asks before it drains.
    pub fn set_has_tunnel(&self, has_tunnel: bool) {
        self.context.has_tunnel.store(has_tunnel, Ordering::Relaxed);
    }

    /// Sets the addresses at which to look for peers while this member hears no leader, besides
    /// those in its log.
    pub fn set_peer_hints(&self, peers: &[(AgentId, String)]) {
        *self.context.peer_hints.lock() = peers.to_vec();
    }

    /// Joins the group through `peers`, or announces the address of a returning member. Returns
    /// once this member's own view lists it.
    ///
    /// # Errors
    ///
    /// Fails if there is no peer to contact, the group rejects this agent, Raft stops, or `timeout`
    /// expires.
    pub fn join<'a>(
        &'a self,
        peers: &'a [(AgentId, String)],
        timeout: Duration,
    ) -> BoxFuture<'a, Result<(), JoinError>> {
        Box::pin(async move {
            let member = self.member().map_err(JoinError::Stopped)?;
            join::join(&member, peers, Instant::now() + timeout).await?;
            self.wait_until_in_view().await
        })
    }

    /// Proposes a change. Followers forward it to the leader, and a repeated request ID returns the
    /// original result (Raft thesis, section 6.3).
    ///
    /// The leader accepts only configs that a gateway has signed, and changes that a member may
    /// make about itself.
    ///
    /// # Errors
    ///
    /// Fails if the group does not decide within `timeout`. The change may still be applied: see
    /// [`ProposeError::may_still_be_applied`].
    pub async fn propose(
        &self,
        request: RequestId,
        command: GroupCommand,
        timeout: Duration,
    ) -> Result<ProposalResult, ProposeError> {
        self.submit_change(
            LeaderRequest::Propose(Proposal {
                request,
                at_ms: 0,
                command,
            }),
            timeout,
        )
        .await
    }

    /// Serves from a config that the group has replicated before, without waiting for a quorum to
    /// get it from.
    ///
    /// # Errors
    ///
    /// Fails if no gateway has signed the config, or if it does not include the present one.
    pub fn catch_up(&self, update: &ConfigUpdate) -> Result<(), ProposalRejection> {
        if !update.head.is_valid(self.id, &*self.context.trust) {
            return Err(ProposalRejection::BadGatewaySignature);
        }
        let held = self.context.config.borrow().clone();
        let config = held
            .with_update(update)
            .map_err(|_| ProposalRejection::ConfigMismatch)?;
        self.context.offer_config(&Arc::new(config));
        Ok(())
    }

    /// Permanently removes an agent at a gateway's request. Its ID is banned, even if the agent has
    /// not joined yet.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::propose`], or if the remaining voters would have no quorum.
    pub async fn remove_member(
        &self,
        removal: Signed<MemberRemoval>,
        timeout: Duration,
    ) -> Result<ProposalResult, ProposeError> {
        self.submit_change(LeaderRequest::Remove(removal), timeout)
            .await
    }

    /// Tells the peers that this agent is shutting down. Returns those that respond within a
    /// second, have a tunnel, and are not shutting down themselves. Of two agents that call this at
    /// the same time, at least one excludes the other.
    pub fn announce_shutdown(&self) -> BoxFuture<'_, BTreeSet<AgentId>> {
        Box::pin(async move {
            self.context.shutting_down.store(true, Ordering::SeqCst);
            match self.member() {
                Ok(member) => ping::find_serving_peers(&member).await,
                Err(_) => BTreeSet::new(),
            }
        })
    }

    /// Permanently removes this member. An ordinary shutdown does not need this: a stopped agent
    /// stays a member.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::remove_member`].
    pub async fn leave(&self, timeout: Duration) -> Result<ProposalResult, ProposeError> {
        self.submit_change(LeaderRequest::Leave, timeout).await
    }

    /// Sets the keys (Ed25519) that verify what gateways sign. Call this before joining.
    pub fn set_gateway_keys(&self, keys: &[[u8; 32]]) {
        if self.context.trust.set_signers(keys) {
            // The config file has the keys too.
            self.context.config.send_modify(|_| ());
        }
    }

    /// Applies a trust update from a gateway. It takes effect immediately and needs no quorum. The
    /// revocations and signing keys are on disk when this returns.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::Stopped`] if the log cannot be written. The update is in effect all
    /// the same, and is saved once the disk recovers.
    pub async fn update_trust(&self, update: &TrustUpdate) -> Result<(), ProposeError> {
        let trust = &self.context.trust;
        let view = self.view.borrow().clone();
        self.set_gateway_keys(&update.signers);
        trust.update(update, self.id, self.me, |agent: &AgentId| {
            view.roles.contains_key(agent) || view.state.members.contains_key(agent)
        });

        let member = self.member().map_err(ProposeError::Stopped)?;
        if let Some(failure) = member.log.write_failure() {
            return Err(ProposeError::Stopped(failure.to_string()));
        }

        let save = member.log.save_trust(|| trust.persisted());
        match timeout(self.timeouts.save_trust, save).await {
            Ok(saved) => saved.map_err(|error| ProposeError::Stopped(error.to_string())),
            Err(_) => Err(ProposeError::Stopped(
                "the local disk is too slow".to_owned(),
            )),
        }
    }

    /// Deletes the Raft log and the config of a member that was permanently removed, if they exist.
    /// No process may have the log open.
    ///
    /// # Errors
    ///
    /// Fails if the file exists and cannot be deleted.
    #[allow(clippy::disallowed_methods, reason = "blocking API")]
    pub fn delete_log(data_dir: &Path) -> io::Result<()> {
        for name in [config_file::CONFIG_FILE, store::DATABASE_FILE] {
            if let Err(error) = fs::remove_file(data_dir.join(name))
                && error.kind() != io::ErrorKind::NotFound
            {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Subscribes to this member's view of the group. The view may be stale while `quorum` is
    /// false.
    pub fn watch_view(&self) -> watch::Receiver<Arc<GroupView>> {
        self.view.clone()
    }

    /// Tells the other members how much of each bandwidth limit this agent needs. Delivery is not
    /// guaranteed.
    pub fn report_bandwidth_demand(&self, report: &DemandReport) {
        if let Ok(member) = self.member() {
            bandwidth_exchange::broadcast(&member, report);
        }
    }

    /// Subscribes to what the other members report with [`Self::report_bandwidth_demand`].
    pub fn watch_bandwidth_demands(&self) -> watch::Receiver<PeerDemands> {
        self.context.peer_demands.subscribe()
    }

    /// Sends `report` to the [`LoginResponder`] of each other member. Returns the responses that
    /// arrive within `time_limit`.
    pub fn exchange_logins(
        &self,
        report: Vec<u8>,
        time_limit: Duration,
    ) -> BoxFuture<'_, Vec<(AgentId, Vec<u8>)>> {
        Box::pin(async move {
            match self.member() {
                Ok(member) => login_exchange::exchange(&member, report, time_limit).await,
                Err(_) => Vec::new(),
            }
        })
    }

    /// Sets the function that answers other members' [`Self::exchange_logins`]. Only the first call
    /// has an effect.
    pub fn answer_logins_with(&self, responder: LoginResponder) {
        self.context.login_responder.get_or_init(|| responder);
    }

    /// Returns the gRPC service to mount on the agent's peer listener.
    pub fn peer_service(&self) -> SizeLimitedPeerService {
        SizeLimitedPeerService::new(self.current.clone())
    }

    /// Transfers leadership to another voter, if this member is the leader (Raft thesis, section
    /// 3.10). Call this before a planned shutdown, so that changes keep succeeding. If no voter can
    /// take over, this member stays the leader.
    ///
    /// After this call, this member starts an election only if no other voter does.
    pub fn transfer_leadership(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            if let Ok(member) = self.member() {
                leader_transfer::prepare_for_shutdown(&member).await;
            }
        })
    }

    /// Transfers leadership, stops Raft and closes the log, so that another process can open it.
    /// The view stays as it was. Raft starts again when the result is dropped, or if this future
    /// is.
    pub fn release_log(&self) -> BoxFuture<'_, ReleasedLog> {
        Box::pin(async {
            let mut released = ReleasedLog {
                context: self.context.clone(),
                guard: None,
            };
            self.transfer_leadership().await;
            self.context.is_log_wanted.store(true, Ordering::SeqCst);
            released.guard = Some(self.context.log_lock.clone().lock_owned().await);
            released
        })
    }

    /// Stops Raft and closes the log, so that it can be opened again. The agent stays a member of
    /// its group.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.shutdown.cancel();
            if timeout(self.timeouts.shutdown, self.tasks.wait())
                .await
                .is_err()
            {
                tracing::warn!("timed out stopping Raft");
            }
        })
    }

    /// Returns the running member, or why there is none.
    pub(crate) fn member(&self) -> Result<Arc<LocalMember>, String> {
        self.current
            .borrow()
            .clone()
            .map_err(|cause| cause.to_string())
    }

    /// Waits until the published view lists this member.
    async fn wait_until_in_view(&self) -> Result<(), JoinError> {
        let me = self.me;
        let mut view = self.view.clone();
        let listed = view
            .wait_for(|view| view.roles.contains_key(&me) && view.state.members.contains_key(&me));
        match timeout(self.timeouts.view, listed).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(JoinError::Stopped(
                "group state is no longer being updated".to_owned(),
            )),
        }
    }

    #[cfg(test)]
    pub(crate) fn elections_started(&self) -> u64 {
        self.member()
            .map_or(0, |member| member.log.elections_started())
    }

    async fn submit_change(
        &self,
        request: LeaderRequest,
        timeout: Duration,
    ) -> Result<ProposalResult, ProposeError> {
        let deadline = Instant::now() + timeout;
        let submit = async {
            let member = self.member().map_err(ProposeError::Stopped)?;
            submit_to_leader(&member, request, deadline).await
        };
        let result = submit.await;
        metrics::counter!(GROUP_PROPOSALS_TOTAL, "result" => route_to_leader::result_label(&result))
            .increment(1);
        result
    }
}

fn submit_to_leader<'a>(
    member: &'a Arc<LocalMember>,
    request: LeaderRequest,
    deadline: Instant,
) -> BoxFuture<'a, Result<ProposalResult, ProposeError>> {
    Box::pin(route_to_leader::submit(member, request, deadline))
}

/// Returns this member's current view of the group.
pub fn current_view(group: &Group) -> Arc<GroupView> {
    group.watch_view().borrow().clone()
}
