//! The state that all tasks of the local member share, and the member's Raft status.

use std::{
    collections::BTreeSet,
    fmt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use openraft::{Instant as _, ServerState, async_runtime::WatchReceiver};
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, watch},
    time::Instant,
};
use tokio_util::sync::CancellationToken;
use warren_core::{
    config::feature_level::FeatureLevel,
    group::{epoch_grant::RaftReport, signed_config::SignedConfig, state::GroupState},
    id::AgentId,
};

use crate::{
    LoginResponder,
    error::ProposeError,
    options::{Options, RaftTiming, Tuning},
    peer::{
        pool::PeerPool,
        table::{PeerDemands, PeerTable},
    },
    raft::types::{LocalLog, RaftMembership, RaftMetrics, RaftNode, Types, agent_id},
    store::{AppliedState, LogStore, StateMachine, disk_latency},
    timeouts::MemberTimeouts,
    trust::peer_trust::PeerTrust,
};

/// Maximum number of concurrent proposals. Further ones fail with [`ProposeError::Busy`].
pub(crate) const MAX_PROPOSALS: usize = 256;

pub(crate) type Raft = openraft::Raft<Types, StateMachine>;

/// The running member, or why there is none.
pub(crate) type CurrentMember = Result<Arc<LocalMember>, Arc<str>>;

/// The state that outlives restarts of the member within one process.
#[derive(Debug, Default)]
pub(crate) struct MemberContext {
    /// A random number that tells this process from a clone with the same identity.
    pub(crate) process_id: u64,
    /// The address that this member advertises. Initially `options.peer_address`.
    pub(crate) address: Mutex<String>,
    /// The peers' addresses according to the gateway, which may be newer than those in the log.
    pub(crate) peer_hints: Mutex<Vec<(AgentId, String)>>,
    /// The state to serve until the log has caught up.
    pub(crate) fallback: Mutex<Option<Arc<GroupState>>>,
    /// The config to serve from. It is only ever replaced by one that includes it.
    pub(crate) config: watch::Sender<Arc<SignedConfig>>,
    pub(crate) peer_demands: watch::Sender<PeerDemands>,
    pub(crate) login_responder: OnceLock<LoginResponder>,
    pub(crate) trust: Arc<PeerTrust>,
    /// Set before a planned shutdown. Peers do not transfer leadership to this member, and it
    /// campaigns only if no other voter does.
    pub(crate) shutting_down: AtomicBool,
    /// Whether the agent has a tunnel to a gateway. Peers do not hand over their sessions to it
    /// otherwise.
    pub(crate) has_tunnel: AtomicBool,
    /// Set while another process holds this member's identity. Raft does not run meanwhile.
    pub(crate) suspended: watch::Sender<bool>,
    /// Held by the supervisor while it may have the log open, and by a
    /// [`ReleasedLog`](crate::ReleasedLog).
    pub(crate) log_lock: Arc<tokio::sync::Mutex<()>>,
    /// Asks the supervisor to close the log and give up `log_lock`.
    pub(crate) is_log_wanted: AtomicBool,
}

impl MemberContext {
    pub(crate) fn new(address: String) -> Self {
        Self {
            process_id: rand::random(),
            address: Mutex::new(address),
            ..Self::default()
        }
    }

    /// Serves from `offered` if it includes the present config, unless a retired key has signed it.
    pub(crate) fn offer_config(&self, offered: &Arc<SignedConfig>) {
        self.config.send_if_modified(|held| {
            let is_later = offered.version() != held.version()
                && offered.includes(held)
                && !offered
                    .head()
                    .is_some_and(|head| head.is_retired(head.group, &*self.trust));
            if is_later {
                *held = offered.clone();
            }
            is_later
        });
    }
}

/// One run of Raft on one log.
pub(crate) struct LocalMember {
    pub(crate) options: Options,
    pub(crate) context: Arc<MemberContext>,
    pub(crate) timing: RaftTiming,
    pub(crate) tuning: Tuning,
    pub(crate) raft: Raft,
    pub(crate) log: LogStore,
    pub(crate) applied_state: watch::Receiver<AppliedState>,
    pub(crate) pool: Arc<PeerPool>,
    pub(crate) election_timer: ElectionTimer,
    pub(crate) peers: PeerTable,
    pub(crate) trust: Arc<PeerTrust>,
    /// Held during a membership change, including the write of the member's record. Raft allows one
    /// change at a time.
    pub(crate) membership_lock: tokio::sync::Mutex<()>,
    pub(crate) proposal_permits: Semaphore,
    /// Snapshots are buffered in memory, so only one is received at a time.
    pub(crate) snapshot_permits: Semaphore,
    /// Set once the committed entries are known to contradict those of the leader of this term.
    pub(crate) diverged_in_term: OnceLock<u64>,
    pub(crate) stop: CancellationToken,
    pub(crate) timeouts: MemberTimeouts,
}

