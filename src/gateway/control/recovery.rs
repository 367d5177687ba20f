//! Decides when a group needs a new epoch, and which agent is its seed.
//!
//! No config depends on these rules. They keep a group from being disturbed without need, and an
//! agent from deposing the others by its word alone: the gateways must have lost them too.

use std::{cmp::Reverse, collections::BTreeSet};

use thiserror::Error;
use warren_core::{
    group::{
        epoch_grant::{EPOCHS_PER_RECOVERY, GrantReason},
        timing::{Timing, millis},
    },
    id::AgentId,
};

use crate::{
    report::{AgentReport, Contacts, reports},
    site::SiteRecord,
};

/// Maximum number of recoveries that a member may be ahead of the store by.
const MAX_UNKNOWN_RECOVERIES: u64 = 16;
/// The epoch of a group's first grant.
const FIRST_EPOCH: u64 = 1;
/// How many times as long a rollback waits if other gateways have contributed reports. Those may
/// be old, and an old report looks like a log that has gone back.
const REMOTE_ROLLBACK_DELAY_FACTOR: u64 = 3;

/// What all gateways together know about one group.
#[derive(Debug, Clone)]
pub struct Evidence {
    pub site: SiteRecord,
    pub revoked: BTreeSet<AgentId>,
    /// The agents that respond to any gateway.
    pub contacts: Contacts,
    /// Whether every running gateway has contributed to `contacts`.
    pub is_complete: bool,
    /// Whether any of the `contacts` comes from another gateway, and may therefore be seconds old.
    pub(crate) has_remote_contacts: bool,
    /// The agents that are no members, but may take over a group whose voters have all been
    /// revoked.
    pub(crate) replacements: BTreeSet<AgentId>,
    /// An agent has a log that the store has forgotten, which it gives up only for a later epoch.
    pub(crate) has_conflicting_log: bool,
}

/// Why an admin cannot recover a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum RecoveryRefused {
    #[error("the group has quorum, so there is nothing to recover")]
    HasQuorum,
    #[error("no connected member of the group has a usable Raft log")]
    NoSurvivor,
    #[error("agent {0} is not a connected member of the group with a usable Raft log")]
    NotEligible(AgentId),
}

/// Measures for how long the same recovery has been called for.
#[derive(Debug, Default)]
pub(crate) struct RecoveryTimer {
    running: Option<PendingRecovery>,
    last_check_ms: u64,
}

/// A recovery that is called for, but may not be due yet.
#[derive(Debug)]
struct PendingRecovery {
    reason: GrantReason,
    /// The group's log position, as an epoch and an index.
    position: (u64, u64),
    /// Since when the reason and the position have been the same.
    since_ms: u64,
}

impl RecoveryTimer {
    /// Returns the seed and the reason once a recovery is due. Call this several times a second
    /// until then.
    pub(crate) fn check(
        &mut self,
        evidence: &Evidence,
        now_ms: u64,
    ) -> Option<(AgentId, GrantReason)> {
        let delay_ms = millis(Timing::current().grant_delay);

        // After a stall of this process, the agents and the other gateways only seem to be lost.
        let was_stalled = now_ms - self.last_check_ms > delay_ms;
        self.last_check_ms = now_ms;
        let running = self.running.take();

        // Unless every gateway has answered, a voter that seems lost may be connected to another
        // one. Returning here also resets the timer, because `running` was taken.
        if !evidence.is_complete {
            return None;
        }

        let (seed, reason) = evidence.automatic_seed()?;
        let position = evidence.site.membership.set.position();

        // A position that advances shows that a majority still applies entries, so the delay starts
        // over.
        let since_ms = match running {
            Some(old) if !was_stalled && old.reason == reason && old.position == position => {
                old.since_ms
            }
            _ => now_ms,
        };
        self.running = Some(PendingRecovery {
            reason,
            position,
            since_ms,
        });

        let wait_ms = if reason == GrantReason::Rollback && evidence.has_remote_contacts {
            REMOTE_ROLLBACK_DELAY_FACTOR * delay_ms
        } else {
            delay_ms
        };

        if evidence.had_time_to_reconnect(seed) && now_ms - since_ms >= wait_ms {
            Some((seed, reason))
        } else {
            None
        }
    }
}

impl Evidence {
    pub fn report(&self, agent: AgentId) -> Option<&AgentReport> {
        self.contacts.get(&agent)?.report.as_ref()
    }

    /// Returns whether a voter reports a quorum in the current epoch. Without a connected voter,
    /// any member's report counts.
    pub fn has_quorum(&self) -> bool {
        self.quorum_reports()
            .any(|report| report.epoch == self.epoch())
    }

