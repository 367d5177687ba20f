//! Decides when a group that has lost its quorum gets an [epoch grant](crate::epoch_grant), and for whom.
//!
//! Safety does not depend on timing or on who seems to be alive. The store activates one grant at a time, and
//! gateways acknowledge changes only in the active epoch. The rules here ensure that a grant loses nothing
//! unless an admin accepts that, and that no agent can depose the others by its word alone.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use thiserror::Error;

use crate::{
    epoch_grant::{EPOCHS_PER_RECOVERY, EpochGrant, GrantLedger, GrantReason, RaftReport, SignedGrant},
    id::{AgentId, GroupId},
    timing::{Timing, millis},
};

#[cfg(test)]
mod tests;

/// How long a connected survivor may take to start its epoch, in milliseconds.
pub const PENDING_TIMEOUT_MS: u64 = 30_000;
/// Maximum number of offline recoveries that a member may be ahead of the store by.
const MAX_UNKNOWN_RECOVERIES: u64 = 16;

/// What all gateways together know about one group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupEvidence {
    pub ledger: GrantLedger,
    pub agreed: AgreedMembership,
    /// The members that have been revoked.
    pub revoked: BTreeSet<AgentId>,
    /// The unrevoked agents that any gateway can currently reach.
    pub contacts: BTreeMap<AgentId, AgentContact>,
    /// Whether every running gateway has contributed to `contacts`.
    pub is_complete: bool,
}

/// The last state that a majority of the voters reported.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AgreedMembership {
    pub epoch: u64,
    /// A log index that covers every change to the config and the members' settings.
    pub applied: u64,
    /// The highest config revision that a majority has reported or a gateway has acknowledged.
    pub revision: u64,
    /// The voters, including revoked ones.
    pub voters: BTreeSet<AgentId>,
    /// The voters and the learners.
    pub members: BTreeSet<AgentId>,
}

/// An agent that a gateway can reach.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AgentContact {
    /// How long the agent has been connected, in milliseconds.
    pub connected_ms: u64,
    /// The agent has announced a shutdown.
    pub stopping: bool,
    /// `None` until the agent has reported.
    pub report: Option<MemberReport>,
}

/// What an agent says about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberReport {
    pub epoch: u64,
    pub quorum: bool,
    pub revision: u64,
    /// The agent has every change to the config, secrets and settings that a majority has agreed on.
    pub has_agreed_state: bool,
    /// The caller must remove a grant whose signature or group is wrong.
    pub raft: RaftReport,
}

/// A change to a group's [`GrantLedger`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GrantAction {
    /// Sign the grant and record it as pending.
    Issue(EpochGrant),
    /// Record the grant as active. Unless it is the pending one, the store was rolled back.
    Activate(SignedGrant),
    /// Remove the pending grant.
    Withdraw(WithdrawReason),
}

/// Why a pending grant is withdrawn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WithdrawReason {
    Declined,
    SurvivorLost,
    QuorumRestored,
    TimedOut,
}

impl WithdrawReason {
    /// Returns the name for logs and metric labels.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Declined => "declined",
            Self::SurvivorLost => "survivor_lost",
            Self::QuorumRestored => "quorum_restored",
            Self::TimedOut => "timed_out",
        }
    }
}

/// The member that an admin's recovery would continue from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecoveryChoice {
    pub survivor: AgentId,
    /// The survivor lacks changes that a majority agreed on.
    pub is_behind: bool,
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

/// One gateway's timers for one group.
#[derive(Debug, Clone, Default)]
pub struct Arbiter {
    /// The survivor that qualifies for a grant, and since when.
    candidate: Option<(AgentId, u64)>,
    /// The epoch of the pending grant, and when this gateway first saw it.
    pending: Option<(u64, u64)>,
}

