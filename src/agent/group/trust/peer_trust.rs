//! Trust information from outside the Raft log: revocations, signing keys, voters and epoch grants
//! from the gateway, and peers' claims of a later epoch. None of it depends on quorum.

use std::collections::BTreeSet;

use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;
use tonic::Status;
use warren_core::{
    group::{
        epoch_grant::SignedGrant,
        membership::VoterStatement,
        signed::{Signed, VerifyingKey},
    },
    id::{AgentId, GroupId},
    message_formatting::join,
};
use warren_identity::gateway_request_signing::GatewayKeys;

use crate::{
    timeouts::TrustTimeouts,
    trust::{
        epoch_claims::EpochClaims,
        persisted_gateway_trust::{GatewayPublicKey, PersistedTrust},
        rpc_epoch_fence::{NO_EPOCH, newer_epoch_in_status},
    },
};

/// Maximum number of revoked agents listed in one log message.
const MAX_LOGGED_AGENTS: usize = 8;

/// What a gateway tells a member about whom to trust.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TrustUpdate {
    /// Revoked agents. They stay revoked even if later updates omit them, until the signing key
    /// is replaced.
    pub revoked: Vec<AgentId>,
    /// The group's epoch according to the gateway, or 0 if unknown.
    pub epoch: u64,
    /// The voters according to the gateway. An empty set changes nothing.
    pub voters: BTreeSet<AgentId>,
    /// Public keys (Ed25519, 32 bytes) that verify what gateways sign. An empty list changes
    /// nothing.
    pub signers: Vec<[u8; 32]>,
    /// The epoch and the voters, for a gateway that later forgets them.
    pub signed_voters: Option<Signed<VoterStatement>>,
    /// A grant for this member to start a new epoch as the only voter.
    pub grant: Option<SignedGrant>,
    /// A log index that a majority has applied in `epoch`, or 0 if unknown.
    pub committed_index: u64,
}

#[derive(Debug, Default)]
pub(crate) struct PeerTrust {
    state: RwLock<TrustState>,
    /// When this member last logged a warning that a peer claims a later epoch.
    claim_logged_at: Mutex<Option<Instant>>,
    /// The voters in this member's own log.
    local_voters: Mutex<BTreeSet<AgentId>>,
    timeouts: TrustTimeouts,
}

#[derive(Debug, Default)]
struct TrustState {
    persisted: PersistedTrust,
    claims: EpochClaims,
    gateway_voters: BTreeSet<AgentId>,
    pending_grant: Option<SignedGrant>,
    commit_floor: Option<CommitFloor>,
}

/// A log index that a gateway knows to be committed.
#[derive(Debug, Clone, Copy)]
struct CommitFloor {
    epoch: u64,
    index: u64,
    received_at: Instant,
}

impl PeerTrust {
    /// Adds the state that was read from disk.
    pub(crate) fn restore(&self, stored: &PersistedTrust) {
        self.state.write().persisted.merge_stored(stored);
    }

    /// Applies an update from a gateway, except for its keys, in memory only. This member never
    /// revokes itself (`me`).
    pub(crate) fn update(
        &self,
        update: &TrustUpdate,
        group: GroupId,
        me: AgentId,
        is_member: impl Fn(&AgentId) -> bool,
    ) {
        let others: Vec<_> = update
            .revoked
            .iter()
            .copied()
            .filter(|agent| *agent != me)
            .collect();

        let mut state = self.state.write();
        let added = state.persisted.revoked.add(&others, is_member);
        if !update.voters.is_empty() {
            state.gateway_voters.clone_from(&update.voters);
        }

        let signers = state.persisted.signers.clone();
        let keys = GatewayKeys(&signers);
        state.persisted.learn_voters(
            update
                .signed_voters
                .as_ref()
                .filter(|signed| signed.is_valid(group, &keys)),
        );
        state.pending_grant = update
            .grant
            .clone()
            .filter(|grant| grant.seed == me && grant.is_valid(group, &keys));

        state.claims.set_gateway_epoch(update.epoch);
        let epoch = update.epoch;
        let index = update.committed_index;
        if state
            .commit_floor
            .is_none_or(|floor| (floor.epoch, floor.index) < (epoch, index))
        {
            state.commit_floor = Some(CommitFloor {
                epoch,
                index,
                received_at: Instant::now(),
            });
        }
        drop(state);

        if !added.is_empty() {
            tracing::info!(
                count = added.len(),
                agents = join(added.iter().take(MAX_LOGGED_AGENTS), " "),
                "added agents to the revocation list"
            );
        }
    }