    /// Chooses the seed for an admin's recovery: `preferred`, or else the member with the newest
    /// log.
    ///
    /// # Errors
    ///
    /// Fails if the group has quorum or there is no such agent.
    pub fn admin_seed(&self, preferred: Option<AgentId>) -> Result<AgentId, RecoveryRefused> {
        if self.has_quorum() {
            return Err(RecoveryRefused::HasQuorum);
        }
        let refusal = preferred.map_or(RecoveryRefused::NoSurvivor, RecoveryRefused::NotEligible);
        self.newest(|agent| preferred.is_none_or(|preferred| preferred == agent))
            .ok_or(refusal)
    }

    /// Returns the seed of the recovery that the group needs, if it can have one without an admin's
    /// decision.
    pub(crate) fn automatic_seed(&self) -> Option<(AgentId, GrantReason)> {
        let remaining: BTreeSet<_> = self.voters().collect();
        if remaining.is_empty() {
            if !self.is_orphaned() {
                return None;
            }
            return self
                .newest(|_| true)
                .map(|seed| (seed, GrantReason::Replacement));
        }

        // The agent with the conflicting log is never the seed, so claiming to have one gains it
        // nothing.
        if self.has_conflicting_log
            && let Some(seed) =
                self.newest(|agent| remaining.contains(&agent) && self.has_current_quorum(agent))
        {
            return Some((seed, GrantReason::Rollback));
        }

        // This comes before the check for a quorum, because voters that were restored together can
        // form one on their old logs.
        if self.is_rolled_back() {
            return self
                .newest(|agent| remaining.contains(&agent))
                .map(|seed| (seed, GrantReason::Rollback));
        }

        self.quorum_lost_seed(&remaining)
            .map(|seed| (seed, GrantReason::QuorumLost))
    }

    /// Returns the seed if the `remaining` voters have lost their quorum, and no admin has to decide.
    fn quorum_lost_seed(&self, remaining: &BTreeSet<AgentId>) -> Option<AgentId> {
        // A quorum in a later epoch is from a grant that a restored store has lost, or is a lie.
        // An admin decides.
        if self
            .quorum_reports()
            .any(|report| report.epoch >= self.epoch())
        {
            return None;
        }

        let working: BTreeSet<_> = remaining
            .iter()
            .copied()
            .filter(|voter| self.may_vote(*voter))
            .collect();
        let unreachable = self.unreachable_voters();
        // In a group of two, the gateway may give up on the other voter. In a larger one, only an
        // admin may.
        let is_tie = remaining.len() <= 2 && working.len() <= 1 && unreachable <= 1;

        let lacks_votes = working.len() <= self.site.membership.set.voters.len() / 2
            || working
                .iter()
                .filter_map(|voter| self.report(*voter))
                .any(|report| self.cannot_win(report));

        // With every voter accounted for, no unseen part of the group can have a quorum, so no
        // admin has to decide.
        let cannot_regain_quorum = unreachable == 0 && lacks_votes;
        if !is_tie && !cannot_regain_quorum {
            return None;
        }

        self.newest(|agent| working.is_empty() || working.contains(&agent))
    }

    /// After a restart of the gateways, the other voters need time to reconnect. They have had it
    /// once `seed` has been responding for long enough.
    fn had_time_to_reconnect(&self, seed: AgentId) -> bool {
        if self.unreachable_voters() == 0 {
            return true;
        }

        let grace_ms = millis(Timing::current().grant_reconnect_grace);
        let responding_ms = self
            .contacts
            .get(&seed)
            .and_then(|contact| contact.responding_ms);
        responding_ms.is_some_and(|ms| ms >= grace_ms)
    }

    /// Returns whether `agent` reports a quorum in the current epoch.
    fn has_current_quorum(&self, agent: AgentId) -> bool {
        self.report(agent)
            .is_some_and(|report| report.epoch == self.epoch() && report.has_quorum)
    }

    /// Returns whether half of the voters in the agent's own log are known to be unable to vote.
    /// After restores, the only log that can win an election may name other voters than the store
    /// does.
    fn cannot_win(&self, report: &AgentReport) -> bool {
        let voters = &report.raft.voters;
        let unable = voters
            .iter()
            .filter(|voter| self.contacts.contains_key(voter) && !self.may_vote(**voter));
        unable.count() * 2 >= voters.len()
    }

    /// Returns whether the group has neither a voter nor a seed that is not revoked.
    pub(crate) fn is_orphaned(&self) -> bool {
        // A bootstrap seed is not a known voter until it reports, but may already have started the
        // log.
        let bootstrap = self
            .site
            .pending_grant()
            .filter(|grant| grant.reason == GrantReason::Bootstrap);
        self.voters().next().is_none()
            && bootstrap.is_none_or(|grant| self.revoked.contains(&grant.seed))
    }