impl Arbiter {
    /// Returns the next change to the ledger, which the caller applies by compare-and-swap against
    /// `evidence.ledger`. Call this about once a second. `now_ms` is monotonic, and `unix_ms` dates a grant.
    pub fn decide(
        &mut self,
        group: GroupId,
        evidence: &GroupEvidence,
        now_ms: u64,
        unix_ms: u64,
    ) -> Option<GrantAction> {
        let (candidate, pending) = (self.candidate.take(), self.pending.take());
        if let Some(started) = evidence.started_grant() {
            return Some(GrantAction::Activate(started));
        }
        if let Some(SignedGrant { grant, .. }) = evidence.ledger.pending {
            let since_ms =
                pending.filter(|(epoch, _)| *epoch == grant.epoch).map_or(now_ms, |(_, since)| since);
            self.pending = Some((grant.epoch, since_ms));
            return evidence
                .withdraw_reason(&grant, now_ms.saturating_sub(since_ms))
                .map(GrantAction::Withdraw);
        }
        let (survivor, reason) = evidence.automatic_survivor().filter(|_| evidence.is_complete)?;
        let since_ms = candidate.filter(|(agent, _)| *agent == survivor).map_or(now_ms, |(_, since)| since);
        self.candidate = Some((survivor, since_ms));
        // Nobody needs time to reconnect if every voter is accounted for.
        let had_time = evidence.unreachable_voters().next().is_none()
            || evidence.contacts.get(&survivor)?.connected_ms
                >= millis(Timing::current().grant_reconnect_grace);
        if !had_time || now_ms.saturating_sub(since_ms) < millis(Timing::current().grant_delay) {
            return None;
        }
        evidence.grant_for(group, survivor, reason, 0, unix_ms).map(GrantAction::Issue)
    }
}

impl GroupEvidence {
    /// Returns the epoch in which gateways acknowledge changes.
    pub fn epoch(&self) -> u64 {
        self.agreed.epoch.max(self.ledger.active_epoch())
    }

    /// Returns the current voters, including revoked ones.
    pub fn voters(&self) -> BTreeSet<AgentId> {
        match self.ledger.active.filter(|active| active.grant.epoch > self.agreed.epoch) {
            Some(active) => BTreeSet::from([active.grant.survivor]),
            None => self.agreed.voters.clone(),
        }
    }

    /// Returns the unrevoked voters that no gateway can reach.
    pub fn unreachable_voters(&self) -> impl Iterator<Item = AgentId> {
        let is_unreachable =
            move |voter: &AgentId| !self.revoked.contains(voter) && !self.contacts.contains_key(voter);
        self.voters().into_iter().filter(is_unreachable)
    }

    /// Returns whether a voter reports a quorum in the current epoch. Without a connected voter, any member's
    /// report counts.
    pub fn has_quorum(&self) -> bool {
        self.quorum_reports().any(|report| report.epoch == self.epoch())
    }

    /// Chooses the survivor for an admin's recovery: `preferred`, or else the member with the newest log.
    ///
    /// # Errors
    ///
    /// Fails if the group has quorum or there is no such survivor.
    pub fn plan_recovery(&self, preferred: Option<AgentId>) -> Result<RecoveryChoice, RecoveryRefused> {
        if self.has_quorum() {
            return Err(RecoveryRefused::HasQuorum);
        }
        let (survivor, report) = match preferred {
            Some(agent) => {
                self.candidates().find(|(id, _)| *id == agent).ok_or(RecoveryRefused::NotEligible(agent))?
            }
            None => self.newest(self.candidates()).ok_or(RecoveryRefused::NoSurvivor)?,
        };
        Ok(RecoveryChoice { survivor, is_behind: self.is_behind(survivor, report) })
    }

    /// Builds a grant for an epoch later than `min_epoch`. Returns `None` if `survivor` has not reported.
    pub fn grant_for(
        &self,
        group: GroupId,
        survivor: AgentId,
        reason: GrantReason,
        min_epoch: u64,
        unix_ms: u64,
    ) -> Option<EpochGrant> {
        let report = self.report(survivor)?;
        let known = self.epoch().max(self.ledger.highest_epoch).max(min_epoch);
        // An offline recovery may have put a member ahead. A liar must not be able to use up the epochs.
        let limit = known.saturating_add(MAX_UNKNOWN_RECOVERIES * EPOCHS_PER_RECOVERY);
        let reported = self.agreed.members.iter().filter_map(|member| Some(self.report(*member)?.epoch));
        let known = reported.filter(|epoch| *epoch <= limit).fold(known, u64::max);
        Some(EpochGrant {
            group,
            base_epoch: report.epoch,
            epoch: self.ledger.next_epoch(known, unix_ms),
            survivor,
            survivor_log_id: report.raft.log_id,
            reason,
            issued_at_ms: unix_ms,
        })
    }

