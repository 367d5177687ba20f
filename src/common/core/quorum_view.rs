//! Derives a gateway's view of a group from its agents' reports, so that no single agent is trusted.
//!
//! The gateway tracks the group's voters: initially the agent that bootstrapped it, and later those that a
//! majority of the known voters report. Reports from other agents are ignored. [`Agreement`] lists the
//! possible outcomes.
//!
//! Followers apply a change slightly after the leader, so a short dispute is normal. A long one means that a
//! voter is malicious, stuck, or was recovered offline (`warren recover`). Revoking that voter, or the voters
//! that were not recovered, ends the dispute.
//!
//! An active [epoch grant](crate::epoch_grant) hands the group over to its survivor, and from then on reports
//! from earlier epochs are ignored.

use std::collections::BTreeSet;

use crate::{epoch_grant::RaftReport, id::AgentId};

#[cfg(test)]
mod tests;

/// What one agent reports about its group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentReport {
    /// The group's epoch, which increases when the group is bootstrapped or recovered.
    pub epoch: u64,
    /// Index of the last log entry that the agent has applied.
    pub applied: u64,
    /// Digest of the config and the members' settings. Two reports of one epoch with the same digest agree.
    pub digest: u64,
    pub voters: BTreeSet<AgentId>,
    /// Whether the agent claims to be in contact with a quorum.
    pub quorum: bool,
}

/// The voters of a group as of one log index. Gateways persist this in the store.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VoterSet {
    pub epoch: u64,
    pub applied: u64,
    pub voters: BTreeSet<AgentId>,
}

/// The extent to which a group's voters agree on the group's state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Agreement {
    /// A majority of the known voters has reported the same state.
    #[default]
    Settled,
    /// Only a minority of the voters is connected. The state that they report applies until more voters
    /// connect.
    Minority,
    /// A majority is connected, but their reports differ. The last agreed state applies, and a newer report
    /// can only add entries to it.
    Disputed,
}

/// The group state that the gateway acts on, given the voters' reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EffectiveView<'a, V> {
    /// No voter has reported anything yet.
    Unknown,
    View(&'a V),
    /// The voters disagree. `settled` is the last state that a majority agreed on, and `claimed` is a newer
    /// one without a majority. `claimed` may add entries but not change existing ones.
    Disputed {
        settled: &'a V,
        claimed: &'a V,
    },
}

/// Determines one group's state by majority vote of its agents' reports. `V` is the full view in a report.
#[derive(Debug, Clone)]
pub struct QuorumView<V> {
    voter_set: VoterSet,
    settled: Option<(u64, V)>,
    claim: Option<UnconfirmedView<V>>,
    agreement: Agreement,
    /// The epoch and the survivor of the latest active grant.
    granted: Option<(u64, AgentId)>,
}

/// A view reported by fewer than a majority of the voters.
#[derive(Debug, Clone)]
struct UnconfirmedView<V> {
    epoch: u64,
    applied: u64,
    reporters: BTreeSet<AgentId>,
    view: V,
}

/// A set of agents whose reports have the same epoch, digest and voters.
struct MatchingReports<'a, V> {
    report: &'a AgentReport,
    view: &'a V,
    reporters: BTreeSet<AgentId>,
    /// The index of the last log entry that each agent has applied, highest first.
    applied: Vec<u64>,
}

impl<V> Default for QuorumView<V> {
    fn default() -> Self {
        Self {
            voter_set: VoterSet::default(),
            settled: None,
            claim: None,
            agreement: Agreement::Settled,
            granted: None,
        }
    }
}

impl<V: Clone> QuorumView<V> {
    /// The known voters, without revoked ones.
    pub const fn voter_set(&self) -> &VoterSet {
        &self.voter_set
    }

    /// Returns the digest and view that a majority last agreed on.
    pub fn settled(&self) -> Option<(u64, &V)> {
        self.settled.as_ref().map(|(digest, view)| (*digest, view))
    }

    pub const fn agreement(&self) -> Agreement {
        self.agreement
    }

