//! Epoch grants: a gateway's permission for one member to continue as its group's only voter.
//!
//! Every forced reconfiguration uses a grant, with the gateway's store as the configuration master (Lamport,
//! Malkhi and Zhou, "Vertical Paxos and Primary-Backup Replication"). A grant has two phases:
//!
//! 1. **Pending.** Only the survivor receives the grant. It either declines, or starts the new epoch and
//!    reports the grant back. Gateways acknowledge no change in the new epoch yet, so they can withdraw the
//!    grant at any time without losing one.
//! 2. **Active.** The store has recorded that the survivor started the epoch. Gateways ignore earlier epochs
//!    and send the grant to every member, which then rejoins as a learner.
//!
//! [`crate::arbiter`] decides when to issue, activate and withdraw a grant.

use std::collections::BTreeSet;

use thiserror::Error;

use crate::id::{AgentId, GroupId};

/// Number of epoch values reserved for each forced reconfiguration. The last digits differ between grants
/// that were issued without knowledge of each other, so that the higher one can win.
pub const EPOCHS_PER_RECOVERY: u64 = 1_000_000;
/// Length of an Ed25519 signature, in bytes.
const SIGNATURE_BYTES: usize = 64;

/// Why a gateway issued a grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GrantReason {
    /// The other of two voters is lost. The survivor was part of every quorum.
    TieBreak = 1,
    /// An admin recovered the group.
    Admin = 2,
    /// The group's log went back in time.
    Rollback = 3,
    /// The voters are lost, and the survivor has the last state that they agreed on.
    Failover = 4,
}

impl GrantReason {
    pub const ALL: [Self; 4] = [Self::TieBreak, Self::Admin, Self::Rollback, Self::Failover];

    /// Returns the name for logs and metric labels.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::TieBreak => "tie_break",
            Self::Admin => "admin",
            Self::Rollback => "rollback",
            Self::Failover => "failover",
        }
    }
}

/// Permission for `survivor` to start `epoch` as the only voter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EpochGrant {
    pub group: GroupId,
    /// The survivor's epoch when the grant was issued.
    pub base_epoch: u64,
    pub epoch: u64,
    pub survivor: AgentId,
    pub survivor_log_id: u64,
    pub reason: GrantReason,
    /// Milliseconds since the Unix epoch, according to the gateway's clock.
    pub issued_at_ms: u64,
}

/// Why a survivor declines a pending grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum GrantDeclined {
    #[error("the grant is for another agent or Raft log")]
    OtherLog,
    #[error("the grant is for another epoch")]
    OtherEpoch,
    #[error("the group has quorum")]
    HasQuorum,
    #[error("the other voters may have committed entries without this agent")]
    NotInEveryQuorum,
}

impl EpochGrant {
    /// Returns the bytes that a gateway signs: each field as a big-endian 64-bit integer.
    pub fn to_bytes(&self) -> Vec<u8> {
        let fields = [
            self.group.number(),
            self.base_epoch,
            self.epoch,
            self.survivor.number(),
            self.survivor_log_id,
            self.reason as u64,
            self.issued_at_ms,
        ];
        fields.into_iter().flat_map(u64::to_be_bytes).collect()
    }

    /// Checks whether agent `me` may accept this pending grant. `has_quorum` is its status before it stopped
    /// Raft. `epoch` and `log` must describe its log afterward, when no more entries can arrive.
    ///
    /// # Errors
    ///
    /// Returns the reason to decline.
    pub fn check(
        &self,
        me: AgentId,
        epoch: u64,
        has_quorum: bool,
        log: &RaftReport,
    ) -> Result<(), GrantDeclined> {
        if (self.survivor, self.survivor_log_id) != (me, log.log_id) {
            return Err(GrantDeclined::OtherLog);
        }
        if self.epoch <= epoch || self.reason == GrantReason::TieBreak && self.base_epoch != epoch {
            return Err(GrantDeclined::OtherEpoch);
        }
        if self.reason == GrantReason::TieBreak && has_quorum {
            return Err(GrantDeclined::HasQuorum);
        }
        if self.reason == GrantReason::TieBreak && !log.is_in_every_quorum(me) {
            return Err(GrantDeclined::NotInEveryQuorum);
        }
        Ok(())
    }
}