    pub fn report(&self, agent: AgentId) -> Option<&MemberReport> {
        self.contacts.get(&agent)?.report.as_ref()
    }

    /// Returns the pending grant once its survivor has started it, or else the highest grant that an agent
    /// presents and the store has forgotten.
    fn started_grant(&self) -> Option<SignedGrant> {
        let presented = self.contacts.iter().filter_map(|(agent, contact)| {
            let report = contact.report.as_ref()?;
            let signed = report.raft.grant.filter(|signed| signed.grant.epoch == report.epoch)?;
            let is_pending = self.ledger.pending == Some(signed) && signed.grant.survivor == *agent;
            let is_forgotten = report.epoch > self.ledger.highest_epoch && report.epoch >= self.epoch();
            (is_pending || is_forgotten).then_some(signed)
        });
        presented.max_by_key(|signed| signed.grant.epoch)
    }

    fn withdraw_reason(&self, grant: &EpochGrant, age_ms: u64) -> Option<WithdrawReason> {
        let report = self.report(grant.survivor);
        if report.is_some_and(|report| report.raft.declined_epoch == grant.epoch) {
            Some(WithdrawReason::Declined)
        } else if grant.reason != GrantReason::Rollback && self.has_quorum() && !self.has_stranded_member() {
            Some(WithdrawReason::QuorumRestored)
        } else if report.is_none() && self.is_complete && age_ms >= millis(Timing::current().grant_delay) {
            Some(WithdrawReason::SurvivorLost)
        } else {
            (age_ms >= PENDING_TIMEOUT_MS).then_some(WithdrawReason::TimedOut)
        }
    }

    /// Returns the member that may continue without an admin's decision.
    fn automatic_survivor(&self) -> Option<(AgentId, GrantReason)> {
        if self.has_quorum() {
            // Members only move to later epochs, so the group has to overtake one that is stranded in one.
            let current =
                self.candidates().filter(|(agent, report)| report.quorum && self.is_working_voter(*agent));
            let (survivor, report) = self.newest(current).filter(|_| self.has_stranded_member())?;
            return (!self.is_behind(survivor, report)).then_some((survivor, GrantReason::Failover));
        }
        // A later epoch without a grant comes from an offline recovery, which an operator has decided on.
        if self.quorum_reports().any(|report| report.epoch > self.epoch() && report.raft.grant.is_none()) {
            return None;
        }
        let voters = self.voters();
        let remaining: BTreeSet<_> = voters.difference(&self.revoked).copied().collect();
        let working: BTreeSet<_> = remaining.iter().copied().filter(|voter| self.may_vote(*voter)).collect();
        let unreachable = self.unreachable_voters().count();
        // In a group of two, the gateway may give up on the other voter. In a larger one, only an admin may.
        let is_tie = remaining.len() <= 2 && working.len() <= 1 && unreachable <= 1;
        let is_hopeless = unreachable == 0 && working.len() <= voters.len() / 2;
        if !is_tie && !is_hopeless {
            return None;
        }
        let candidates = self.candidates().filter(|(agent, _)| working.is_empty() || working.contains(agent));
        let (survivor, report) = self.newest(candidates)?;
        // The survivor of a withdrawn grant has a quorum of its own, and would decline a tie-break.
        if report.epoch == self.epoch() && self.is_complete_log(survivor, report) {
            return Some((survivor, GrantReason::TieBreak));
        }
        // A member that missed an epoch must wait for as long as a voter of that epoch may come back.
        let may_come_back = |voter: &AgentId| self.report(*voter).is_none_or(|own| own.epoch == self.epoch());
        let must_wait = !self.continues_current_epoch(report) && remaining.iter().any(may_come_back);
        (!must_wait && !self.is_behind(survivor, report)).then_some((survivor, GrantReason::Failover))
    }

    /// Returns whether a member has started a grant that was then withdrawn.
    fn has_stranded_member(&self) -> bool {
        let mut reports = self.agreed.members.iter().filter_map(|member| self.report(*member));
        reports.any(|report| report.epoch > self.epoch() && self.continues_current_epoch(report))
    }

