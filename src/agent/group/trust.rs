//! Which agents a member listens to, beyond what its log says: which ones a gateway revoked, which have a
//! vote in the gateway's view, and which claim a later epoch of the group. None of this needs a majority.

use std::{collections::BTreeSet, time::Duration};

use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};
use tonic::Status;
use warren_core::id::AgentId;
use warren_identity::ask::is_signed;

use crate::{claims::Claims, fence::later_epoch, said::Said};

/// An agent can repeat claims at no cost, so at most one per this time is logged.
const TELL_EVERY: Duration = Duration::from_secs(10);
/// Most revoked agents that one log line names.
const NAMED_MAX: usize = 8;

/// What a gateway tells a member about its group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Notice {
    /// Agents that are revoked permanently. An agent stays revoked when later notices do not name it.
    pub revoked: Vec<AgentId>,
    /// The group's epoch in the gateway's view, 0 if unknown.
    pub epoch: u64,
    /// The voters in the gateway's view, empty if it has none.
    pub voters: BTreeSet<AgentId>,
    /// Public keys (Ed25519, 32 bytes) that verify gateways' requests. An empty list changes nothing.
    pub signers: Vec<[u8; 32]>,
}

#[derive(Debug)]
pub(crate) struct Trust {
    known: watch::Sender<Known>,
    /// When a claim was last logged.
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
    /// `said` is what the disk holds.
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

    /// Whether a gateway signed exactly this request; `None` if no gateway has sent its keys.
    pub(crate) fn is_asked(&self, ask: &[u8], signature: &[u8]) -> Option<bool> {
        let known = self.known.borrow();
        let signers = &known.said.signers;
        let fits = || signers.iter().any(|signer| is_signed(ask, signature, signer));
        (!signers.is_empty()).then(fits)
    }

    /// Notes the voters in this member's own log.
    pub(crate) fn elect(&self, voters: BTreeSet<AgentId>) {
        *self.electorate.lock() = voters;
    }

    pub(crate) fn has_vote(&self, agent: AgentId) -> bool {
        self.electorate.lock().contains(&agent)
    }

    /// Whether `agent` is a voter in the gateway's view; `None` if no gateway has sent one.
    pub(crate) fn votes(&self, agent: AgentId) -> Option<bool> {
        let known = self.known.borrow();
        (!known.voters.is_empty()).then(|| known.voters.contains(&agent))
    }

    /// Notes that `by` claims a later `epoch` of the group; this member is at epoch `own`. Claims of agents
    /// without a seat are logged, but not kept.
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

    /// Checks whether a refusal by `peer`, a member of the group, names a later epoch.
    pub(crate) fn heed(&self, peer: AgentId, refused: &Status, own: u64) {
        if let Some(later) = later_epoch(refused, own) {
            self.claim(peer, later, own, true);
        }
    }

    /// Waits until it is certain that the group was recovered without this member. Returns the group's epoch.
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