/// A member's role in the Raft group, taking recent contact with the leader or the quorum into
/// account.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RaftStatus {
    /// The member has neither bootstrapped nor joined a group.
    Uninitialized,
    /// The member is the leader, and a quorum has acknowledged it recently.
    Leader,
    /// The member is the leader, but no quorum has acknowledged it recently.
    LeaderWithoutQuorum,
    Follower(AgentId),
    /// The member has not heard from a leader recently, or an election is in progress.
    Leaderless,
    /// Raft has stopped, or is paused until the disk has space. The string is the cause.
    Stopped(String),
}

/// When this member last heard from the leader, and when its election timer was last reset.
#[derive(Debug)]
pub(crate) struct ElectionTimer(Mutex<TimerInstants>);

#[derive(Debug, Clone, Copy)]
struct TimerInstants {
    heartbeat: Option<Instant>,
    /// The timer is reset when this member hears from the leader, grants a vote or campaigns.
    reset: Instant,
}

impl ElectionTimer {
    pub(crate) fn new(now: Instant) -> Self {
        Self(Mutex::new(TimerInstants {
            heartbeat: None,
            reset: now,
        }))
    }

    /// Records that the leader counts as heard from until `until`, which is in the future if it has
    /// announced a pause. A delayed heartbeat does not shorten that.
    pub(crate) fn record_heartbeat(&self, until: Instant) {
        let mut instants = self.0.lock();
        let until = instants.heartbeat.map_or(until, |last| last.max(until));
        *instants = TimerInstants {
            heartbeat: Some(until),
            reset: until,
        };
    }

    /// Restarts the timer, unless an announced pause ends later.
    pub(crate) fn reset(&self, now: Instant) {
        let mut instants = self.0.lock();
        instants.reset = instants.reset.max(now);
    }

    pub(crate) fn last_heartbeat(&self) -> Option<Instant> {
        self.0.lock().heartbeat
    }

    pub(crate) fn last_reset(&self) -> Instant {
        self.0.lock().reset
    }
}

impl LocalMember {
    /// Returns the highest feature level to which this member lets the group rise.
    pub(crate) fn offered_level(&self) -> FeatureLevel {
        if self.options.may_roll_back.load(Relaxed) {
            self.state().level
        } else {
            self.tuning.level
        }
    }

    pub(crate) fn me(&self) -> AgentId {
        self.options.me
    }

    pub(crate) fn raft_node(&self) -> RaftNode {
        let log_id = self.log.identity().log_id;
        RaftNode {
            address: self.address(),
            name: self.options.name.clone(),
            log_id,
        }
    }

    /// Returns the address that this member advertises to its peers.
    pub(crate) fn address(&self) -> String {
        self.context.address.lock().clone()
    }

    /// Returns whether the applied state includes everything that was committed before the log was
    /// created or emptied.
    pub(crate) fn has_caught_up(&self) -> bool {
        let log = self.local_log();
        self.applied_state.borrow().has_caught_up(log)
    }

    pub(crate) fn local_log(&self) -> LocalLog {
        LocalLog {
            owner: self.me(),
            instance: self.log.identity().log_id,
            resync_term: self.log.resync_term(),
        }
    }

    pub(crate) fn describe_log(&self) -> RaftReport {
        let membership = self
            .raft
            .metrics()
            .borrow_watched()
            .membership_config
            .clone();
        self.local_log()
            .describe(self.log.last_log_id(), &membership)
    }

    /// Returns whether this member may start an election: its log is admitted, and not known to
    /// lack committed entries.
    pub(crate) fn may_campaign(&self) -> bool {
        let log = self.describe_log();
        !log.voters.is_empty()
            && !self
                .trust
                .lacks_committed_entries(self.log.identity().epoch, log.last_log_index)
    }

    /// Returns whether the group has quorum, as far as this member can tell.
    pub(crate) fn has_quorum(&self) -> bool {
        match self.status() {
            RaftStatus::Leader => true,
            RaftStatus::Follower(leader) => self.peers.leader_has_quorum(leader),
            RaftStatus::Uninitialized
            | RaftStatus::LeaderWithoutQuorum
            | RaftStatus::Leaderless
            | RaftStatus::Stopped(_) => false,
        }
    }

    pub(crate) fn metrics(&self) -> RaftMetrics {
        self.raft.metrics().borrow_watched().clone()
    }

