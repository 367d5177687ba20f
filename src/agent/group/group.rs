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
    id::AgentId,
    state::{Answer, Command, GroupState, Proposal, RequestId},
    view::GroupView,
};

use crate::{
    ballot,
    door::Door,
    duties,
    error::{JoinError, OpenError, ProposeError},
    join, level, mandate,
    member::{Heard, Member, PROPOSALS_MAX},
    metrics::GROUP_PROPOSALS_TOTAL,
    network::Network,
    options::{Options, PeerDialer, Timing, Tuning},
    peer_table::Watched,
    peers,
    pool::{MESSAGE_MAX, Pool},
    propose,
    raft::Raft,
    request::{Ask, Told},
    resign, self_fence,
    service::PeerService,
    store::{self, Store, Writer},
    trust::{Notice, Trust},
    view::{self, Ended},
    warrant::Warrant,
};

/// How long shutdown waits for each component.
const STOP_DEADLINE: Duration = Duration::from_secs(5);
/// Timeout for sending a whole snapshot, in milliseconds.
const SNAPSHOT_DEADLINE_MS: u64 = 60_000;

/// A handle to this agent's member of the Raft group. Clones share one member, which runs until
/// [`Group::shutdown`].
///
/// Most methods return boxed futures, so that openraft's generic code is compiled in this crate only.
#[derive(Debug, Clone)]
pub struct Group {
    member: Arc<Member>,
    view: watch::Receiver<Arc<GroupView>>,
    ended: watch::Receiver<Ended>,
    writer: Writer,
    tasks: TaskTracker,
}

