//! The state that all tasks of the local member share, and the member's Raft status.

use std::{
    collections::BTreeSet,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use openraft::ServerState;
use parking_lot::Mutex;
use tokio::{
    sync::{RwLock, Semaphore, watch},
    time::Instant,
};
use tokio_util::sync::CancellationToken;
use warren_core::{id::AgentId, state::GroupState};

use crate::{
    error::ProposeError,
    fence::Fenced,
    options::{Options, Timing, Tuning},
    pace,
    peer_table::Watched,
    pool::Pool,
    raft::{Metrics, Raft, Roster, Seat, agent},
    store::{Current, LogStore},
    trust::Trust,
};

/// Maximum number of concurrent proposals. Further ones fail with [`ProposeError::Busy`].
pub(crate) const PROPOSALS_MAX: usize = 256;

pub(crate) struct Member {
    pub(crate) options: Options,
    /// The address that this member advertises. Initially `options.peer_address`.
    pub(crate) address: Mutex<String>,
    pub(crate) timing: Timing,
    pub(crate) tuning: Tuning,
    pub(crate) raft: Raft,
    pub(crate) log: LogStore,
    pub(crate) current: watch::Receiver<Current>,
    pub(crate) pool: Arc<Pool>,
    pub(crate) heard: Heard,
    pub(crate) watched: Watched,
    pub(crate) trust: Arc<Trust>,
    /// Held during a membership change, including the write of the member's record. Raft allows one change at
    /// a time.
    pub(crate) changing: tokio::sync::Mutex<()>,
    /// [`LocalMember::write`] holds this for reading. A leadership transfer holds it for writing, to keep the
    /// log from growing.
    pub(crate) writing: RwLock<()>,
    pub(crate) room: Semaphore,
    /// Number of elections that this member has started.
    pub(crate) stood: AtomicU64,
    /// Set during a leadership transfer. The member then neither accepts proposals as leader nor campaigns.
    pub(crate) resigning: AtomicBool,
    /// Set before a planned shutdown. Peers do not transfer leadership to this member, and it campaigns only
    /// if no other voter does.
    pub(crate) leaving: AtomicBool,
    pub(crate) stop: CancellationToken,
}

/// A member's role in the Raft group, taking recent contact with the leader or the quorum into account.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Standing {
    /// Has neither bootstrapped nor joined a group.
    NotReady,
    /// Is the leader, and a quorum has acknowledged it recently.
    Leads,
    /// Is the leader, but no quorum has acknowledged it recently.
    Cut,
    Follows(AgentId),
    /// Has not heard from a leader recently, or an election is in progress.
    Leaderless,
    /// Does not participate, either permanently or until its disk has space. Holds the cause.
    Stopped(String),
}

/// When this member last heard from the leader, and when its election timer was last reset.
#[derive(Debug)]
pub(crate) struct Heard(Mutex<Times>);

#[derive(Debug, Clone, Copy)]
struct Times {
    leader: Option<Instant>,
    /// The timer is reset when this member hears from the leader, grants a vote or campaigns.
    calm: Instant,
}

impl Heard {
    pub(crate) fn new(now: Instant) -> Self {
        Self(Mutex::new(Times { leader: None, calm: now }))
    }

    pub(crate) fn leader(&self, now: Instant) {
        *self.0.lock() = Times { leader: Some(now), calm: now };
    }

    pub(crate) fn calm(&self, now: Instant) {
        self.0.lock().calm = now;
    }

    pub(crate) fn last_leader(&self) -> Option<Instant> {
        self.0.lock().leader
    }

    pub(crate) fn last_calm(&self) -> Instant {
        self.0.lock().calm
    }
}

impl Member {
    pub(crate) fn me(&self) -> AgentId {
        self.options.me
    }

    pub(crate) fn seat(&self) -> Seat {
        Seat { address: self.address(), name: self.options.name.clone(), log: self.log.mark().log }
    }

    /// Returns the address that this member advertises to its peers.
    pub(crate) fn address(&self) -> String {
        self.address.lock().clone()
    }

    /// Returns why this member is fenced from its group, if it is.
    pub(crate) fn fenced(&self) -> Option<Fenced> {
        let (agent, epoch) = (self.me(), self.log.mark().epoch);
        self.log.superseded().map(|group| Fenced::Past { agent, epoch, group })
    }

    pub(crate) fn metrics(&self) -> Metrics {
        self.raft.metrics().borrow().clone()
    }

    pub(crate) fn state(&self) -> Arc<GroupState> {
        self.current.borrow().state.clone()
    }

    pub(crate) fn roster(&self) -> Roster {
        Roster::of(&self.raft.metrics().borrow().membership_config)
    }

    pub(crate) fn standing(&self) -> Standing {
        if let Some(fenced) = self.fenced() {
            return Standing::Stopped(fenced.to_string());
        }
        // Raft does not notice that it is blocked on the disk.
        if let Some(trouble) = self.log.trouble() {
            return Standing::Stopped(trouble.to_string());
        }
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let in_touch = self.timing.in_touch().max(self.pace(&metrics) * 5);
        match stand(&metrics, self.heard.last_leader(), Instant::now(), in_touch) {
            // Raft's metrics are not updated while it waits for a write.
            Standing::Leads if self.log.busy_for() > in_touch => Standing::Cut,
            // This member ignores a revoked leader.
            Standing::Follows(leader) if self.trust.is_revoked(leader) => Standing::Leaderless,
            standing => standing,
        }
    }

    /// Returns how long after the leader's last heartbeat no other member can be elected (Raft thesis,
    /// section 4.2.3). The lease is longer on slow disks, because a leader sends no heartbeats while it
    /// writes.
    pub(crate) fn lease(&self) -> Duration {
        self.timing.lease().max(self.pace(&self.raft.metrics().borrow()) * 3)
    }

