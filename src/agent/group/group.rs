//! [`Group`], the public API of this crate.

use std::{
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use openraft::{Config, SnapshotPolicy};
use tokio::{
    sync::{Mutex, RwLock, Semaphore, watch},
    time::{self, Instant, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use warren_api::v1::peer_server::PeerServer;
use warren_core::{
    group_view::GroupView,
    id::AgentId,
    state::{GroupCommand, GroupState, Proposal, ProposalResult, RequestId},
};

use crate::{
    authorize_proposal, autopilot,
    error::{JoinError, OpenLogError, ProposeError},
    feature_level_store,
    gateway_signed_request::SignedRequest,
    join,
    leader_message_types::{LeaderRequest, LeaderResponse},
    leader_transfer,
    local_member_state::{ElectionTimer, LocalMember, MAX_PROPOSALS},
    message_limits::SizeLimitedPeerService,
    metrics::GROUP_PROPOSALS_TOTAL,
    options::{Options, PeerDialer, RaftTiming, Tuning},
    peer_pool::{MAX_MESSAGE_BYTES, PeerPool},
    peer_service::PeerService,
    peer_table::PeerTable,
    peer_trust::{PeerTrust, TrustUpdate},
    ping, pre_vote,
    raft_network::PeerNetwork,
    raft_types::Raft,
    route_to_leader, stop_after_recovery,
    store::{self, LogWriter, RaftStore},
    view_publisher::{self, StopCause},
};

/// How long shutdown waits for each component.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for sending a whole snapshot, in milliseconds.
const SNAPSHOT_TIMEOUT_MS: u64 = 60_000;

/// A handle to this agent's member of the Raft group. Clones share one member, which runs until
/// [`Group::shutdown`].
///
/// Most methods return boxed futures, so that openraft's generic code is compiled in this crate only.
#[derive(Debug, Clone)]
pub struct Group {
    member: Arc<LocalMember>,
    view: watch::Receiver<Arc<GroupView>>,
    stop_cause: watch::Receiver<StopCause>,
    writer: LogWriter,
    tasks: TaskTracker,
}

impl Group {
    /// Opens and replays the Raft log, and resumes participation if this agent is already a member. The
    /// caller must start serving [`Self::peer_service`] soon afterward, or the peers will mark this member as
    /// down.
    ///
    /// # Errors
    ///
    /// Fails if the log is in use, corrupt, too new, fenced or owned by another agent.
    pub fn open(
        options: Options,
        dialer: Arc<dyn PeerDialer>,
    ) -> BoxFuture<'static, Result<Self, OpenLogError>> {
        Box::pin(Self::open_with_tuning(options, dialer, Tuning::default()))
    }

    pub(crate) async fn open_with_tuning(
        options: Options,
        dialer: Arc<dyn PeerDialer>,
        tuning: Tuning,
    ) -> Result<Self, OpenLogError> {
        let (dir, group, me) = (options.data_dir.clone(), options.group, options.me);
        let opened = tokio::task::spawn_blocking(move || store::open(&dir, group, me)).await;
        let store = opened.map_err(|source| OpenLogError::Start { source: source.into() })??;
        Self::start_with_store(options, dialer, tuning, store).await
    }

    pub(crate) async fn start_with_store(
        options: Options,
        dialer: Arc<dyn PeerDialer>,
        tuning: Tuning,
        store: RaftStore,
    ) -> Result<Self, OpenLogError> {
        let (group, me) = (options.group, options.me);
        let current = store.state_machine.watch();
        let timing = options.profile.timing();
        let pool = Arc::new(PeerPool::new(group, me, dialer));
        let config = raft_config(&options, timing, tuning)?;
        let trust = Arc::new(PeerTrust::new(store.log.persisted_trust()));
        let network = PeerNetwork { pool: pool.clone(), log: store.log.clone(), trust: trust.clone(), me };
        let raft = Raft::new(me.number(), config, network, store.log.clone(), store.state_machine).await;
        let raft = raft.map_err(|source| OpenLogError::Start { source: source.into() })?;
        // Once this returns, the Raft task is running and its metrics reflect the log.
        raft.is_initialized().await.map_err(|source| OpenLogError::Start { source: source.into() })?;
        let member = Arc::new(LocalMember {
            address: parking_lot::Mutex::new(options.peer_address.clone()),
            options,
            timing,
            tuning,
            raft,
            log: store.log,
            applied_state: current.clone(),
            pool,
            election_timer: ElectionTimer::new(Instant::now()),
            peers: PeerTable::default(),
            trust,
            membership_lock: Mutex::new(()),
            write_gate: RwLock::new(()),
            proposal_permits: Semaphore::new(MAX_PROPOSALS),
            elections_started: AtomicU64::new(0),
            transferring: AtomicBool::new(false),
            shutting_down: AtomicBool::new(false),
            stop: CancellationToken::new(),
        });
        let (view_tx, view) = watch::channel(Arc::new(view_publisher::initial_view(&member)));
        let (stop_cause_tx, stop_cause) = watch::channel(None);
        let tasks = TaskTracker::new();
        tasks.spawn(view_publisher::publish_updates(member.clone(), view_tx, stop_cause_tx));
        tasks.spawn(pre_vote::run(member.clone()));
        tasks.spawn(ping::run(member.clone()));
        tasks.spawn(autopilot::run(member.clone()));
        tasks.spawn(stop_after_recovery::stop_when_superseded(member.clone()));
        tasks.spawn(feature_level_store::persist_changes(member.clone()));
        Ok(Self { member, view, stop_cause, writer: store.writer, tasks })
    }

    /// Returns whether the log on disk shows that this agent has been a member before.
    pub fn has_log(&self) -> bool {
        self.member.log.has_entries() || self.member.applied_state.borrow().applied.is_some()
    }

    /// Bootstraps the group with this agent as its only voter. The caller must ensure that exactly one agent
    /// per group does this. If this agent is already a member, it only announces itself again.
    ///
    /// # Errors
    ///
    /// Fails if the log belongs to a group that does not list this agent, Raft stops, or the disk is too
    /// slow.
    pub fn bootstrap(&self) -> BoxFuture<'_, Result<(), JoinError>> {
        Box::pin(async {
            join::bootstrap(&self.member).await?;
            self.wait_until_in_view().await
        })
    }

    /// Sets the address (`host:port`) at which peers reach this member. [`Self::join`] announces it to them.
    pub fn set_peer_address(&self, address: &str) {
        address.clone_into(&mut self.member.address.lock());
    }

    /// Joins the group through `peers`, or announces the address of a returning member. Returns once this
    /// member's own view lists it.
    ///
    /// # Errors
    ///
    /// Fails if there is no peer to contact, the group rejects this agent, Raft stops, or `timeout` expires.
    pub fn join<'a>(
        &'a self,
        peers: &'a [(AgentId, String)],
        timeout: Duration,
    ) -> BoxFuture<'a, Result<(), JoinError>> {
        Box::pin(async move {
            join::join(&self.member, peers, Instant::now() + timeout).await?;
            self.wait_until_in_view().await
        })
    }

    /// Proposes a change. Followers forward it to the leader, and a repeated request ID returns the original
    /// result (Raft thesis, section 6.3).
    ///
    /// If `author` is this agent (`agent agt-…`), the leader accepts only changes that a member may make
    /// about itself. Requests from a gateway go through [`Self::propose_signed`].
    ///
    /// # Errors
    ///
    /// Fails if the group does not decide within `timeout`. The change may still be applied: see
    /// [`ProposeError::may_still_be_applied`].
    pub async fn propose(
        &self,
        request: RequestId,
        author: &str,
        command: GroupCommand,
        timeout: Duration,
    ) -> Result<ProposalResult, ProposeError> {
        let proposal = Proposal { request, author: author.to_owned(), via_agent: None, at_ms: 0, command };
        self.submit_change(LeaderRequest::Propose(proposal), None, timeout).await
    }

    /// Proposes a change that a gateway has signed. A repeated request ID returns the original result.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::propose`].
    pub async fn propose_signed(
        &self,
        signed: &SignedRequest,
        timeout: Duration,
    ) -> Result<ProposalResult, ProposeError> {
        self.submit_change(signed.to_leader_request(), Some(signed), timeout).await
    }

    /// Permanently removes an agent from the group. Its ID is banned, even if the agent has not joined yet.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::propose`], or if the remaining voters would have no quorum.
    pub async fn remove_member(
        &self,
        request: RequestId,
        author: &str,
        member: AgentId,
        timeout: Duration,
    ) -> Result<ProposalResult, ProposeError> {
        let request = LeaderRequest::Remove { request, author: author.to_owned(), member };
        self.submit_change(request, None, timeout).await
    }

    /// Permanently removes this member. An ordinary shutdown does not need this: a stopped agent stays a
    /// member.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::remove_member`].
    pub async fn leave(&self, timeout: Duration) -> Result<ProposalResult, ProposeError> {
        let me = self.member.me();
        self.remove_member(RequestId(rand::random()), &authorize_proposal::agent_author(me), me, timeout)
            .await
    }

    /// Applies a trust update from a gateway. It takes effect immediately and needs no quorum. The
    /// revocations and signing keys are on disk when this returns.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::Stopped`] if the log cannot be written.
    pub async fn update_trust(&self, update: &TrustUpdate) -> Result<(), ProposeError> {
        let LocalMember { trust, log, .. } = &*self.member;
        let nodes = self.member.membership().nodes;
        trust.update(update, self.member.me(), |agent| nodes.contains_key(agent));
        log.save_trust(|| trust.persisted()).await.map_err(|error| ProposeError::Stopped(error.to_string()))
    }

    /// Deletes the Raft log of a member that was permanently removed, if it exists. No process may have it
    /// open.
    ///
    /// # Errors
    ///
    /// Fails if the file exists and cannot be deleted.
    pub fn delete_log(data_dir: &Path) -> io::Result<()> {
        store::delete_database(data_dir)
    }

    /// Subscribes to this member's view of the group. The view may be stale while `quorum` is false.
    pub fn watch_view(&self) -> watch::Receiver<Arc<GroupView>> {
        self.view.clone()
    }

    /// Returns a state that includes every change committed before the call, using a read index (Raft thesis,
    /// section 6.4).
    ///
    /// # Errors
    ///
    /// Fails if no leader confirms its quorum within `timeout`, or if Raft has stopped.
    pub async fn read_linearizable(&self, timeout: Duration) -> Result<Arc<GroupState>, ProposeError> {
        let deadline = Instant::now() + timeout;
        let index = match self.submit_to_leader(LeaderRequest::ReadIndex, None, deadline).await? {
            LeaderResponse::ReadIndex { index } => index,
            LeaderResponse::Answer(_) => return Err(ProposeError::NoLeader),
        };
        let mut current = self.member.applied_state.clone();
        let applied = current.wait_for(|current| current.applied.is_some_and(|id| id.index >= index));
        match time::timeout_at(deadline, applied).await {
            Ok(Ok(current)) => Ok(current.state.clone()),
            Ok(Err(_)) => Err(ProposeError::Stopped("the Raft task exited".to_owned())),
            Err(_) => Err(ProposeError::Timeout),
        }
    }

    /// Returns the gRPC service to mount on the agent's peer listener.
    pub fn peer_service(&self) -> SizeLimitedPeerService {
        let service = PeerServer::new(PeerService::new(self.member.clone()));
        let service =
            service.max_decoding_message_size(MAX_MESSAGE_BYTES).max_encoding_message_size(MAX_MESSAGE_BYTES);
        SizeLimitedPeerService::new(self.member.clone(), service)
    }

    /// Waits until this member has stopped. Returns the cause, such as a disk error, unless the stop was
    /// requested.
    pub async fn stopped(&self) -> Option<String> {
        let mut ended = self.stop_cause.clone();
        let ended = ended.wait_for(Option::is_some).await;
        ended.map_or_else(|_| Some("the Raft task crashed".to_owned()), |cause| cause.clone().flatten())
    }

    /// Transfers leadership to another voter, if this member is the leader (Raft thesis, section 3.10). Call
    /// this before a planned shutdown, so that changes keep succeeding. If no voter can take over, this
    /// member stays the leader.
    ///
    /// After this call, this member starts an election only if no other voter does.
    pub fn transfer_leadership(&self) -> BoxFuture<'_, ()> {
        Box::pin(leader_transfer::prepare_for_shutdown(&self.member))
    }

    /// Stops Raft and closes the log, so that it can be opened again. The agent stays a member of its group.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.stop_raft_and_close_log())
    }

    async fn stop_raft_and_close_log(&self) {
        self.member.stop.cancel();
        self.tasks.close();
        if timeout(SHUTDOWN_TIMEOUT, self.member.raft.shutdown()).await.is_err() {
            tracing::warn!("timed out stopping Raft");
        }
        if timeout(SHUTDOWN_TIMEOUT, self.tasks.wait()).await.is_err() {
            tracing::warn!("timed out stopping group tasks");
        }
        if timeout(SHUTDOWN_TIMEOUT, self.writer.close()).await.is_err() {
            tracing::warn!("timed out closing the Raft log");
        }
    }

    /// Waits until the published view lists this member.
    async fn wait_until_in_view(&self) -> Result<(), JoinError> {
        let me = self.member.me();
        let mut view = self.view.clone();
        let listed =
            view.wait_for(|view| view.roles.contains_key(&me) && view.state.members.contains_key(&me));
        match timeout(SHUTDOWN_TIMEOUT, listed).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(JoinError::Stopped("group state is no longer being updated".to_owned())),
        }
    }

    /// Simulates a disk failure: every later write fails.
    #[cfg(test)]
    pub(crate) async fn fail_disk(&self) {
        self.writer.close().await;
    }

    #[cfg(test)]
    pub(crate) fn raft(&self) -> &Raft {
        &self.member.raft
    }

    #[cfg(test)]
    pub(crate) fn elections_started(&self) -> u64 {
        self.member.elections_started.load(std::sync::atomic::Ordering::Relaxed)
    }

    fn submit_to_leader<'a>(
        &'a self,
        request: LeaderRequest,
        signed: Option<&'a SignedRequest>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<LeaderResponse, ProposeError>> {
        Box::pin(route_to_leader::submit(&self.member, request, signed, deadline))
    }

    async fn submit_change(
        &self,
        request: LeaderRequest,
        signed: Option<&SignedRequest>,
        timeout: Duration,
    ) -> Result<ProposalResult, ProposeError> {
        let deadline = Instant::now() + timeout;
        let response = self.submit_to_leader(request, signed, deadline).await;
        let result = response.and_then(|response| match response {
            LeaderResponse::Answer(answer) => Ok(answer),
            LeaderResponse::ReadIndex { .. } => Err(ProposeError::NoLeader),
        });
        metrics::counter!(GROUP_PROPOSALS_TOTAL, "result" => route_to_leader::result_label(&result))
            .increment(1);
        result
    }
}

fn raft_config(options: &Options, timing: RaftTiming, tuning: Tuning) -> Result<Arc<Config>, OpenLogError> {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let config = Config {
        cluster_name: options.group.to_string(),
        heartbeat_interval: millis(timing.heartbeat),
        election_timeout_min: millis(timing.election_min),
        election_timeout_max: millis(timing.election_max),
        install_snapshot_timeout: SNAPSHOT_TIMEOUT_MS,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(tuning.snapshot_interval.max(1)),
        max_in_snapshot_log_to_keep: tuning.retained_entries,
        // The `pre_vote` module starts elections.
        enable_elect: false,
        ..Config::default()
    };
    config.validate().map(Arc::new).map_err(|source| OpenLogError::Start { source: source.into() })
}
