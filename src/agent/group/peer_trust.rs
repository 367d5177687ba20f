//! Trust information from outside the Raft log: revocations, signing keys and voters from the gateway, and
//! peers' claims of a later epoch. None of it depends on quorum.

use std::{collections::BTreeSet, time::Duration};

use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};
use tonic::Status;
use warren_core::id::AgentId;
use warren_identity::gateway_request_signing::is_valid_signature;

use crate::{
    epoch_claims::EpochClaims, persisted_gateway_trust::PersistedTrust,
    rpc_epoch_fence::newer_epoch_in_status,
};

/// Minimum time between two warnings that a peer claims a later epoch. It keeps a peer from flooding the log.
const CLAIM_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of revoked agents listed in one log message.
const MAX_LOGGED_AGENTS: usize = 8;

/// What a gateway tells a member about whom to trust.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TrustUpdate {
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
pub(crate) struct PeerTrust {
    state: watch::Sender<TrustState>,
    /// When this member last logged a warning that a peer claims a later epoch.
    claim_logged_at: Mutex<Option<Instant>>,
    /// The voters in this member's own log.
    local_voters: Mutex<BTreeSet<AgentId>>,
}

#[derive(Debug, Default)]
struct TrustState {
    persisted: PersistedTrust,
    claims: EpochClaims,
    gateway_voters: BTreeSet<AgentId>,
}

impl PeerTrust {
    /// Starts from the state that was read from disk.
    pub(crate) fn new(persisted: PersistedTrust) -> Self {
        Self {
            state: watch::Sender::new(TrustState { persisted, ..TrustState::default() }),
            claim_logged_at: Mutex::default(),
            local_voters: Mutex::default(),
        }
    }

    /// Applies an update from a gateway, in memory only. This member never revokes itself (`me`).
    pub(crate) fn update(&self, update: &TrustUpdate, me: AgentId, is_member: impl Fn(&AgentId) -> bool) {
        let others: Vec<_> = update.revoked.iter().copied().filter(|agent| *agent != me).collect();
        let mut added = Vec::new();
        self.state.send_modify(|state| {
            added = state.persisted.revoked.add(&others, is_member);
            state.claims.set_gateway_epoch(update.epoch);
            if !update.voters.is_empty() {
                state.gateway_voters.clone_from(&update.voters);
            }
            if !update.signers.is_empty() {
                state.persisted.signers.clone_from(&update.signers);
            }
        });
        if !added.is_empty() {
            let named: Vec<_> = added.iter().take(MAX_LOGGED_AGENTS).map(ToString::to_string).collect();
            tracing::info!(
                count = added.len(),
                agents = named.join(" "),
                "added agents to the revocation list"
            );
        }
    }

    /// Returns the part of this state that must survive a restart.
    pub(crate) fn persisted(&self) -> PersistedTrust {
        self.state.borrow().persisted.clone()
    }

    pub(crate) fn is_revoked(&self, agent: AgentId) -> bool {
        self.state.borrow().persisted.revoked.contains(agent)
    }

    /// Returns whether a gateway signed these bytes, or `None` if no gateway has sent its keys yet.
    pub(crate) fn verify_gateway_signature(&self, message: &[u8], signature: &[u8]) -> Option<bool> {
        let state = self.state.borrow();
        let signers = &state.persisted.signers;
        let verifies = || signers.iter().any(|signer| is_valid_signature(message, signature, signer));
        (!signers.is_empty()).then(verifies)
    }

    /// Records the voters in this member's own log.
    pub(crate) fn set_local_voters(&self, voters: BTreeSet<AgentId>) {
        *self.local_voters.lock() = voters;
    }

    pub(crate) fn is_local_voter(&self, agent: AgentId) -> bool {
        self.local_voters.lock().contains(&agent)
    }

    /// Returns whether the gateway considers `agent` a voter, or `None` if no gateway has sent the voters.
    pub(crate) fn is_voter_per_gateway(&self, agent: AgentId) -> Option<bool> {
        let state = self.state.borrow();
        (!state.gateway_voters.is_empty()).then(|| state.gateway_voters.contains(&agent))
    }

    /// Records that peer `by` claims the group is at `epoch`, which is later than this member's epoch `own`.
    /// Claims by non-members are only logged.
    pub(crate) fn record_epoch_claim(&self, by: AgentId, epoch: u64, own: u64, is_member: bool) {
        if is_member {
            self.state.send_if_modified(|state| state.claims.record_claim(by, epoch));
        }
        let now = Instant::now();
        let mut logged_at = self.claim_logged_at.lock();
        if logged_at.is_none_or(|logged_at| now.duration_since(logged_at) >= CLAIM_LOG_INTERVAL) {
            *logged_at = Some(now);
            tracing::warn!(
                peer = %by, peer_epoch = epoch, local_epoch = own,
                "peer claims the group was recovered without this agent, waiting for the gateway to confirm"
            );
        }
    }

    /// Handles an RPC error from `peer`, which must be a member. If `status` reports an epoch later than this
    /// member's epoch `own`, records it as that peer's claim.
    pub(crate) fn record_epoch_from_rejection(&self, peer: AgentId, status: &Status, own: u64) {
        if let Some(later) = newer_epoch_in_status(status, own) {
            self.record_epoch_claim(peer, later, own, true);
        }
    }

    /// Waits until a voter and the gateway agree that the group was recovered without this member. Returns
    /// the new epoch.
    pub(crate) async fn wait_until_superseded(
        &self,
        voters: impl Fn() -> BTreeSet<AgentId>,
        own_epoch: impl Fn() -> u64,
    ) -> u64 {
        let mut changes = self.state.subscribe();
        loop {
            let voters = voters();
            let confirmed = {
                let state = changes.borrow_and_update();
                let is_voter = |by| voters.contains(&by) && !state.persisted.revoked.contains(by);
                state.claims.confirmed_epoch(own_epoch(), is_voter)
            };
            if let Some(epoch) = confirmed {
                return epoch;
            }
            if changes.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }
}