    /// Returns the recent latency of this member's disk or, on the leader, of a write to a majority.
    fn pace(&self, metrics: &Metrics) -> Duration {
        if metrics.state != ServerState::Leader {
            return self.log.pace();
        }
        let voters: BTreeSet<_> = metrics.membership_config.voter_ids().filter_map(agent).collect();
        let others = voters.iter().filter(|voter| **voter != self.me());
        let others = others.map(|voter| self.pool.pace(*voter)).collect();
        pace::of_majority(self.log.pace(), others, voters.len() / 2 + 1)
    }

    /// Runs `work`, which appends to the log as leader. A leadership transfer waits for running writes and
    /// blocks new ones.
    pub(crate) async fn write<T>(&self, work: impl Future<Output = T>) -> T {
        let _writing = self.writing.read().await;
        work.await
    }

    /// Returns whether this member is transferring its leadership.
    pub(crate) fn resigns(&self) -> bool {
        self.resigning.load(Relaxed)
    }

    /// Returns whether this member is the leader with quorum or follows a live leader, so that its log is
    /// current.
    pub(crate) fn is_in_touch(&self) -> bool {
        matches!(self.standing(), Standing::Leads | Standing::Follows(_))
    }

    pub(crate) fn leads(&self) -> bool {
        self.standing() == Standing::Leads
    }

    /// Returns the error for a proposal that found no leader. `sent` means that the proposal may have reached
    /// a log.
    pub(crate) fn undecided(&self, sent: bool) -> ProposeError {
        let roster = self.roster();
        let in_touch = self.watched.in_touch(&roster.voters, self.me());
        undecided(&roster, in_touch, sent)
    }

    /// Returns the error for a leader that has lost quorum. Raft notices the loss before the pings do, so the
    /// number of reachable voters is capped below a majority.
    pub(crate) fn cut(&self, sent: bool) -> ProposeError {
        let roster = self.roster();
        let in_touch = self.watched.in_touch(&roster.voters, self.me()).min(roster.majority() - 1);
        ProposeError::NoQuorum { voters: roster.voters.len(), in_touch, sent }
    }
}

fn undecided(roster: &Roster, in_touch: usize, sent: bool) -> ProposeError {
    if in_touch < roster.majority() {
        ProposeError::NoQuorum { voters: roster.voters.len(), in_touch, sent }
    } else if sent {
        ProposeError::Timeout
    } else {
        ProposeError::NoLeader
    }
}

fn stand(metrics: &Metrics, heard: Option<Instant>, now: Instant, in_touch: Duration) -> Standing {
    if let Err(fatal) = &metrics.running_state {
        return Standing::Stopped(fatal.to_string());
    }
    if metrics.membership_config.nodes().next().is_none() {
        return Standing::NotReady;
    }
    let fresh = heard.is_some_and(|heard| now.duration_since(heard) <= in_touch);
    match (metrics.state, metrics.millis_since_quorum_ack) {
        (ServerState::Leader, Some(millis)) if u128::from(millis) <= in_touch.as_millis() => Standing::Leads,
        (ServerState::Leader, Some(_)) => Standing::Cut,
        // Just elected, and still waiting for the first acknowledgment.
        (ServerState::Leader, None) => Standing::Leaderless,
        (ServerState::Shutdown, _) => Standing::Stopped("shutting down".to_owned()),
        (ServerState::Learner | ServerState::Follower | ServerState::Candidate, _) => {
            match metrics.current_leader.and_then(agent) {
                Some(leader) if fresh => Standing::Follows(leader),
                _ => Standing::Leaderless,
            }
        }
    }
}

impl fmt::Debug for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Member")
            .field("group", &self.options.group)
            .field("me", &self.me())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{options::Profile, raft::StoredMembership};

    #[test]
    fn what_was_sent_is_never_told_as_not_made() {
        let voters = [1, 2, 3].map(AgentId::from_random).into();
        let roster = Roster { voters, ..Roster::default() };
        for in_touch in 1..=3 {
            assert!(undecided(&roster, in_touch, true).may_still_be_applied(), "{in_touch} in touch");
            assert!(!undecided(&roster, in_touch, false).may_still_be_applied(), "{in_touch} in touch");
        }
    }

    #[test]
    fn standing_follows_what_was_heard_and_when() {
        let (in_touch, now) = (Profile::Lan.timing().in_touch(), Instant::now());
        let mut metrics = Metrics::new_initial(1);
        assert_eq!(stand(&metrics, None, now, in_touch), Standing::NotReady);

        let seats = std::collections::BTreeMap::from([(1, Seat::default()), (2, Seat::default())]);
        let membership = openraft::Membership::new(vec![BTreeSet::from([1, 2])], seats);
        metrics.membership_config = Arc::new(StoredMembership::new(None, membership));
        metrics.current_leader = Some(2);
        metrics.state = ServerState::Follower;
        assert_eq!(stand(&metrics, None, now, in_touch), Standing::Leaderless);
        let leader = agent(2).unwrap();
        assert_eq!(stand(&metrics, Some(now), now, in_touch), Standing::Follows(leader));
        let late = now + in_touch + Duration::from_millis(1);
        assert_eq!(stand(&metrics, Some(now), late, in_touch), Standing::Leaderless);

        metrics.state = ServerState::Leader;
        assert_eq!(stand(&metrics, None, now, in_touch), Standing::Leaderless);
        metrics.millis_since_quorum_ack = Some(100);
        assert_eq!(stand(&metrics, None, now, in_touch), Standing::Leads);
        metrics.millis_since_quorum_ack = Some(701);
        assert_eq!(stand(&metrics, None, now, in_touch), Standing::Cut);
    }
}
