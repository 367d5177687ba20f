//! Who is in a group, as far as the store and the agents' reports show.

use std::collections::BTreeSet;

use warren_core::{
    group::{
        epoch_grant::EpochGrant,
        membership::{VoterSet, VoterStatement},
        signed::Signed,
    },
    id::AgentId,
};

use super::{GroupKey, Notice, Surroundings};
use crate::{
    report::{AgentReport, Contacts, reports},
    site::{Membership, SiteRecord},
};

/// A group's site record, and what one gateway derives from it. Never goes back in time.
#[derive(Debug, Default)]
pub(super) struct Roster {
    pub(super) site: SiteRecord,
    /// A later membership than the site's, on which the voters do not agree yet.
    unconfirmed: Option<Box<Membership>>,
    signed_voters: Option<Signed<VoterStatement>>,
    /// The connected agents that some gateway has recorded as voters.
    proven_voters: BTreeSet<AgentId>,
}

impl Roster {
    /// Takes in the reports of the local agents, and of those at peer gateways.
    pub(super) fn observe(
        &mut self,
        surroundings: &Surroundings,
        remote: &Contacts,
        key: &GroupKey,
        notices: &mut Vec<Notice>,
    ) {
        let local = &surroundings.local;
        self.update_proven_voters(local, key);

        for (agent, report) in reports(local) {
            // A peer gateway may have signed the statement a moment ago, which is no restore.
            if self.adopt_signed_voters(report, key)
                && (surroundings.is_standalone || !surroundings.has_member_at_peer)
            {
                notices.push(Notice::VotersRestored(self.site.membership.set.epoch));
            }
            if let Some(grant) = self.adopt_started_epoch(agent, report, key) {
                notices.push(Notice::EpochStarted(grant));
            }
        }

        let voters = self.voters(&surroundings.revoked);
        if let Some(agreed) = self.site.membership.agreed(&voters, local, remote) {
            self.site.membership = agreed;
            self.unconfirmed = None;
        }

        self.update_unconfirmed(surroundings);
        self.sign_voters(local, key);
    }

    fn update_proven_voters(&mut self, local: &Contacts, key: &GroupKey) {
        // The proof lasts until the agent disconnects. If a signed statement replaces the voters,
        // `has_conflicting_log` must still recognize the former ones.
        self.proven_voters.retain(|agent| local.contains_key(agent));

        for (agent, report) in reports(local) {
            let is_proven = self.proven_voters.contains(&agent)
                || self.site.membership.set.voters.contains(&agent)
                || report.known_voters.as_ref().is_some_and(|statement| {
                    statement.set.voters.contains(&agent)
                        && statement.is_valid(key.group, &*key.key)
                });
            if is_proven {
                self.proven_voters.insert(agent);
            }
        }
    }

    /// Adopts other voters that a gateway has signed, if they are later than the known ones.
    ///
    /// This needs no majority. After a restore of the store, the voters that it knows may have been
    /// replaced, and may never report again.
    fn adopt_signed_voters(&mut self, report: &AgentReport, key: &GroupKey) -> bool {
        let Some(statement) = &report.known_voters else {
            return false;
        };

        let known = &mut self.site.membership.set;
        let is_adopted = statement.set.position() > known.position()
            && !has_same_voters(&statement.set, known)
            && statement.is_valid(key.group, &*key.key);
        if is_adopted {
            known.clone_from(&statement.set);
        }
        is_adopted
    }

    /// Adopts a later epoch that `agent` has started as its seed, even if the store has forgotten
    /// the grant. Returns that grant.
    fn adopt_started_epoch(
        &mut self,
        agent: AgentId,
        report: &AgentReport,
        key: &GroupKey,
    ) -> Option<EpochGrant> {
        let has_started = report.has_quorum || report.applied >= report.raft.last_log_index;
        if !has_started || report.epoch <= self.site.membership.set.epoch {
            return None;
        }

        let mut grants = self.site.grant.iter().chain(&report.raft.grant);
        let grant = **grants.find(|grant| {
            grant.seed == agent
                && grant.epoch == report.epoch
                && grant.is_valid(key.group, &*key.key)
        })?;

        let reported = Membership::reported(report);
        if reported.set.voters.is_empty() {
            return None;
        }
        self.site.membership = reported;
        Some(grant)
    }

    fn update_unconfirmed(&mut self, surroundings: &Surroundings) {
        let agreed = &self.site.membership;
        let voters = self.voters(&surroundings.revoked);

        // The previous value stays until the agreed membership catches up. Otherwise, routing would
        // fall back to the older members whenever the voters' reports disagree.
        if let Some(later) = agreed.unconfirmed(&voters, &surroundings.local) {
            self.unconfirmed = Some(Box::new(later));
        }
        self.unconfirmed.take_if(|later| {
            later.set.position() < agreed.set.position() || later.has_same_members(agreed)
        });
    }

    fn sign_voters(&mut self, local: &Contacts, key: &GroupKey) {
        let agreed = &self.site.membership.set;
        let is_signed = self
            .signed_voters
            .as_ref()
            .is_some_and(|signed| has_same_voters(&signed.set, agreed));
        if is_signed || !self.has_had_agents() {
            return;
        }

        // Only connected agents need the statement.
        if local.is_empty() {
            self.signed_voters = None;
            return;
        }
        let statement = VoterStatement {
            group: key.group,
            set: agreed.clone(),
        };
        self.signed_voters = Some(Signed::new(statement, &*key.key));
    }

    /// Returns whether the group has ever started a log.
    pub(super) const fn has_had_agents(&self) -> bool {
        self.site.membership.set.epoch > 0
    }

    /// Returns the agreed voters that are not revoked. A revoked one never reports again, so a
    /// majority that counted it could be out of reach for good.
    pub(super) fn voters(&self, revoked: &BTreeSet<AgentId>) -> BTreeSet<AgentId> {
        &self.site.membership.set.voters - revoked
    }

    /// Like [`Self::voters`], with their position in the log.
    pub(super) fn voter_set(&self, revoked: &BTreeSet<AgentId>) -> VoterSet {
        VoterSet {
            voters: self.voters(revoked),
            ..self.site.membership.set
        }
    }

    pub(super) const fn signed_voters(&self) -> Option<&Signed<VoterStatement>> {
        self.signed_voters.as_ref()
    }

    /// Returns the members that get sessions.
    pub(super) fn routed(&self) -> &Membership {
        self.unconfirmed.as_deref().unwrap_or(&self.site.membership)
    }

    pub(super) fn is_member(&self, agent: AgentId) -> bool {
        self.routed().contains(agent)
    }

    /// Returns whether a voter is stuck with a log that the store has forgotten. That is another
    /// log of the same epoch, if the store was restored to before the group's first agent, or a
    /// copy of a later epoch that has no leader.
    pub(super) fn has_conflicting_log(&self, local: &Contacts) -> bool {
        let known = &self.site.membership;

        // Only proven voters count. Otherwise, any agent could force a new epoch by claiming to
        // have such a log.
        reports(local)
            .filter(|(agent, _)| self.proven_voters.contains(agent))
            .any(|(agent, report)| {
                let own_voters = &report.raft.voters;
                if report.epoch == known.set.epoch {
                    !known.contains(agent) && own_voters.is_disjoint(&known.set.voters)
                } else {
                    report.epoch > known.set.epoch && !own_voters.is_empty() && !report.has_quorum
                }
            })
    }
}

/// Ignores the applied index, or each log entry would need a new signature.
fn has_same_voters(one: &VoterSet, other: &VoterSet) -> bool {
    one.epoch == other.epoch && one.voters == other.voters
}