    pub fn effective_view(&self) -> EffectiveView<'_, V> {
        match (&self.settled, &self.claim, self.agreement) {
            (_, Some(claim), Agreement::Minority) => EffectiveView::View(&claim.view),
            (Some((_, settled)), Some(claim), _) => EffectiveView::Disputed { settled, claimed: &claim.view },
            (Some((_, settled)), None, _) => EffectiveView::View(settled),
            (None, ..) => EffectiveView::Unknown,
        }
    }

    /// Adopts a stored voter set if it is newer than the current one. `view` is the stored digest and view,
    /// or `None` if the group has never reported.
    pub fn restore(&mut self, stored: VoterSet, view: Option<(u64, V)>) {
        let known = &self.voter_set;
        if known.voters.is_empty() || (stored.epoch, stored.applied) > (known.epoch, known.applied) {
            self.voter_set = stored;
            self.settled = view.or(self.settled.take());
        }
    }

    /// Removes a revoked agent from the voters, and discards the unconfirmed view if that agent reported it.
    pub fn remove_revoked_voter(&mut self, agent: AgentId) {
        self.voter_set.voters.remove(&agent);
        self.claim.take_if(|claim| claim.reporters.contains(&agent));
    }

    /// Records that `survivor` has started `epoch` with a grant. An older grant changes nothing.
    pub fn set_active_grant(&mut self, epoch: u64, survivor: AgentId) {
        if epoch <= self.granted_epoch() {
            return;
        }
        self.granted = Some((epoch, survivor));
        if self.claim.take_if(|claim| claim.epoch < epoch).is_some() {
            self.agreement = Agreement::Settled;
        }
    }

    /// The epoch of the latest active grant, or 0.
    pub fn granted_epoch(&self) -> u64 {
        self.granted.map_or(0, |(epoch, _)| epoch)
    }

    /// The epoch that change requests are meant for, or 0 if it is unknown.
    pub fn known_epoch(&self) -> u64 {
        let claimed = self.claim.as_ref().filter(|_| self.agreement == Agreement::Minority);
        self.voter_set.epoch.max(self.granted_epoch()).max(claimed.map_or(0, |claim| claim.epoch))
    }

    /// The last log index that the gateway knows of.
    pub fn known_index(&self) -> u64 {
        match (&self.claim, self.agreement) {
            (Some(claim), Agreement::Minority) => claim.applied,
            _ => self.voter_set.applied,
        }
    }

    /// Returns whether a report must be left out of [`Self::tally_reports`] for now. A granted epoch counts
    /// once the store has activated it, and the member has applied its membership.
    pub fn is_premature(&self, report: &AgentReport, raft: &RaftReport) -> bool {
        let is_granted = raft.grant.is_some_and(|signed| signed.grant.epoch == report.epoch);
        let has_applied_log =
            report.voters == raft.voters && (report.quorum || report.applied >= raft.last_log_index);
        is_granted
            && report.epoch > self.voter_set.epoch
            && (report.epoch > self.granted_epoch() || !has_applied_log)
    }

    /// Updates the view from the latest `reports` of all connected agents that are not revoked.
    ///
    /// `silent` lists connected agents that have not reported. They count as connected, so that a malicious
    /// voter cannot appear to be the only one left by stalling its peers.
    pub fn tally_reports<'a>(
        &mut self,
        reports: impl Iterator<Item = (AgentId, &'a AgentReport, &'a V)>,
        silent: impl Iterator<Item = AgentId>,
    ) where
        V: 'a,
    {
        let granted_epoch = self.granted_epoch();
        let mut votes: Vec<_> = reports
            .filter(|(_, report, _)| !report.voters.is_empty() && report.epoch >= granted_epoch)
            .collect();
        if let Some((epoch, survivor)) = self.granted.filter(|(epoch, _)| *epoch > self.voter_set.epoch)
            && let Some(vote) =
                votes.iter().find(|(agent, report, _)| (*agent, report.epoch) == (survivor, epoch))
        {
            for group in group_matching_reports(std::slice::from_ref(vote)) {
                self.try_adopt_majority_view(&group, 1);
            }
        }
        votes.retain(|(agent, ..)| self.voter_set.voters.contains(agent));
        if votes.is_empty() {
            // Without reports, the last view stays.
            return;
        }
        let groups = group_matching_reports(&votes);
        let majority = self.voter_set.voters.len() / 2 + 1;
        if let Some(group) = groups.iter().find(|group| group.reporters.len() >= majority)
            && self.try_adopt_majority_view(group, majority)
        {
            return;
        }
        let silent = silent.filter(|agent| self.voter_set.voters.contains(agent)).count();
        let (reporting, is_minority) = (votes.len(), votes.len() + silent < majority);
        let newer = |group: &&MatchingReports<'_, V>| self.is_ahead_of_settled(group);
        let most = groups.iter().filter(|group| group.reporters.len() * 2 > reporting).find(newer);
        let claimed = match most.filter(|_| is_minority) {
            Some(most) => Some((Agreement::Minority, most)),
            // Prefer a voter that is in contact with a quorum.
            None => groups
                .iter()
                .filter(newer)
                .max_by_key(|group| {
                    (group.report.quorum, group.reporters.len(), group.report.epoch, group.applied[0])
                })
                .map(|best| (Agreement::Disputed, best)),
        };
        match claimed {
            Some((agreement, group)) => self.record_unconfirmed_view(agreement, group),
            None => (self.claim, self.agreement) = (None, Agreement::Settled),
        }
    }

    /// Adopts the view that a majority has reported. Returns `false` if it is older than the last agreed
    /// view.
    fn try_adopt_majority_view(&mut self, group: &MatchingReports<'_, V>, majority: usize) -> bool {
        let AgentReport { epoch, digest, .. } = *group.report;
        // At least one honest member has applied this much, even if others lie.
        let applied = group.applied[majority - 1];
        let known = &self.voter_set;
        let same =
            epoch == known.epoch && self.settled.as_ref().is_some_and(|(settled, _)| *settled == digest);
        let is_newer = (epoch, applied) >= (known.epoch, known.applied);
        if self.settled.is_some() && !(same || is_newer) {
            // The members restarted and are still replaying their logs.
            return false;
        }
        let applied = applied.max(if epoch == known.epoch { known.applied } else { 0 });
        self.voter_set = VoterSet { epoch, applied, voters: group.report.voters.clone() };
        self.settled = Some((digest, group.view.clone()));
        (self.claim, self.agreement) = (None, Agreement::Settled);
        true
    }

    /// Whether these reports are newer than the last view that a majority agreed on. This keeps a member that
    /// missed a deletion from restoring the deleted entry.
    fn is_ahead_of_settled(&self, group: &MatchingReports<'_, V>) -> bool {
        let Some((settled, _)) = &self.settled else { return true };
        let AgentReport { epoch, digest, .. } = *group.report;
        let known = &self.voter_set;
        epoch > known.epoch || epoch == known.epoch && group.applied[0] >= known.applied && digest != *settled
    }

    fn record_unconfirmed_view(&mut self, agreement: Agreement, group: &MatchingReports<'_, V>) {
        self.agreement = agreement;
        let (epoch, applied) = (group.report.epoch, group.applied[0]);
        // A restarted member briefly reports an older index while it replays its log.
        let was_ahead = |claim: &UnconfirmedView<V>| {
            claim.epoch == epoch && claim.applied > applied && !claim.reporters.is_disjoint(&group.reporters)
        };
        if !self.claim.as_ref().is_some_and(was_ahead) {
            let (reporters, view) = (group.reporters.clone(), group.view.clone());
            self.claim = Some(UnconfirmedView { epoch, applied, reporters, view });
        }
    }
}

fn group_matching_reports<'a, V>(votes: &[(AgentId, &'a AgentReport, &'a V)]) -> Vec<MatchingReports<'a, V>> {
    let mut groups: Vec<MatchingReports<'a, V>> = Vec::new();
    for &(agent, report, view) in votes {
        let same = |group: &&mut MatchingReports<'_, V>| {
            (group.report.epoch, group.report.digest) == (report.epoch, report.digest)
                && group.report.voters == report.voters
        };
        match groups.iter_mut().find(same) {
            Some(group) => {
                group.reporters.insert(agent);
                group.applied.push(report.applied);
                // Data outside the digest, such as health, comes from the most up-to-date agent.
                if (report.quorum, report.applied) > (group.report.quorum, group.report.applied) {
                    (group.report, group.view) = (report, view);
                }
            }
            None => {
                let (reporters, applied) = (BTreeSet::from([agent]), vec![report.applied]);
                groups.push(MatchingReports { report, view, reporters, applied });
            }
        }
    }
    groups.iter_mut().for_each(|group| group.applied.sort_unstable_by(|a, b| b.cmp(a)));
    groups
}
