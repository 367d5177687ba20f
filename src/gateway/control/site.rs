//! What the store records about the agents of a group, and how their reports change it.
//!
//! No single agent is trusted about the membership. It changes when a majority of the known voters
//! reports the same members, when the seed of a grant has started its epoch, or when an agent shows
//! a gateway's signed statement.
//!
//! | Connected voters | Members that the gateway routes to |
//! |---|---|
//! | A majority, in agreement | Those that the majority reports. The store records them. |
//! | A majority, in disagreement | The last agreed members |
//! | A minority | Those that most of the connected voters report. The store does not record them. |
//!
//! An agent is trusted about its own health checks, sessions and system load. A config is taken
//! from it only if a gateway has signed it.

use std::{collections::BTreeSet, sync::Arc};

use serde::{Deserialize, Serialize};
use warren_core::{
    config::feature_level::FeatureLevel,
    group::{
        epoch_grant::SignedGrant,
        membership::{Members, VoterSet, voters_of},
        signed_config::ConfigVersion,
    },
    id::AgentId,
};

use crate::report::{AgentReport, Contacts, reports};

/// The record of a group's site. Each field only moves forward, so any two copies can be joined.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteRecord {
    pub membership: Membership,
    /// The latest grant. It is pending while its epoch is later than that of `membership`.
    pub grant: Option<SignedGrant>,
    /// The latest config that a majority of the voters is known to have had.
    pub installed: ConfigVersion,
    /// The highest feature level that a member has reported. It is checked while no member is
    /// connected.
    pub level: Option<FeatureLevel>,
}

/// The members of a group at one position in its log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// Includes revoked voters, until the group has removed them.
    pub set: VoterSet,
    pub members: Arc<Members>,
}

impl SiteRecord {
    /// Takes over whatever `other` knows that is at least as recent.
    pub(crate) fn join(&mut self, other: &Self) {
        if other.membership.set.position() >= self.membership.set.position() {
            self.membership.clone_from(&other.membership);
        }
        if other.granted_epoch() >= self.granted_epoch() {
            self.grant.clone_from(&other.grant);
        }
        self.installed = self.installed.max(other.installed);
        self.level = self.level.max(other.level);
    }

    /// Returns whether the records differ in more than the log index, which changes too often to be
    /// saved each time.
    pub(crate) fn differs_from(&self, other: &Self) -> bool {
        !self.membership.has_same_members(&other.membership)
            || self.grant != other.grant
            || self.installed != other.installed
            || self.level != other.level
    }

    /// Returns the grant whose seed has not been seen to start its epoch.
    pub fn pending_grant(&self) -> Option<&SignedGrant> {
        self.grant
            .as_ref()
            .filter(|grant| grant.epoch > self.membership.set.epoch)
    }

    pub(crate) fn granted_epoch(&self) -> u64 {
        self.grant.as_ref().map_or(0, |grant| grant.epoch)
    }
}

impl Membership {
    /// Returns the membership in a report of a local agent.
    pub(crate) fn reported(report: &AgentReport) -> Self {
        let members = report.members.members.clone();
        Self {
            set: VoterSet {
                epoch: report.epoch,
                applied: report.applied,
                voters: voters_of(&members),
            },
            members,
        }
    }

    /// Returns the voters and the learners.
    pub fn agents(&self) -> impl Iterator<Item = AgentId> {
        self.members.keys().chain(&self.set.voters).copied()
    }

    pub fn contains(&self, agent: AgentId) -> bool {
        self.members.contains_key(&agent) || self.set.voters.contains(&agent)
    }

    pub(crate) fn has_same_members(&self, other: &Self) -> bool {
        self.set.epoch == other.set.epoch
            && self.set.voters == other.set.voters
            && self.members == other.members
    }

    /// Returns the membership that a majority of `voters` reports, unless it is older than this
    /// one. A report from a peer gateway counts as a vote for a `local` one with the same digest.
    pub(crate) fn agreed(
        &self,
        voters: &BTreeSet<AgentId>,
        local: &Contacts,
        remote: &Contacts,
    ) -> Option<Self> {
        // An agent with tunnels to several gateways must not vote twice.
        let remote = reports(remote).filter(|(id, _)| !local.contains_key(id));
        let votes = reports(local)
            .chain(remote)
            .filter(|(id, _)| voters.contains(id));
        // Only a local report can be the proposal, because a peer gateway sends just the digest of
        // the members.
        let mut proposals = reports(local).filter(|(id, _)| voters.contains(id));
        proposals
            .find_map(|(_, proposal)| self.backed_by(proposal, votes.clone(), majority(voters)))
    }

    /// Returns the later membership that most of the `local` voters report, if they are only a
    /// minority. It applies to routing until more voters connect, and is never saved.
    pub(crate) fn unconfirmed(&self, voters: &BTreeSet<AgentId>, local: &Contacts) -> Option<Self> {
        // A voter that is connected counts even without a report. Otherwise, a liar could stall the
        // others.
        if local.keys().filter(|id| voters.contains(id)).count() >= majority(voters) {
            return None;
        }
        let votes = reports(local).filter(|(id, _)| voters.contains(id));
        let most = votes.clone().count() / 2 + 1;
        votes
            .clone()
            .find_map(|(_, proposal)| self.backed_by(proposal, votes.clone(), most))
    }

    fn backed_by<'a>(
        &self,
        proposal: &AgentReport,
        votes: impl Iterator<Item = (AgentId, &'a AgentReport)>,
        needed: usize,
    ) -> Option<Self> {
        let mut applied: Vec<_> = votes
            .map(|(_, vote)| vote)
            .filter(|vote| {
                !vote.raft.failed
                    && vote.epoch == proposal.epoch
                    && vote.members.digest == proposal.members.digest
            })
            .map(|vote| vote.applied)
            .collect();
        applied.sort_unstable();

        let mut backed = Self::reported(proposal);
        // At least one honest voter has applied this much, even if others lie.
        backed.set.applied = applied[applied.len().checked_sub(needed)?];

        // Voters that have restarted report an older membership while they replay their logs.
        if backed.set.position() < self.set.position() || backed.set.voters.is_empty() {
            return None;
        }
        Some(backed)
    }
}

pub(crate) fn majority(voters: &BTreeSet<AgentId>) -> usize {
    voters.len() / 2 + 1
}
