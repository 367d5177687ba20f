//! Gathers the [`Evidence`] on which a recovery is decided, and issues and offers its grant.

use std::collections::BTreeSet;

use warren_core::{
    group::{
        epoch_grant::{EpochGrant, GrantReason, SignedGrant},
        signed::Signed,
    },
    id::AgentId,
};

use super::{GroupController, Now, SiteWrite, Task};
use crate::{
    delivery::Pacer,
    recovery::{Evidence, RecoveryTimer},
    report::{Contacts, reports},
    site::{Membership, SiteRecord},
};

/// How long a grant is offered to its seed, in milliseconds.
const GRANT_LIFETIME_MS: u64 = 30_000;
/// How long the reports of the peer gateways count, in milliseconds.
const PEER_REPORT_LIFETIME_MS: u64 = 3_000;

/// What a controller keeps for a recovery.
#[derive(Debug, Default)]
pub(super) struct Recovery {
    timer: RecoveryTimer,
    /// The agents that may replace the revoked members.
    replacements: BTreeSet<AgentId>,
    replacement_lists: Pacer,
}

/// The agents that the other gateways can reach.
#[derive(Debug)]
pub(super) struct PeerContacts {
    pub(super) contacts: Contacts,
    /// Whether all gateways have answered.
    is_complete: bool,
    received_ms: u64,
}

impl PeerContacts {
    pub(super) const fn has_expired(&self, now: Now) -> bool {
        now.ms > self.received_ms + PEER_REPORT_LIFETIME_MS
    }
}

impl GroupController {
    /// Records the agents that the other gateways can reach, and whether all of them have said so.
    pub fn on_peer_contacts(&mut self, contacts: Contacts, is_complete: bool, now: Now) {
        self.peers = Some(PeerContacts {
            contacts,
            is_complete,
            received_ms: now.ms,
        });
    }

    /// Ends a [`Task::ListReplacements`].
    pub fn finish_listing_replacements(&mut self, replacements: BTreeSet<AgentId>, now: Now) {
        self.recovery.replacements = replacements;
        // Back off even after a success, because `poll` asks again for as long as the group is
        // orphaned.
        self.recovery.replacement_lists.fail(now.ms);
    }

    /// Returns whether the local agents alone cannot settle the group's membership or its recovery.
    pub fn needs_peer_contacts(&self) -> bool {
        if reports(&self.surroundings.local).next().is_none() {
            return false;
        }
        if self.working_members().next().is_none() {
            return true;
        }

        let evidence = self.evidence();
        if evidence.is_orphaned() || evidence.has_conflicting_log {
            return true;
        }

        let agreed = &self.roster.site.membership;
        reports(&self.surroundings.local)
            .filter(|(agent, _)| agreed.set.voters.contains(agent))
            .any(|(_, report)| {
                evidence.is_behind(report) || !Membership::reported(report).has_same_members(agreed)
            })
    }

    /// Returns the agents that respond to this gateway, for its peers.
    pub fn local_contacts(&self) -> Contacts {
        let mut contacts = self.surroundings.local.clone();
        contacts.retain(|_, contact| contact.responding_ms.is_some());
        contacts
    }

    /// Returns what all gateways together know about the group's agents.
    pub fn evidence(&self) -> Evidence {
        let surroundings = &self.surroundings;

        let mut contacts = self.local_contacts();
        let local_count = contacts.len();
        for (agent, remote) in self.peers.iter().flat_map(|peers| &peers.contacts) {
            let known = contacts.entry(*agent).or_insert_with(|| remote.clone());
            known.responding_ms = known.responding_ms.max(remote.responding_ms);
        }
        let has_remote_contacts = contacts.len() > local_count;
        contacts.retain(|agent, _| !surroundings.revoked.contains(agent));

        let have_peers_answered = surroundings.is_standalone
            || self.peers.as_ref().is_some_and(|peers| peers.is_complete);
        Evidence {
            site: self.roster.site.clone(),
            revoked: surroundings.revoked.clone(),
            contacts,
            is_complete: have_peers_answered && !surroundings.is_draining,
            replacements: self.recovery.replacements.clone(),
            has_remote_contacts,
            has_conflicting_log: self.roster.has_conflicting_log(&surroundings.local),
        }
    }

    /// Returns the write that grants a new epoch to `seed`, or `None` if the group's row has not
    /// been read. This is the only way to start a group, or to recover one.
    pub fn grant(&self, seed: AgentId, reason: GrantReason, now: Now) -> Option<SiteWrite> {
        let row = self.store.row.as_ref()?;

        let grant = EpochGrant {
            group: self.key.group,
            epoch: self.evidence().next_epoch(now.unix_ms),
            seed,
            reason,
            issued_at_ms: now.unix_ms,
        };
        let grant = Some(Signed::new(grant, &*self.key.key));

        Some(SiteWrite {
            version: row.site_version,
            site: SiteRecord {
                grant: grant.clone(),
                ..self.roster.site.clone()
            },
            awaits_report: self.awaits_report(),
            grant,
        })
    }

    /// Returns the seed that should get a grant now, and why.
    pub(super) fn due_recovery(
        &mut self,
        evidence: &Evidence,
        now: Now,
    ) -> Option<(AgentId, GrantReason)> {
        let due = self.recovery.timer.check(evidence, now.ms)?;

        // A second grant would supersede the one on offer while its seed is starting the epoch.
        if self.offered_grant(evidence, now).is_some() {
            return None;
        }
        Some(due)
    }

    pub(super) fn next_replacement_list(&mut self, evidence: &Evidence, now: Now) -> Option<Task> {
        let has_log = reports(&self.surroundings.local).any(|(_, report)| report.epoch > 0);
        if self.store.row.is_none() || !evidence.is_orphaned() || !has_log {
            return None;
        }

        self.recovery
            .replacement_lists
            .try_start(now.ms)
            .then_some(Task::ListReplacements)
    }

    /// Returns the pending grant for as long as its seed should get it. A bootstrap grant goes by
    /// enrollment instead.
    pub(super) fn offered_grant(&self, evidence: &Evidence, now: Now) -> Option<SignedGrant> {
        let grant = self.roster.site.pending_grant()?;

        // A group that has regained its quorum no longer needs the new epoch. After a rollback or a
        // replacement, a quorum does not show that the group has recovered.
        let is_needed = match grant.reason {
            GrantReason::Bootstrap => false,
            GrantReason::QuorumLost | GrantReason::Admin => !evidence.has_quorum(),
            GrantReason::Rollback | GrantReason::Replacement => true,
        };

        // The grant may come from a gateway whose clock is ahead. Once it expires, `poll` can issue
        // another one, perhaps to another seed.
        let is_fresh = now.unix_ms.abs_diff(grant.issued_at_ms) < GRANT_LIFETIME_MS;
        (is_needed && is_fresh && evidence.contacts.contains_key(&grant.seed))
            .then(|| grant.clone())
    }
}