/// A grant with a gateway's signature, which has not necessarily been verified.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SignedGrant {
    pub grant: EpochGrant,
    pub signature: [u8; SIGNATURE_BYTES],
}

/// The bytes are not an encoded [`SignedGrant`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("malformed epoch grant")]
pub struct MalformedGrant;

impl SignedGrant {
    /// Returns the 120-byte encoding for the wire and for storage: the grant, then the signature.
    pub fn to_bytes(&self) -> Vec<u8> {
        [self.grant.to_bytes().as_slice(), self.signature.as_slice()].concat()
    }

    /// Decodes the result of [`Self::to_bytes`]. No bytes mean no grant.
    ///
    /// # Errors
    ///
    /// Fails if the length or a field is invalid.
    pub fn from_bytes(bytes: &[u8]) -> Result<Option<Self>, MalformedGrant> {
        if bytes.is_empty() {
            return Ok(None);
        }
        let (fields, signature) = bytes.split_last_chunk::<SIGNATURE_BYTES>().ok_or(MalformedGrant)?;
        let (&[group, base_epoch, epoch, survivor, log_id, reason, issued_at_ms], []) =
            fields.as_chunks::<8>()
        else {
            return Err(MalformedGrant);
        };
        let reason = GrantReason::ALL.into_iter().find(|known| *known as u64 == u64::from_be_bytes(reason));
        let grant = EpochGrant {
            group: GroupId::from_number(u64::from_be_bytes(group)).ok_or(MalformedGrant)?,
            base_epoch: u64::from_be_bytes(base_epoch),
            epoch: u64::from_be_bytes(epoch),
            survivor: AgentId::from_number(u64::from_be_bytes(survivor)).ok_or(MalformedGrant)?,
            survivor_log_id: u64::from_be_bytes(log_id),
            reason: reason.ok_or(MalformedGrant)?,
            issued_at_ms: u64::from_be_bytes(issued_at_ms),
        };
        Ok(Some(Self { grant, signature: *signature }))
    }
}

/// What a member reports about its Raft log, including entries that are not committed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RaftReport {
    /// The log's random ID, or 0 if the member has no log file.
    pub log_id: u64,
    pub last_log_term: u64,
    pub last_log_index: u64,
    /// The voters in the log's last membership. During joint consensus, those of the new configuration.
    pub voters: BTreeSet<AgentId>,
    /// During joint consensus, the voters of the old configuration. Otherwise empty.
    pub outgoing_voters: BTreeSet<AgentId>,
    /// The member cannot vote or append entries, for example because its disk is full.
    pub failed: bool,
    /// The grant that started the member's epoch.
    pub grant: Option<SignedGrant>,
    /// The epoch of the last grant that the member declined, or 0.
    pub declined_epoch: u64,
}

impl RaftReport {
    /// Returns whether no entry can have been committed without `me`, the member that has this log.
    pub fn is_in_every_quorum(&self, me: AgentId) -> bool {
        let needs_me = |voters: &BTreeSet<AgentId>| voters.len() <= 2 && voters.contains(&me);
        // The old configuration can still overwrite a joint one, and the new one can already be in force.
        needs_me(&self.voters) && (self.outgoing_voters.is_empty() || needs_me(&self.outgoing_voters))
    }
}

/// What the gateway's store records about a group's grants.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GrantLedger {
    /// The highest epoch that was ever granted, even if the grant was withdrawn. 0 if there is none.
    pub highest_epoch: u64,
    pub pending: Option<SignedGrant>,
    /// The last grant that a survivor is known to have started.
    pub active: Option<SignedGrant>,
}

impl GrantLedger {
    /// Returns the epoch of the active grant, or 0.
    pub fn active_epoch(&self) -> u64 {
        self.active.map_or(0, |active| active.grant.epoch)
    }

    /// Returns whether a gateway may acknowledge a change that the group made in `epoch`.
    pub fn is_writable(&self, epoch: u64) -> bool {
        self.pending.is_none() && epoch >= self.active_epoch()
    }

    /// Returns the epoch for a new grant, which is later than `known_epoch` and than every earlier grant.
    pub fn next_epoch(&self, known_epoch: u64, now_ms: u64) -> u64 {
        let recoveries = self.highest_epoch.max(known_epoch) / EPOCHS_PER_RECOVERY + 1;
        recoveries.saturating_mul(EPOCHS_PER_RECOVERY).saturating_add(now_ms % EPOCHS_PER_RECOVERY)
    }

