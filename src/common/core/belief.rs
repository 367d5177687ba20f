//! Derives a gateway's view of a group from its agents' reports, so that no single agent is trusted.
//!
//! The gateway tracks the group's voters: initially the agent that bootstrapped it, and later those that a
//! majority of the known voters report. Reports from other agents are ignored. [`Agreement`] lists the
//! possible outcomes.
//!
//! Followers apply a change slightly after the leader, so a short dispute is normal. A long one means that a
//! voter is malicious, stuck, or was recovered alone (`warren recover`). Revoking that voter, or the voters
//! that were not recovered, ends the dispute.

use std::collections::BTreeSet;

use crate::id::AgentId;

#[cfg(test)]
mod tests;

/// What one agent reports about its group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// The group's epoch, which increases when the group is bootstrapped or recovered.
    pub epoch: u64,
    /// Index of the last log entry that the agent has applied.
    pub applied: u64,
    /// Digest of the config and the members' settings. Two reports of one epoch with the same digest agree.
    pub content: u64,
    pub voters: BTreeSet<AgentId>,
    /// Whether the agent claims to be in contact with a quorum.
    pub quorum: bool,
}

/// The voters of a group as of one log index. Gateways persist this in the store.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Electorate {
    pub epoch: u64,
    pub applied: u64,
    pub voters: BTreeSet<AgentId>,
}

/// The extent to which the voters agree on the current view.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Certainty {
    /// A majority of the known voters has reported the view.
    #[default]
    Settled,
    /// Only a minority of the voters is connected. Their view applies until the others return.
    Alone,
    /// A majority is connected but disagrees. The settled view applies, and a newer one may only add to it.
    Disputed,
}

/// The view that the gateway acts on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Believed<'a, V> {
    /// No voter has reported anything yet.
    Nothing,
    View(&'a V),
    /// `settled` applies. Entries that only `claimed` has may be added, but existing entries must not change.
    Disputed {
        settled: &'a V,
        claimed: &'a V,
    },
}

/// Determines one group's state by majority vote of its agents' reports. `V` is the full view in a report.
#[derive(Debug, Clone)]
pub struct Belief<V> {
    electorate: Electorate,
    settled: Option<(u64, V)>,
    claim: Option<Claim<V>>,
    certainty: Certainty,
}

/// A view reported by fewer than a majority of the voters.
#[derive(Debug, Clone)]
struct Claim<V> {
    epoch: u64,
    applied: u64,
    by: BTreeSet<AgentId>,
    view: V,
}

/// A set of agents whose reports have the same epoch, digest and voters.
struct Camp<'a, V> {
    report: &'a Report,
    view: &'a V,
    by: BTreeSet<AgentId>,
    /// The last log entry that each agent has applied, highest first.
    applied: Vec<u64>,
}

impl<V> Default for Belief<V> {
    fn default() -> Self {
        Self { electorate: Electorate::default(), settled: None, claim: None, certainty: Certainty::Settled }
    }
}

impl<V: Clone> Belief<V> {
    /// The known voters, without revoked ones.
    pub const fn electorate(&self) -> &Electorate {
        &self.electorate
    }

    /// Returns the digest and view that a majority last agreed on.
    pub fn settled(&self) -> Option<(u64, &V)> {
        self.settled.as_ref().map(|(content, view)| (*content, view))
    }

    pub const fn certainty(&self) -> Certainty {
        self.certainty
    }