    fn is_working_voter(&self, agent: AgentId) -> bool {
        self.voters().contains(&agent) && self.may_vote(agent)
    }

    /// Returns whether a voter is connected and has not itself said that it cannot vote in the current epoch.
    fn may_vote(&self, voter: AgentId) -> bool {
        let can_vote = |report: &MemberReport| {
            !report.raft.failed && !report.raft.voters.is_empty() && report.epoch == self.epoch()
        };
        self.contacts.get(&voter).is_some_and(|contact| contact.report.as_ref().is_none_or(can_vote))
    }

    /// Returns the reports that claim a quorum, of the members that [`Self::has_quorum`] relies on.
    fn quorum_reports(&self) -> impl Iterator<Item = &MemberReport> {
        let voters = self.voters();
        let has_voter = voters.iter().any(|voter| self.report(*voter).is_some());
        let witnesses = if has_voter { voters } else { self.agreed.members.clone() };
        witnesses.into_iter().filter_map(move |agent| self.report(agent)).filter(|report| report.quorum)
    }

    /// Returns whether the log is of the current epoch, or of a withdrawn grant that was based on it.
    fn continues_current_epoch(&self, report: &MemberReport) -> bool {
        let is_withdrawn =
            |signed: SignedGrant| signed.grant.epoch == report.epoch && report.epoch > self.epoch();
        report.epoch == self.epoch() || report.raft.grant.is_some_and(is_withdrawn)
    }

    /// Returns the members that could start an epoch.
    fn candidates(&self) -> impl Iterator<Item = (AgentId, &MemberReport)> {
        let members = self.contacts.iter().filter(move |(agent, _)| self.agreed.members.contains(*agent));
        let running = members.filter(|(_, contact)| !contact.stopping);
        let reports = running.filter_map(|(agent, contact)| Some((*agent, contact.report.as_ref()?)));
        reports.filter(|(_, report)| !report.raft.failed && report.raft.log_id != 0)
    }

    /// Returns the candidate with the most up-to-date log (Raft thesis, section 3.6.1).
    fn newest<'a>(
        &self,
        candidates: impl Iterator<Item = (AgentId, &'a MemberReport)>,
    ) -> Option<(AgentId, &'a MemberReport)> {
        candidates.max_by_key(|(agent, report)| {
            let RaftReport { last_log_term, last_log_index, .. } = report.raft;
            let epoch = report.epoch.min(self.epoch());
            (!self.is_behind(*agent, report), epoch, last_log_term, last_log_index, Reverse(*agent))
        })
    }

    /// Returns whether the member was part of every quorum, and its log has not gone back in time.
    fn is_complete_log(&self, agent: AgentId, report: &MemberReport) -> bool {
        let voters = self.voters();
        let is_same_group = voters
            .difference(&self.revoked)
            .all(|voter| report.raft.voters.contains(voter) || report.raft.outgoing_voters.contains(voter));
        let was_needed = if report.epoch == self.epoch() {
            is_same_group
        } else {
            // The member checked this when it accepted the withdrawn grant.
            report.raft.grant.is_some_and(|signed| {
                let EpochGrant { base_epoch, survivor, reason, .. } = signed.grant;
                (base_epoch, survivor, reason) == (self.epoch(), agent, GrantReason::TieBreak)
            })
        };
        was_needed
            && self.continues_current_epoch(report)
            && voters.contains(&agent)
            && report.raft.is_in_every_quorum(agent)
            && (self.agreed.epoch < self.epoch() || report.raft.last_log_index >= self.agreed.applied)
    }

    /// Returns whether the member lacks a change that a majority has agreed on.
    fn is_behind(&self, agent: AgentId, report: &MemberReport) -> bool {
        if self.is_complete_log(agent, report) {
            return false;
        }
        // Until the active grant's survivor has reported its state, nothing is known about that epoch. If the
        // survivor has lost that epoch's log, there is nothing left to wait for.
        let is_lost = |voter: &AgentId| self.report(*voter).is_some_and(|own| own.epoch < self.epoch());
        let missed_unknown_epoch = self.agreed.epoch < self.epoch()
            && report.epoch < self.epoch()
            && !self.voters().iter().all(is_lost);
        missed_unknown_epoch || !report.has_agreed_state || report.revision < self.agreed.revision
    }
}