    /// Returns the ledger after `grant` was issued. It replaces a pending grant.
    #[must_use]
    pub fn with_pending(self, grant: SignedGrant) -> Self {
        Self { highest_epoch: self.highest_epoch.max(grant.grant.epoch), pending: Some(grant), ..self }
    }

    /// Returns the ledger after `grant` was activated.
    #[must_use]
    pub fn with_active(self, grant: SignedGrant) -> Self {
        Self { highest_epoch: self.highest_epoch.max(grant.grant.epoch), pending: None, active: Some(grant) }
    }

    /// Returns the ledger after the pending grant was withdrawn.
    #[must_use]
    pub const fn without_pending(self) -> Self {
        Self { pending: None, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: AgentId = AgentId::from_random(1);
    const GRANT: EpochGrant = EpochGrant {
        group: GroupId::from_random(9),
        base_epoch: 1,
        epoch: 1_000_007,
        survivor: ME,
        survivor_log_id: 5,
        reason: GrantReason::TieBreak,
        issued_at_ms: 7,
    };

    fn log(voters: &[u64], outgoing: &[u64]) -> RaftReport {
        let agents = |numbers: &[u64]| numbers.iter().copied().map(AgentId::from_random).collect();
        RaftReport {
            log_id: 5,
            voters: agents(voters),
            outgoing_voters: agents(outgoing),
            ..Default::default()
        }
    }

    #[test]
    fn signed_grant_round_trips() {
        for reason in GrantReason::ALL {
            let signed = SignedGrant { grant: EpochGrant { reason, ..GRANT }, signature: [3; 64] };
            let bytes = signed.to_bytes();
            assert_eq!(SignedGrant::from_bytes(&bytes), Ok(Some(signed)));
            assert!((1..bytes.len()).all(|length| SignedGrant::from_bytes(&bytes[..length]).is_err()));
        }
        assert_eq!(SignedGrant::from_bytes(&[]), Ok(None));
        assert_eq!(SignedGrant::from_bytes(&[0; 120]), Err(MalformedGrant));
    }

    #[test]
    fn tie_break_needs_a_survivor_that_was_in_every_quorum() {
        let incomplete = Err(GrantDeclined::NotInEveryQuorum);
        for (log, expected) in [
            (log(&[1, 2], &[]), Ok(())),
            (log(&[1, 2], &[1]), Ok(())),
            (log(&[1], &[1, 2]), Ok(())),
            (log(&[1, 2, 3], &[]), incomplete),
            (log(&[1, 2, 3], &[1, 2]), incomplete),
            (log(&[1, 2], &[1, 2, 3]), incomplete),
            (log(&[2], &[1, 2]), incomplete),
            (log(&[2], &[]), incomplete),
        ] {
            assert_eq!(GRANT.check(ME, 1, false, &log), expected, "{log:?}");
            assert_eq!(EpochGrant { reason: GrantReason::Admin, ..GRANT }.check(ME, 1, false, &log), Ok(()));
        }
    }

    #[test]
    fn grant_is_bound_to_log_and_epoch() {
        let two = log(&[1, 2], &[]);
        assert_eq!(GRANT.check(AgentId::from_random(2), 1, false, &two), Err(GrantDeclined::OtherLog));
        assert_eq!(GRANT.check(ME, GRANT.epoch, false, &two), Err(GrantDeclined::OtherEpoch));
        assert_eq!(GRANT.check(ME, 1, true, &two), Err(GrantDeclined::HasQuorum));
        let replaced = RaftReport { log_id: 6, ..two };
        assert_eq!(GRANT.check(ME, 1, false, &replaced), Err(GrantDeclined::OtherLog));
    }

    #[test]
    fn changes_are_acknowledged_only_in_the_active_epoch() {
        let signed = SignedGrant { grant: GRANT, signature: [0; 64] };
        let pending = GrantLedger::default().with_pending(signed);
        let writable = |ledger: GrantLedger| [1, GRANT.epoch].map(|epoch| ledger.is_writable(epoch));
        assert_eq!(writable(pending), [false, false]);
        assert_eq!(writable(pending.with_active(signed)), [false, true]);
        assert!(pending.without_pending().is_writable(1));
        assert_eq!(pending.without_pending().next_epoch(1, 3), 2_000_003, "an epoch is never granted twice");
    }
}
