//! Config checkpoints, and the detection of a group that has gone back in time.
//!
//! When a majority of a group's voters agrees on a config, a gateway signs a [`ConfigCheckpoint`]. The store
//! and every agent keep it with the config, outside the Raft log. Any one of them can therefore prove that a
//! config was acknowledged, and supply it.

use std::collections::BTreeMap;

use crate::{
    id::{AgentId, GroupId},
    quorum_view::VoterSet,
    state::{ConfigLineage, ConfigVersion, Revision},
};

#[cfg(test)]
mod tests;

/// A SHA-256 digest.
pub type ContentDigest = [u8; 32];

/// A gateway's statement that a majority of a group's voters has agreed on a config.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigCheckpoint {
    pub group: GroupId,
    /// In Unix milliseconds. Greater than that of the checkpoint that this one replaces.
    pub issued_at_ms: u64,
    pub revision: Revision,
    pub lineage: ConfigLineage,
    /// The voters that agreed, and their log position. A gateway whose store is out of date learns from this
    /// which agents to trust.
    pub voter_set: VoterSet,
    /// Digest of the encoded [`PortableConfig`](crate::state::PortableConfig).
    pub config_digest: ContentDigest,
    /// Digest of the encoded listen addresses of the group's resources.
    pub listeners_digest: ContentDigest,
}

impl ConfigCheckpoint {
    pub fn version(&self) -> ConfigVersion {
        self.lineage.latest()
    }

    /// Returns whether this checkpoint is a later one than `other`, with all of its changes.
    pub fn supersedes(&self, other: &Self) -> bool {
        self.issued_at_ms > other.issued_at_ms && self.lineage.includes(other.version())
    }

    /// Returns whether this checkpoint, which an agent holds, has something that the store has lost.
    pub fn is_missing_from(&self, stored: Option<&Self>) -> bool {
        stored.is_none_or(|stored| self.supersedes(stored) || !stored.lineage.includes(self.version()))
    }
}

/// What a voter reports about its own copy of the group's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VoterProgress {
    /// 0 if the voter has no log.
    pub epoch: u64,
    /// The epoch was started with a grant, which may have been withdrawn since.
    pub has_grant: bool,
    pub applied: u64,
    /// Index of the last entry in the voter's log.
    pub last_log: u64,
    pub quorum: bool,
    pub lineage: ConfigLineage,
}

/// A majority of a group's voters has lost committed log entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogRollback {
    /// The voter whose log the group should continue from.
    pub survivor: AgentId,
}

/// Decides whether a group's log has gone back in time, so that the group needs a new epoch.
///
/// A committed entry is in the logs of a majority, so a majority that lacks it proves a rollback. A voter
/// that has entries left to apply proves nothing, because it may be replaying its log after a restart.
/// `reports` must have been made after `checkpoint` and `known` were current: older ones lack entries too.
pub fn detect_rollback(
    checkpoint: Option<&ConfigCheckpoint>,
    known: &VoterSet,
    reports: &BTreeMap<AgentId, VoterProgress>,
) -> Option<LogRollback> {
    let has_config = |voter: &VoterProgress| {
        checkpoint.is_none_or(|checkpoint| voter.lineage.includes(checkpoint.version()))
    };
    let is_behind = |voter: &VoterProgress| {
        let is_log_shorter = (voter.epoch, voter.last_log.max(voter.applied)) < (known.epoch, known.applied);
        // In a later epoch, the log has already been replaced, and only the config remains to be restored.
        let is_same_log = checkpoint.is_some_and(|checkpoint| voter.epoch <= checkpoint.voter_set.epoch);
        // Nothing can be restored in an epoch whose grant never became active.
        let is_stranded = voter.has_grant && voter.epoch > known.epoch;
        is_log_shorter
            || (is_same_log || is_stranded) && voter.applied >= voter.last_log && !has_config(voter)
    };
    let voters = || reports.iter().filter(|(id, _)| known.voters.contains(*id));
    // While part of the group works, a voter that is cut off from it is merely lagging. Counting that voter
    // would let one liar complete the majority.
    let is_working = voters().any(|(_, voter)| voter.quorum && has_config(voter) && !is_behind(voter));
    let behind = voters().filter(|(_, voter)| is_behind(voter) && (voter.quorum || !is_working)).count();
    if behind <= known.voters.len() / 2 {
        return None;
    }
    // A voter that has lost nothing comes first, so that a liar cannot both complete the majority and survive.
    let (survivor, _) = voters().max_by_key(|(_, voter)| {
        let progress = (voter.lineage.latest().number, voter.epoch, voter.last_log);
        (voter.epoch > 0, has_config(voter), !is_behind(voter), progress)
    })?;
    Some(LogRollback { survivor: *survivor })
}
