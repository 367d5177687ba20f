//! Trust information from outside the Raft log: revocations, signing keys and voters from the gateway, and
//! peers' claims of a later epoch. None of it depends on quorum.

use std::{collections::BTreeSet, time::Duration};

use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};
use tonic::Status;
use warren_core::id::AgentId;
use warren_identity::ask::is_signed;

use crate::{claims::Claims, fence::later_epoch, said::Said};

/// Minimum time between two log messages about epoch claims, which a peer can repeat at no cost.
const TELL_EVERY: Duration = Duration::from_secs(10);
/// Maximum number of revoked agents listed in one log message.
const NAMED_MAX: usize = 8;

/// What a gateway tells a member about whom to trust.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Notice {
    /// Revoked agents. They stay revoked even if later updates omit them.
    pub revoked: Vec<AgentId>,
    /// The group's epoch according to the gateway, or 0 if unknown.
    pub epoch: u64,
    /// The voters according to the gateway. An empty set changes nothing.
    pub voters: BTreeSet<AgentId>,
    /// Public keys (Ed25519, 32 bytes) that verify gateways' requests. An empty list changes nothing.
    pub signers: Vec<[u8; 32]>,
}

#[derive(Debug)]
pub(crate) struct Trust {
    known: watch::Sender<Known>,
    /// When an epoch claim was last logged.
    told: Mutex<Option<Instant>>,
    /// The voters in this member's own log.
    electorate: Mutex<BTreeSet<AgentId>>,
}

#[derive(Debug, Default)]
struct Known {
    said: Said,
    claims: Claims,
    voters: BTreeSet<AgentId>,
}

impl Trust {
    /// Starts from the state that was read from disk.
    pub(crate) fn new(said: Said) -> Self {
        Self {
            known: watch::Sender::new(Known { said, ..Known::default() }),
            told: Mutex::default(),
            electorate: Mutex::default(),
        }
    }

    /// Applies an update from a gateway, in memory only. This member never revokes itself (`me`).
    pub(crate) fn update(&self, notice: &Notice, me: AgentId, is_member: impl Fn(&AgentId) -> bool) {
        let others: Vec<_> = notice.revoked.iter().copied().filter(|agent| *agent != me).collect();
        let mut added = Vec::new();
        self.known.send_modify(|known| {
            added = known.said.revoked.learn(&others, is_member);
            known.claims.confirm(notice.epoch);
            if !notice.voters.is_empty() {
                known.voters.clone_from(&notice.voters);
            }
            if !notice.signers.is_empty() {
                known.said.signers.clone_from(&notice.signers);
            }
        });
        if !added.is_empty() {
            let named: Vec<_> = added.iter().take(NAMED_MAX).map(ToString::to_string).collect();
            tracing::info!(
                count = added.len(),
                agents = named.join(" "),
                "added agents to the revocation list"
            );
        }
    }

    /// Returns the part of this state that must survive a restart.
    pub(crate) fn persisted(&self) -> Said {
        self.known.borrow().said.clone()
    }

    pub(crate) fn is_revoked(&self, agent: AgentId) -> bool {
        self.known.borrow().said.revoked.contains(agent)
    }

    /// Returns whether a gateway signed these bytes, or `None` if no gateway has sent its keys yet.
    pub(crate) fn is_asked(&self, ask: &[u8], signature: &[u8]) -> Option<bool> {
        let known = self.known.borrow();
        let signers = &known.said.signers;
        let fits = || signers.iter().any(|signer| is_signed(ask, signature, signer));
        (!signers.is_empty()).then(fits)
    }

    /// Records the voters in this member's own log.
    pub(crate) fn elect(&self, voters: BTreeSet<AgentId>) {
        *self.electorate.lock() = voters;
    }

    pub(crate) fn has_vote(&self, agent: AgentId) -> bool {
        self.electorate.lock().contains(&agent)
    }

    /// Returns whether the gateway considers `agent` a voter, or `None` if no gateway has sent the voters.
    pub(crate) fn votes(&self, agent: AgentId) -> Option<bool> {
        let known = self.known.borrow();
        (!known.voters.is_empty()).then(|| known.voters.contains(&agent))
    }

    /// Records that peer `by` claims the group is at `epoch`, which is later than `own`. Claims by
    /// non-members are only logged.
    pub(crate) fn claim(&self, by: AgentId, epoch: u64, own: u64, seated: bool) {
        if seated {
            self.known.send_if_modified(|known| known.claims.claim(by, epoch));
        }
        let now = Instant::now();
        let mut told = self.told.lock();
        if told.is_none_or(|told| now.duration_since(told) >= TELL_EVERY) {
            *told = Some(now);
            tracing::warn!(
                peer = %by, peer_epoch = epoch, local_epoch = own,
                "peer claims the group was recovered without this agent, waiting for the gateway to confirm"
            );
        }
    }

    /// Records an epoch claim if the rejection from `peer`, which must be a member, names a later epoch.
    pub(crate) fn heed(&self, peer: AgentId, refused: &Status, own: u64) {
        if let Some(later) = later_epoch(refused, own) {
            self.claim(peer, later, own, true);
        }
    }

    /// Waits until a voter and the gateway agree that the group was recovered without this member. Returns
    /// the new epoch.
    pub(crate) async fn outlived(
        &self,
        voters: impl Fn() -> BTreeSet<AgentId>,
        own_epoch: impl Fn() -> u64,
    ) -> u64 {
        let mut news = self.known.subscribe();
        loop {
            let voters = voters();
            let proven = {
                let known = news.borrow_and_update();
                let counts = |by| voters.contains(&by) && !known.said.revoked.contains(by);
                known.claims.proven(own_epoch(), counts)
            };
            if let Some(epoch) = proven {
                return epoch;
            }
            if news.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }
}