impl Group {
    /// Opens and replays the Raft log, and resumes participation if this agent is already a member. The
    /// caller must start serving [`Self::service`] soon afterward, or the peers will mark this member as
    /// down.
    ///
    /// # Errors
    ///
    /// Fails if the log is in use, corrupt, too new, fenced or owned by another agent.
    pub fn open(
        options: Options,
        dialer: Arc<dyn PeerDialer>,
    ) -> BoxFuture<'static, Result<Self, OpenError>> {
        Box::pin(Self::open_with(options, dialer, Tuning::default()))
    }

    pub(crate) async fn open_with(
        options: Options,
        dialer: Arc<dyn PeerDialer>,
        tuning: Tuning,
    ) -> Result<Self, OpenError> {
        let (dir, group, me) = (options.data_dir.clone(), options.group, options.me);
        let opened = tokio::task::spawn_blocking(move || store::open(&dir, group, me)).await;
        let store = opened.map_err(|source| OpenError::Start { source: source.into() })??;
        Self::on(options, dialer, tuning, store).await
    }

    pub(crate) async fn on(
        options: Options,
        dialer: Arc<dyn PeerDialer>,
        tuning: Tuning,
        store: Store,
    ) -> Result<Self, OpenError> {
        let (group, me) = (options.group, options.me);
        let current = store.machine.watch();
        let timing = options.profile.timing();
        let pool = Arc::new(Pool::new(group, me, dialer));
        let config = config(&options, timing, tuning)?;
        let trust = Arc::new(Trust::new(store.log.said()));
        let network = Network { pool: pool.clone(), log: store.log.clone(), trust: trust.clone(), me };
        let raft = Raft::new(me.number(), config, network, store.log.clone(), store.machine).await;
        let raft = raft.map_err(|source| OpenError::Start { source: source.into() })?;
        // Once this returns, the Raft task is running and its metrics reflect the log.
        raft.is_initialized().await.map_err(|source| OpenError::Start { source: source.into() })?;
        let member = Arc::new(Member {
            address: parking_lot::Mutex::new(options.peer_address.clone()),
            options,
            timing,
            tuning,
            raft,
            log: store.log,
            current: current.clone(),
            pool,
            heard: Heard::new(Instant::now()),
            watched: Watched::default(),
            trust,
            changing: Mutex::new(()),
            writing: RwLock::new(()),
            room: Semaphore::new(PROPOSALS_MAX),
            stood: AtomicU64::new(0),
            resigning: AtomicBool::new(false),
            leaving: AtomicBool::new(false),
            stop: CancellationToken::new(),
        });
        let (view, views) = watch::channel(Arc::new(view::first(&member)));
        let (ended, end) = watch::channel(None);
        let tasks = TaskTracker::new();
        tasks.spawn(view::run(member.clone(), view, ended));
        tasks.spawn(ballot::run(member.clone()));
        tasks.spawn(peers::run(member.clone()));
        tasks.spawn(duties::run(member.clone()));
        tasks.spawn(self_fence::run(member.clone()));
        tasks.spawn(level::run(member.clone()));
        Ok(Self { member, view: views, ended: end, writer: store.writer, tasks })
    }

    /// Returns whether the log on disk shows that this agent has been a member before.
    pub fn has_log(&self) -> bool {
        self.member.log.is_used() || self.member.current.borrow().applied.is_some()
    }

    /// Bootstraps the group with this agent as its only voter. The caller must ensure that exactly one agent
    /// per group does this. If this agent is already a member, it only announces itself again.
    ///
    /// # Errors
    ///
    /// Fails if the log belongs to a group that does not list this agent, Raft stops, or the disk is too
    /// slow.
    pub fn found(&self) -> BoxFuture<'_, Result<(), JoinError>> {
        Box::pin(async {
            join::found(&self.member).await?;
            self.shown().await
        })
    }

    /// Sets the address (`host:port`) at which peers reach this member. [`Self::join`] announces it to them.
    pub fn moved(&self, address: &str) {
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
            self.shown().await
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
        command: Command,
        timeout: Duration,
    ) -> Result<Answer, ProposeError> {
        let proposal = Proposal { request, author: author.to_owned(), through: None, at_ms: 0, command };
        self.decision(Ask::Propose(proposal), None, timeout).await
    }

    /// Proposes a change that a gateway has signed. A repeated request ID returns the original result.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::propose`].
    pub async fn pass_on(&self, warrant: &Warrant, timeout: Duration) -> Result<Answer, ProposeError> {
        self.decision(warrant.ask(), Some(warrant), timeout).await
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
    ) -> Result<Answer, ProposeError> {
        self.decision(Ask::Remove { request, author: author.to_owned(), member }, None, timeout).await
    }

    /// Permanently removes this member. An ordinary shutdown does not need this: a stopped agent stays a
    /// member.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::remove_member`].
    pub async fn leave(&self, timeout: Duration) -> Result<Answer, ProposeError> {
        let me = self.member.me();
        self.remove_member(RequestId(rand::random()), &mandate::sign(me), me, timeout).await
    }

    /// Applies a trust update from a gateway. It takes effect immediately and needs no quorum. The
    /// revocations and signing keys are on disk when this returns.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::Stopped`] if the log cannot be written.
    pub async fn inform(&self, notice: &Notice) -> Result<(), ProposeError> {
        let Member { trust, log, .. } = &*self.member;
        let seats = self.member.roster().seats;
        trust.update(notice, self.member.me(), |agent| seats.contains_key(agent));
        log.keep_said(|| trust.persisted()).await.map_err(|error| ProposeError::Stopped(error.to_string()))
    }

    /// Deletes the Raft log of a member that was permanently removed, if it exists. No process may have it
    /// open.
    ///
    /// # Errors
    ///
    /// Fails if the file exists and cannot be deleted.
    pub fn forget(data_dir: &Path) -> io::Result<()> {
        store::forget(data_dir)
    }

    /// Subscribes to this member's view of the group. The view may be stale while `quorum` is false.
    pub fn watch(&self) -> watch::Receiver<Arc<GroupView>> {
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
        let index = match self.ask(Ask::ReadIndex, None, deadline).await? {
            Told::ReadIndex { index } => index,
            Told::Answer(_) => return Err(ProposeError::NoLeader),
        };
        let mut current = self.member.current.clone();
        let applied = current.wait_for(|current| current.applied.is_some_and(|id| id.index >= index));
        match time::timeout_at(deadline, applied).await {
            Ok(Ok(current)) => Ok(current.state.clone()),
            Ok(Err(_)) => Err(ProposeError::Stopped("the Raft task exited".to_owned())),
            Err(_) => Err(ProposeError::Timeout),
        }
    }

    /// Returns the gRPC service to mount on the agent's peer listener.
    pub fn service(&self) -> Door {
        let service = PeerServer::new(PeerService::new(self.member.clone()));
        let service = service.max_decoding_message_size(MESSAGE_MAX).max_encoding_message_size(MESSAGE_MAX);
        Door::new(self.member.clone(), service)
    }

    /// Waits until this member has stopped. Returns the cause, such as a disk error, unless the stop was
    /// requested.
    pub async fn stopped(&self) -> Option<String> {
        let mut ended = self.ended.clone();
        let ended = ended.wait_for(Option::is_some).await;
        ended.map_or_else(|_| Some("the Raft task crashed".to_owned()), |cause| cause.clone().flatten())
    }

    /// Transfers leadership to another voter, if this member is the leader (Raft thesis, section 3.10). Call
    /// this before a planned shutdown, so that changes keep succeeding. If no voter can take over, this
    /// member stays the leader.
    ///
    /// From then on, this member campaigns only if no other voter does.
    pub fn resign(&self) -> BoxFuture<'_, ()> {
        Box::pin(resign::resign(&self.member))
    }

    /// Stops Raft and closes the log, so that it can be opened again. The agent stays a member of its group.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.close())
    }

    async fn close(&self) {
        self.member.stop.cancel();
        self.tasks.close();
        if timeout(STOP_DEADLINE, self.member.raft.shutdown()).await.is_err() {
            tracing::warn!("timed out stopping Raft");
        }
        if timeout(STOP_DEADLINE, self.tasks.wait()).await.is_err() {
            tracing::warn!("timed out stopping group tasks");
        }
        if timeout(STOP_DEADLINE, self.writer.close()).await.is_err() {
            tracing::warn!("timed out closing the Raft log");
        }
    }

    /// Waits until the published view lists this member.
    async fn shown(&self) -> Result<(), JoinError> {
        let me = self.member.me();
        let mut view = self.view.clone();
        let shown =
            view.wait_for(|view| view.roles.contains_key(&me) && view.state.members.contains_key(&me));
        match timeout(STOP_DEADLINE, shown).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) | Err(_) => {
                Err(JoinError::Stopped("group state is no longer being updated".to_owned()))
            }
        }
    }

    /// Simulates a disk failure: every later write fails.
    #[cfg(test)]
    pub(crate) async fn lose_disk(&self) {
        self.writer.close().await;
    }

    #[cfg(test)]
    pub(crate) fn raft(&self) -> &Raft {
        &self.member.raft
    }

    #[cfg(test)]
    pub(crate) fn stood(&self) -> u64 {
        self.member.stood.load(std::sync::atomic::Ordering::Relaxed)
    }

    fn ask<'a>(
        &'a self,
        ask: Ask,
        warrant: Option<&'a Warrant>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Told, ProposeError>> {
        Box::pin(propose::ask(&self.member, ask, warrant, deadline))
    }

    async fn decision(
        &self,
        ask: Ask,
        warrant: Option<&Warrant>,
        timeout: Duration,
    ) -> Result<Answer, ProposeError> {
        let deadline = Instant::now() + timeout;
        let told = self.ask(ask, warrant, deadline).await;
        let result = told.and_then(|told| match told {
            Told::Answer(answer) => Ok(answer),
            Told::ReadIndex { .. } => Err(ProposeError::NoLeader),
        });
        metrics::counter!(GROUP_PROPOSALS_TOTAL, "result" => propose::result_word(&result)).increment(1);
        result
    }
}

fn config(options: &Options, timing: Timing, tuning: Tuning) -> Result<Arc<Config>, OpenError> {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let config = Config {
        cluster_name: options.group.to_string(),
        heartbeat_interval: millis(timing.heartbeat),
        election_timeout_min: millis(timing.election_min),
        election_timeout_max: millis(timing.election_max),
        install_snapshot_timeout: SNAPSHOT_DEADLINE_MS,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(tuning.snapshot_every.max(1)),
        max_in_snapshot_log_to_keep: tuning.log_keep,
        // The `pre_vote` module starts elections.
        enable_elect: false,
        ..Config::default()
    };
    let config = config.validate().map_err(|source| OpenError::Start { source: source.into() })?;
    Ok(Arc::new(config))
}