    /// Returns the part of this state that must survive a restart.
    pub(crate) fn persisted(&self) -> PersistedTrust {
        self.state.read().persisted.clone()
    }

    pub(crate) fn is_revoked(&self, agent: AgentId) -> bool {
        self.state.read().persisted.revoked.contains(agent)
    }

    /// Sets the keys that verify what gateways sign, and returns whether they have changed. An
    /// empty list changes nothing.
    ///
    /// Only the recovery from a breach replaces the current key. Whatever gateways said before may
    /// have come from the attacker, so it is discarded. The next update restores what is true.
    pub(crate) fn set_signers(&self, signers: &[GatewayPublicKey]) -> bool {
        let Some(current) = signers.first() else {
            return false;
        };
        let mut state = self.state.write();
        if state
            .persisted
            .signers
            .first()
            .is_some_and(|key| key != current)
        {
            let discarded = std::mem::take(&mut *state);
            // This records what the member itself has done.
            state.persisted.started_grant = discarded.persisted.started_grant;
        }
        std::mem::replace(&mut state.persisted.signers, signers.to_vec()) != signers
    }

    pub(crate) fn signers(&self) -> Vec<GatewayPublicKey> {
        self.state.read().persisted.signers.clone()
    }

    pub(crate) fn known_voters(&self) -> Option<Signed<VoterStatement>> {
        self.state.read().persisted.known_voters.clone()
    }

    /// Records the voters in this member's own log.
    pub(crate) fn set_local_voters(&self, voters: BTreeSet<AgentId>) {
        *self.local_voters.lock() = voters;
    }

    pub(crate) fn is_local_voter(&self, agent: AgentId) -> bool {
        self.local_voters.lock().contains(&agent)
    }

    /// Returns whether the gateway considers `agent` a voter, or `None` if no gateway has sent the
    /// voters.
    pub(crate) fn is_voter_per_gateway(&self, agent: AgentId) -> Option<bool> {
        let state = self.state.read();
        (!state.gateway_voters.is_empty()).then(|| state.gateway_voters.contains(&agent))
    }

    /// Records that peer `by` claims the group is at `epoch`.
    pub(crate) fn record_epoch_claim(&self, by: AgentId, epoch: u64) {
        self.state.write().claims.record_claim(by, epoch);
    }

    /// Warns, at a limited rate, that peer `by` claims an `epoch` later than this member's epoch `own`.
    pub(crate) fn log_epoch_claim(&self, by: AgentId, epoch: u64, own: u64) {
        let now = Instant::now();
        let mut logged_at = self.claim_logged_at.lock();
        if logged_at.is_none_or(|logged_at| {
            now.duration_since(logged_at) >= self.timeouts.claim_log_interval
        }) {
            *logged_at = Some(now);
            tracing::warn!(
                peer = %by, peer_epoch = epoch, local_epoch = own,
                "peer claims that the group continued without this agent, waiting for the gateway to confirm"
            );
        }
    }

    /// Handles an RPC error from `peer`, which this member chose to contact. If `status` reports an
    /// epoch later than this member's epoch `own`, records it as that peer's claim.
    pub(crate) fn record_epoch_from_rejection(&self, peer: AgentId, status: &Status, own: u64) {
        if let Some(later) = newer_epoch_in_status(status, own) {
            self.record_epoch_claim(peer, later);
            self.log_epoch_claim(peer, later, own);
        }
    }