    pub(crate) fn state(&self) -> Arc<GroupState> {
        self.applied_state.borrow().state.clone()
    }

    pub(crate) fn membership(&self) -> RaftMembership {
        RaftMembership::from_stored(&self.raft.metrics().borrow_watched().membership_config)
    }

    /// Returns whether the membership has no other agent, not even a learner.
    pub(crate) fn is_alone(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics
            .membership_config
            .nodes()
            .all(|(id, _)| *id == metrics.id)
    }

    pub(crate) fn status(&self) -> RaftStatus {
        if self.stop.is_cancelled() {
            return RaftStatus::Stopped("shutting down".to_owned());
        }
        // Raft does not notice that it is blocked on the disk.
        if let Some(failure) = self.log.write_failure() {
            return RaftStatus::Stopped(failure.to_string());
        }

        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let contact_timeout = self
            .timing
            .contact_timeout()
            .max(self.write_latency(&metrics) * 5)
            + self.relay_delay(&metrics);
        let heartbeat = self.election_timer.last_heartbeat();
        match status_from_metrics(&metrics, heartbeat, Instant::now(), contact_timeout) {
            // This member ignores a revoked leader.
            RaftStatus::Follower(leader) if self.trust.is_revoked(leader) => RaftStatus::Leaderless,
            status => status,
        }
    }

    /// Returns how long after the leader's last heartbeat no other member can be elected (Raft
    /// thesis, section 4.2.3). The lease is longer on slow disks, because a leader sends no
    /// heartbeats while it saves a vote or compacts its log, and over the gateway's relay.
    pub(crate) fn leader_lease(&self) -> Duration {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        self.timing.lease().max(self.write_latency(&metrics) * 3) + self.relay_delay(&metrics)
    }

    /// Returns the time that the relay adds on the path to the leader or, on the leader, to the
    /// voters.
    fn relay_delay(&self, metrics: &RaftMetrics) -> Duration {
        if metrics.state == ServerState::Leader {
            self.pool
                .relay_delay(metrics.membership_config.voter_ids().filter_map(agent_id))
        } else {
            self.pool
                .relay_delay(metrics.current_leader.and_then(agent_id))
        }
    }

    /// Returns the recent latency of this member's disk or, on the leader, of a write to a
    /// majority.
    fn write_latency(&self, metrics: &RaftMetrics) -> Duration {
        if metrics.state != ServerState::Leader {
            return self.log.write_latency();
        }
        let voters: BTreeSet<_> = metrics
            .membership_config
            .voter_ids()
            .filter_map(agent_id)
            .collect();
        let others = voters.iter().filter(|voter| **voter != self.me());
        let others = others
            .map(|voter| self.pool.write_latency(*voter))
            .collect();
        disk_latency::quorum_latency(self.log.write_latency(), others, voters.len() / 2 + 1)
    }

    /// Returns the current leader, if its lease has not expired. This member then refuses
    /// pre-votes, and names that leader in responses to pings and join requests.
    pub(crate) fn leaseholder(&self) -> Option<AgentId> {
        let lease = self.leader_lease();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader.and_then(agent_id)?;
        let since_contact = if leader == self.me() {
            time_since_quorum_ack(&metrics)?
        } else {
            self.election_timer.last_heartbeat()?.elapsed()
        };
        (since_contact <= lease && !self.trust.is_revoked(leader)).then_some(leader)
    }

    /// Returns whether this member is the leader with quorum or follows a live leader, so that its
    /// log is current.
    pub(crate) fn has_live_leader(&self) -> bool {
        matches!(self.status(), RaftStatus::Leader | RaftStatus::Follower(_))
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.status() == RaftStatus::Leader
    }

    /// Returns the error for a proposal that failed because there is no leader. `sent` is whether
    /// the proposal may already have been appended to a previous leader's log.
    pub(crate) fn no_leader_error(&self, sent: bool) -> ProposeError {
        let membership = self.membership();
        let reachable = self.peers.count_responsive(&membership.voters, self.me());
        leaderless_error(&membership, reachable, sent)
    }

    /// Returns the error for a leader that has lost quorum. Raft notices the loss before the pings
    /// do, so the number of reachable voters is capped below a majority.
    pub(crate) fn no_quorum_error(&self, sent: bool) -> ProposeError {
        let membership = self.membership();
        let reachable = self
            .peers
            .count_responsive(&membership.voters, self.me())
            .min(membership.majority() - 1);
        ProposeError::NoQuorum {
            voters: membership.voters.len(),
            reachable,
            sent,
        }
    }
}

