//! The public API.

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

/// How long a stop waits for each part.
const STOP_DEADLINE: Duration = Duration::from_secs(5);
/// How long a leader may take to send a whole snapshot.
const SNAPSHOT_DEADLINE_MS: u64 = 60_000;

/// One member of a group. Cheap to clone; all clones are the same member, which runs until
/// [`Group::shutdown`].
///
/// Most futures are boxed, so that their code, and with it all of openraft, is generated in this crate alone.
#[derive(Debug, Clone)]
pub struct Group {
    member: Arc<Member>,
    view: watch::Receiver<Arc<GroupView>>,
    ended: watch::Receiver<Ended>,
    writer: Writer,
    tasks: TaskTracker,
}

impl Group {
    /// Opens and replays the member's log, and takes part in the group if this agent is already a member. The
    /// caller must serve [`Self::service`] soon after, or the other members judge this one dead.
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
        // After this answer the Raft core runs, and its metrics describe this log.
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

    /// Whether the log on disk shows that this agent was a member before.
    pub fn has_log(&self) -> bool {
        self.member.log.is_used() || self.member.current.borrow().applied.is_some()
    }

    /// Makes this agent the first member of its group. Exactly one agent of a group may do this; the caller
    /// decides which. If this agent founded the group before, this only announces it again.
    pub fn found(&self) -> BoxFuture<'_, Result<(), JoinError>> {
        Box::pin(async {
            join::found(&self.member).await?;
            self.shown().await
        })
    }

    /// Sets the address where other members reach this one. [`Self::join`] announces it to them.
    pub fn moved(&self, address: &str) {
        address.clone_into(&mut self.member.address.lock());
    }

    /// Becomes a member through `peers`, or announces a returning member's address again. Returns when this
    /// member's own view lists it as a member.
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

    /// Proposes a change to the group. Any member accepts proposals. `author` is `agent agt-…` for this
    /// member itself: the group then accepts only what a member may report about itself. For gateways see
    /// [`Self::pass_on`]. A repeated request id gets the same answer. After an error, the change may still
    /// have been made: see [`ProposeError`].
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

    /// Proposes what a gateway requested from this member. A repeated request id gets the same answer.
    pub async fn pass_on(&self, warrant: &Warrant, timeout: Duration) -> Result<Answer, ProposeError> {
        self.decision(warrant.ask(), Some(warrant), timeout).await
    }

    /// Removes an agent permanently from the records, the voters and the learners. The group never admits its
    /// id again, even if the agent has not joined yet. Refused if the remaining voters would have no quorum.
    pub async fn remove_member(
        &self,
        request: RequestId,
        author: &str,
        member: AgentId,
        timeout: Duration,
    ) -> Result<Answer, ProposeError> {
        self.decision(Ask::Remove { request, author: author.to_owned(), member }, None, timeout).await
    }

    /// Removes this member permanently. Not needed for a stop: a stopped agent stays a member.
    pub async fn leave(&self, timeout: Duration) -> Result<Answer, ProposeError> {
        let me = self.member.me();
        self.remove_member(RequestId(rand::random()), &mandate::sign(me), me, timeout).await
    }

    /// Accepts a gateway's notice about the group. The notice applies at once and needs no majority. When
    /// this returns, the revoked agents are on disk, and they stay there.
    pub async fn inform(&self, notice: &Notice) -> Result<(), ProposeError> {
        let Member { trust, log, .. } = &*self.member;
        let seats = self.member.roster().seats;
        trust.update(notice, self.member.me(), |agent| seats.contains_key(agent));
        log.keep_said(|| trust.persisted()).await.map_err(|error| ProposeError::Stopped(error.to_string()))
    }

    /// Deletes the log of a member that left permanently. No process may have the log open. Does nothing if
    /// there is no log.
    pub fn forget(data_dir: &Path) -> io::Result<()> {
        store::forget(data_dir)
    }

    /// This member's view and its changes. Its fields show when it is stale.
    pub fn watch(&self) -> watch::Receiver<Arc<GroupView>> {
        self.view.clone()
    }

    /// The state with every change that was committed before the call. Use it to base decisions on.
    pub async fn read_linearizable(&self, timeout: Duration) -> Result<Arc<GroupState>, ProposeError> {
        let deadline = Instant::now() + timeout;
        let index = match self.ask(Ask::Barrier, None, deadline).await? {
            Told::Barrier { index } => index,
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

    /// The gRPC service to mount on the listener for members.
    pub fn service(&self) -> Door {
        let service = PeerServer::new(PeerService::new(self.member.clone()));
        let service = service.max_decoding_message_size(MESSAGE_MAX).max_encoding_message_size(MESSAGE_MAX);
        Door::new(self.member.clone(), service)
    }

    /// Resolves when the member no longer takes part in the group. Returns the cause if the stop was not
    /// requested, for example a full disk.
    pub async fn stopped(&self) -> Option<String> {
        let mut ended = self.ended.clone();
        let ended = ended.wait_for(Option::is_some).await;
        ended.map_or_else(|_| Some("the Raft task crashed".to_owned()), |cause| cause.clone().flatten())
    }

    /// Hands the lead to another voter, if this member leads. Call this before a planned stop: edits are not
    /// refused during the change. Afterwards this member does not lead until it is opened again. If no voter
    /// can take over, this member continues to lead.
    pub fn resign(&self) -> BoxFuture<'_, ()> {
        Box::pin(resign::resign(&self.member))
    }

    /// Stops taking part and closes the log, so that it can be opened again. The agent stays a member of its
    /// group.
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

    /// Waits until this member's view shows what its log already contains.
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

    /// Simulates a lost disk: every later write fails.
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
            Told::Barrier { .. } => Err(ProposeError::NoLeader),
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
        // The `ballot` module starts elections.
        enable_elect: false,
        ..Config::default()
    };
    let config = config.validate().map_err(|source| OpenError::Start { source: source.into() })?;
    Ok(Arc::new(config))
}