    /// Returns whether a majority of the voters lacks log entries that a majority has applied. Raft
    /// cannot repair that, because the logs may now differ at the same term and index.
    pub(crate) fn is_rolled_back(&self) -> bool {
        let running: Vec<_> = self
            .voters()
            .filter_map(|voter| self.report(voter))
            .filter(|report| !report.raft.failed)
            .collect();

        // While part of the group works, a voter that is cut off from it is merely lagging.
        // Counting that voter would let one liar complete the majority.
        let is_working = running
            .iter()
            .any(|report| report.has_quorum && !self.is_behind(report));
        let behind = running
            .iter()
            .filter(|report| self.is_behind(report) && (report.has_quorum || !is_working));
        behind.count() > self.voters().count() / 2
    }

    /// Returns whether a log ends before the last position that a majority has applied.
    pub(crate) fn is_behind(&self, report: &AgentReport) -> bool {
        (report.epoch, report.raft.last_log_index.max(report.applied))
            < self.site.membership.set.position()
    }

    /// Returns the epoch for a new grant, which is later than any that a member is in or was
    /// granted.
    pub(crate) fn next_epoch(&self, unix_ms: u64) -> u64 {
        let known = self.epoch().max(self.site.granted_epoch());
        // A member is ahead if the store was restored. A liar must not be able to use up the epochs.
        let limit = known.saturating_add(MAX_UNKNOWN_RECOVERIES * EPOCHS_PER_RECOVERY);
        let reported = reports(&self.contacts).filter(|(agent, _)| self.is_eligible(*agent));
        let latest = reported
            .map(|(_, report)| report.epoch)
            .filter(|epoch| *epoch <= limit)
            .fold(known, u64::max);
        if latest < FIRST_EPOCH {
            return FIRST_EPOCH;
        }

        (latest / EPOCHS_PER_RECOVERY + 1) * EPOCHS_PER_RECOVERY + unix_ms % EPOCHS_PER_RECOVERY
    }

    const fn epoch(&self) -> u64 {
        self.site.membership.set.epoch
    }

    /// Returns the voters that are not revoked.
    fn voters(&self) -> impl Iterator<Item = AgentId> {
        self.site
            .membership
            .set
            .voters
            .difference(&self.revoked)
            .copied()
    }

    fn unreachable_voters(&self) -> usize {
        self.voters()
            .filter(|voter| !self.contacts.contains_key(voter))
            .count()
    }

    /// Returns whether a voter is connected and has not itself said that it cannot vote in the
    /// current epoch.
    fn may_vote(&self, voter: AgentId) -> bool {
        let Some(contact) = self.contacts.get(&voter) else {
            return false;
        };
        // A voter that has not reported yet counts, so that a slow first report does not cause a
        // recovery.
        let Some(report) = &contact.report else {
            return true;
        };

        !report.raft.failed && !report.raft.voters.is_empty() && report.epoch == self.epoch()
    }

    fn quorum_reports(&self) -> impl Iterator<Item = &AgentReport> {
        let membership = &self.site.membership;
        let has_voter = self.voters().any(|voter| self.report(voter).is_some());
        let witnesses = reports(&self.contacts).filter(move |(agent, _)| {
            if has_voter {
                membership.set.voters.contains(agent)
            } else {
                membership.contains(*agent)
            }
        });
        witnesses
            .map(|(_, report)| report)
            .filter(|report| report.has_quorum)
    }

    fn is_eligible(&self, agent: AgentId) -> bool {
        self.site.membership.contains(agent)
            || (self.is_orphaned() && self.replacements.contains(&agent))
    }

    /// Returns the possible seed with the most up-to-date log (Raft thesis, section 3.6.1).
    fn newest(&self, is_wanted: impl Fn(AgentId) -> bool) -> Option<AgentId> {
        let candidates = reports(&self.contacts).filter(|(agent, report)| {
            let has_log = report.raft.log_id != 0;
            let is_running = has_log && !self.contacts[agent].is_stopping && !report.raft.failed;
            is_running && self.is_eligible(*agent) && is_wanted(*agent)
        });

        let newest = candidates.max_by_key(|(agent, report)| {
            let log = (
                report.epoch,
                report.raft.last_log_term,
                report.raft.last_log_index,
            );
            // The agent ID breaks ties, so that gateways with the same evidence choose the same
            // seed.
            (!self.is_behind(report), log, Reverse(*agent))
        });
        newest.map(|(agent, _)| agent)
    }
}

#[cfg(test)]
mod tests;