fn leaderless_error(membership: &RaftMembership, reachable: usize, sent: bool) -> ProposeError {
    if reachable < membership.majority() {
        ProposeError::NoQuorum {
            voters: membership.voters.len(),
            reachable,
            sent,
        }
    } else if sent {
        ProposeError::Timeout
    } else {
        ProposeError::NoLeader
    }
}

/// Returns how long ago this leader sent the latest request that a quorum has acknowledged.
fn time_since_quorum_ack(metrics: &RaftMetrics) -> Option<Duration> {
    if metrics.membership_config.voter_ids().eq([metrics.id]) {
        return Some(Duration::ZERO);
    }
    metrics.last_quorum_acked.map(|sent| sent.elapsed())
}

fn status_from_metrics(
    metrics: &RaftMetrics,
    last_heartbeat: Option<Instant>,
    now: Instant,
    contact_timeout: Duration,
) -> RaftStatus {
    if let Err(fatal) = &metrics.running_state {
        return RaftStatus::Stopped(fatal.to_string());
    }
    if metrics.membership_config.nodes().next().is_none() {
        return RaftStatus::Uninitialized;
    }

    let fresh = last_heartbeat.is_some_and(|at| now.duration_since(at) <= contact_timeout);
    match (metrics.state, time_since_quorum_ack(metrics)) {
        (ServerState::Leader, Some(elapsed)) if elapsed <= contact_timeout => RaftStatus::Leader,
        (ServerState::Leader, Some(_)) => RaftStatus::LeaderWithoutQuorum,
        // Just elected, and still waiting for the first acknowledgment.
        (ServerState::Leader, None) => RaftStatus::Leaderless,
        (ServerState::Shutdown, _) => RaftStatus::Stopped("shutting down".to_owned()),
        (ServerState::Learner | ServerState::Follower | ServerState::Candidate, _) => {
            match metrics.current_leader.and_then(agent_id) {
                Some(leader) if fresh => RaftStatus::Follower(leader),
                _ => RaftStatus::Leaderless,
            }
        }
    }
}

impl fmt::Debug for LocalMember {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalMember")
            .field("group", &self.options.group)
            .field("me", &self.me())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use openraft::{metrics::SerdeInstant, type_config::TypeConfigExt};

    use super::*;
    use crate::{options::RaftProfile, raft::types::StoredMembership};

    #[test]
    fn sent_proposal_is_reported_as_maybe_applied() {
        let voters = [1, 2, 3].map(AgentId::from_random).into();
        let membership = RaftMembership {
            voters,
            ..RaftMembership::default()
        };
        for reachable in 1..=3 {
            assert!(
                leaderless_error(&membership, reachable, true).may_still_be_applied(),
                "{reachable} reachable"
            );
            assert!(
                !leaderless_error(&membership, reachable, false).may_still_be_applied(),
                "{reachable} reachable"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn status_depends_on_recent_leader_and_quorum_contact() {
        let timeout = RaftProfile::Lan.timing().contact_timeout();
        let now = Instant::now();
        let mut metrics = RaftMetrics::new_initial(1);
        assert_eq!(
            status_from_metrics(&metrics, None, now, timeout),
            RaftStatus::Uninitialized
        );

        let nodes =
            std::collections::BTreeMap::from([(1, RaftNode::default()), (2, RaftNode::default())]);
        let membership = openraft::Membership::new(vec![BTreeSet::from([1, 2])], nodes).unwrap();
        metrics.membership_config = Arc::new(StoredMembership::new(None, membership));
        metrics.current_leader = Some(2);
        metrics.state = ServerState::Follower;
        assert_eq!(
            status_from_metrics(&metrics, None, now, timeout),
            RaftStatus::Leaderless
        );
        let leader = agent_id(2).unwrap();
        assert_eq!(
            status_from_metrics(&metrics, Some(now), now, timeout),
            RaftStatus::Follower(leader)
        );
        let late = now + timeout + Duration::from_millis(1);
        assert_eq!(
            status_from_metrics(&metrics, Some(now), late, timeout),
            RaftStatus::Leaderless
        );

        metrics.state = ServerState::Leader;
        assert_eq!(
            status_from_metrics(&metrics, None, now, timeout),
            RaftStatus::Leaderless
        );
        metrics.last_quorum_acked = Some(SerdeInstant::new(Types::now()));
        assert_eq!(
            status_from_metrics(&metrics, None, now, timeout),
            RaftStatus::Leader
        );
        tokio::time::advance(timeout + Duration::from_millis(1)).await;
        assert_eq!(
            status_from_metrics(&metrics, None, now, timeout),
            RaftStatus::LeaderWithoutQuorum
        );
    }
}