    pub fn believed(&self) -> Believed<'_, V> {
        match (&self.settled, &self.claim, self.certainty) {
            (_, Some(claim), Certainty::Alone) => Believed::View(&claim.view),
            (Some((_, settled)), Some(claim), _) => Believed::Disputed { settled, claimed: &claim.view },
            (Some((_, settled)), None, _) => Believed::View(settled),
            (None, ..) => Believed::Nothing,
        }
    }

    /// Adopts a stored voter set if it is newer than the current one. `view` is the stored digest and view,
    /// or `None` if the group has never reported.
    pub fn remember(&mut self, kept: Electorate, view: Option<(u64, V)>) {
        let known = &self.electorate;
        if known.voters.is_empty() || (kept.epoch, kept.applied) > (known.epoch, known.applied) {
            self.electorate = kept;
            self.settled = view.or(self.settled.take());
        }
    }

    /// Removes a revoked agent from the voters, and drops a claim that it supported.
    pub fn revoke(&mut self, agent: AgentId) {
        self.electorate.voters.remove(&agent);
        self.claim.take_if(|claim| claim.by.contains(&agent));
    }

    /// The last log index that the gateway knows of.
    pub fn seen(&self) -> u64 {
        match (&self.claim, self.certainty) {
            (Some(claim), Certainty::Alone) => claim.applied,
            _ => self.electorate.applied,
        }
    }

    /// Updates the view from the latest `reports` of all connected agents that are not revoked.
    ///
    /// `silent` lists connected agents that have not reported. They count as present, so that a malicious
    /// voter cannot appear to be the only one left by stalling the others.
    pub fn hear<'a>(
        &mut self,
        reports: impl Iterator<Item = (AgentId, &'a Report, &'a V)>,
        silent: impl Iterator<Item = AgentId>,
    ) where
        V: 'a,
    {
        let named = reports.filter(|(_, report, _)| !report.voters.is_empty());
        let heard: Vec<_> = named.filter(|(agent, ..)| self.electorate.voters.contains(agent)).collect();
        if heard.is_empty() {
            // Without reports, the last view stays.
            return;
        }
        let camps = camps(&heard);
        let majority = self.electorate.voters.len() / 2 + 1;
        if let Some(camp) = camps.iter().find(|camp| camp.by.len() >= majority)
            && self.settle(camp, majority)
        {
            return;
        }
        let silent = silent.filter(|agent| self.electorate.voters.contains(agent)).count();
        let (here, alone) = (heard.len(), heard.len() + silent < majority);
        let newer = |camp: &&Camp<'_, V>| self.is_news(camp);
        let most = camps.iter().filter(|camp| camp.by.len() * 2 > here).find(newer);
        let claimed = match most.filter(|_| alone) {
            Some(most) => Some((Certainty::Alone, most)),
            // Prefer a voter that is in contact with a quorum.
            None => camps
                .iter()
                .filter(newer)
                .max_by_key(|camp| (camp.report.quorum, camp.by.len(), camp.report.epoch, camp.applied[0]))
                .map(|best| (Certainty::Disputed, best)),
        };
        match claimed {
            Some((certainty, camp)) => self.claim(certainty, camp),
            None => (self.claim, self.certainty) = (None, Certainty::Settled),
        }
    }

    /// Adopts the view of a majority. Returns `false` if it is older than the settled view.
    fn settle(&mut self, camp: &Camp<'_, V>, majority: usize) -> bool {
        let Report { epoch, content, .. } = *camp.report;
        // At least one honest member has applied this much, even if others lie.
        let applied = camp.applied[majority - 1];
        let known = &self.electorate;
        let same =
            epoch == known.epoch && self.settled.as_ref().is_some_and(|(settled, _)| *settled == content);
        let goes_on = (epoch, applied) >= (known.epoch, known.applied);
        if self.settled.is_some() && !(same || goes_on) {
            // The members restarted and are still replaying their logs.
            return false;
        }
        let applied = applied.max(if epoch == known.epoch { known.applied } else { 0 });
        self.electorate = Electorate { epoch, applied, voters: camp.report.voters.clone() };
        self.settled = Some((content, camp.view.clone()));
        (self.claim, self.certainty) = (None, Certainty::Settled);
        true
    }

    /// Whether these reports are newer than the settled view. A member that missed a deletion must not
    /// restore the deleted entry.
    fn is_news(&self, camp: &Camp<'_, V>) -> bool {
        let Some((settled, _)) = &self.settled else { return true };
        let Report { epoch, content, .. } = *camp.report;
        let known = &self.electorate;
        epoch > known.epoch || epoch == known.epoch && camp.applied[0] >= known.applied && content != *settled
    }

    fn claim(&mut self, certainty: Certainty, camp: &Camp<'_, V>) {
        self.certainty = certainty;
        let (epoch, applied) = (camp.report.epoch, camp.applied[0]);
        // A restarted member briefly reports an older index while it replays its log.
        let knew_more = |claim: &Claim<V>| {
            claim.epoch == epoch && claim.applied > applied && !claim.by.is_disjoint(&camp.by)
        };
        if !self.claim.as_ref().is_some_and(knew_more) {
            self.claim = Some(Claim { epoch, applied, by: camp.by.clone(), view: camp.view.clone() });
        }
    }
}

fn camps<'a, V>(heard: &[(AgentId, &'a Report, &'a V)]) -> Vec<Camp<'a, V>> {
    let mut camps: Vec<Camp<'a, V>> = Vec::new();
    for &(agent, report, view) in heard {
        let same = |camp: &&mut Camp<'_, V>| {
            (camp.report.epoch, camp.report.content) == (report.epoch, report.content)
                && camp.report.voters == report.voters
        };
        match camps.iter_mut().find(same) {
            Some(camp) => {
                camp.by.insert(agent);
                camp.applied.push(report.applied);
                // Data outside the digest, such as health, comes from the most up-to-date agent.
                if (report.quorum, report.applied) > (camp.report.quorum, camp.report.applied) {
                    (camp.report, camp.view) = (report, view);
                }
            }
            None => {
                let (by, applied) = (BTreeSet::from([agent]), vec![report.applied]);
                camps.push(Camp { report, view, by, applied });
            }
        }
    }
    camps.iter_mut().for_each(|camp| camp.applied.sort_unstable_by(|a, b| b.cmp(a)));
    camps
}