    /// Returns the group's epoch according to the gateway, if a peer has claimed it too.
    pub(crate) fn confirmed_epoch(&self) -> Option<u64> {
        let state = self.state.read();
        state
            .claims
            .confirmed_epoch(|by| !state.persisted.revoked.contains(by))
    }

    /// Returns whether a gateway has reported an epoch later than `own`. A member without a log is
    /// never outdated.
    pub(crate) fn is_epoch_outdated(&self, own: u64) -> bool {
        own != NO_EPOCH && self.state.read().claims.gateway_epoch() > own
    }

    /// Returns whether the gateway knows voters that are not revoked, and none of them is a member
    /// in this log.
    pub(crate) fn is_foreign_log(&self, is_member: impl Fn(&AgentId) -> bool) -> bool {
        let state = self.state.read();
        let mut voters = state
            .gateway_voters
            .iter()
            .filter(|id| !state.persisted.revoked.contains(**id))
            .peekable();
        voters.peek().is_some() && !voters.any(is_member)
    }

    /// Removes and returns the pending grant, unless its epoch is known to have started. A seed
    /// that was restored from a backup must not start the same epoch again. `own` is this member's
    /// epoch.
    pub(crate) fn take_pending_grant(&self, own: u64) -> Option<SignedGrant> {
        let mut state = self.state.write();
        let started = state.claims.gateway_epoch().max(own);
        state
            .pending_grant
            .take()
            .filter(|grant| grant.epoch > started)
    }

    /// Returns the grant with which this member started `epoch`, if it did.
    pub(crate) fn grant_for_epoch(&self, epoch: u64) -> Option<SignedGrant> {
        self.state
            .read()
            .persisted
            .started_grant
            .clone()
            .filter(|grant| grant.epoch == epoch)
    }

    /// Returns whether a gateway has recently reported committed entries of `epoch` beyond
    /// `last_index`. A candidate with such a log can win only if voters have gone back in time.
    pub(crate) fn lacks_committed_entries(&self, epoch: u64, last_index: u64) -> bool {
        self.state.read().commit_floor.is_some_and(|floor| {
            floor.epoch == epoch
                && floor.index > last_index
                && floor.received_at.elapsed() < self.timeouts.commit_floor
        })
    }
}

impl VerifyingKey for PeerTrust {
    /// A member without keys accepts no signature. It gets them before it joins.
    fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        GatewayKeys(&self.state.read().persisted.signers).verify(message, signature)
    }

    fn verify_retired(&self, message: &[u8], signature: &[u8]) -> bool {
        GatewayKeys(&self.state.read().persisted.signers).verify_retired(message, signature)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_signing_key_discards_earlier_updates() {
        let [me, peer] = [1, 2].map(AgentId::from_random);
        let (stolen, new) = ([1; 32], [2; 32]);
        let update = TrustUpdate {
            revoked: vec![peer],
            epoch: 9,
            voters: [me].into(),
            ..TrustUpdate::default()
        };
        let trust = PeerTrust::default();
        trust.set_signers(&[stolen]);
        trust.update(&update, GroupId::from_random(1), me, |_| true);
        assert!(!trust.set_signers(&[stolen]) && !trust.set_signers(&[]));
        assert!(trust.is_revoked(peer) && trust.is_epoch_outdated(1));

        let stored = trust.persisted();
        assert!(trust.set_signers(&[new, stolen]));
        trust.restore(&stored);
        assert!(!trust.is_revoked(peer) && !trust.is_epoch_outdated(1));
        assert_eq!(trust.is_voter_per_gateway(peer), None);

        // A later revocation survives a restart, even if the config file is missing or behind.
        trust.update(&update, GroupId::from_random(1), me, |_| true);
        for keys in [vec![], vec![stolen], vec![new, stolen]] {
            let restarted = PeerTrust::default();
            restarted.set_signers(&keys);
            restarted.restore(&trust.persisted());
            assert!(restarted.is_revoked(peer));
        }
    }
}
