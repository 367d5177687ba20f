//! Repairs a store that has gone back in time, from the copies that agents and gateways have.

use std::sync::Arc;

use warren_core::{
    config::ListenAddress,
    group::signed_config::{Conflict, MAX_BRANCHES, RevisionInput, Setting, SignedConfig},
};

use super::{ConfigWrite, GATEWAY_AUTHOR, GroupController, Now};

/// How long a resource waits for its port after a restore of the store. The store may only seem to
/// have given it to a resource of a group whose agents have not reconnected yet.
pub(super) const PORT_WAIT_MS: u64 = 60_000;

impl GroupController {
    /// Returns whether a config from another branch of the history is waiting to be merged.
    pub(crate) const fn has_diverged_config(&self) -> bool {
        self.config.diverged().is_some()
    }

    /// Returns when a config was made that the store has certainly lost, in Unix milliseconds.
    pub fn lost_config_ms(&self) -> Option<u64> {
        let lost = self.config.diverged().unwrap_or(self.config());

        // An agent can keep a config until its branch is forgotten, which is no sign of a restore.
        let age = self.config().revision().saturating_sub(lost.revision());
        if !self.store.is_behind || self.key.is_retired(lost) || age >= MAX_BRANCHES as u64 / 2 {
            return None;
        }

        lost.head().map(|head| head.at_ms)
    }

    /// Returns the write that gives a store which went back in time everything that this gateway
    /// has seen.
    pub(super) fn repair_of(&self, stored: &Arc<SignedConfig>, now: Now) -> ConfigWrite {
        let input = self.revision_input(GATEWAY_AUTHOR, now);
        let mut write = ConfigWrite {
            base: stored.clone(),
            next: stored.clone(),
            conflicts: Vec::new(),
        };

        match self.config.diverged() {
            // A config that may be forged is always merged, even if it claims to include the
            // others. It comes last, so that it is compared with everything that is trusted.
            Some(untrusted) if self.key.is_retired(untrusted) => {
                include(&mut write, self.config(), input);
                let (merged, conflicts) = write.next.merge_untrusted(untrusted, input);
                write.next = Arc::new(merged);
                write.conflicts.extend(conflicts);
            }
            Some(trusted) => {
                include(&mut write, trusted, input);
                include(&mut write, self.config(), input);
            }
            None => include(&mut write, self.config(), input),
        }

        if self.key.is_retired(&write.next) {
            write.next = Arc::new(write.next.sign_again(input));
        }

        let lost_ports = self.lost_ports(&write.next, now);
        if let Some(closed) = write.next.with_conflicts(&lost_ports, input) {
            write.next = Arc::new(closed);
            write.conflicts.extend(lost_ports);
        }
        write
    }

    /// Returns a conflict for each resource of `config` that will not get its port back.
    ///
    /// The resource that has the port in the store keeps it. The other one's clients still dial it,
    /// which an operator has to know.
    fn lost_ports(&self, config: &SignedConfig, now: Now) -> Vec<Conflict> {
        let has_waited = self
            .store
            .unsaved_since_ms
            .is_some_and(|since_ms| now.ms >= since_ms + PORT_WAIT_MS);

        let mut conflicts = Vec::new();
        for name in &self.store.taken_addresses {
            let Some(known) = config.resource(name) else {
                continue;
            };

            // If another resource of this same config has the address, waiting cannot free it.
            let claimants = config
                .resources()
                .filter(|(_, other)| other.listen == known.listen);
            if has_waited || claimants.count() > 1 {
                let unassigned = ListenAddress {
                    port: 0,
                    ..known.listen
                };
                conflicts.push(Conflict {
                    kept: Setting::resource(name.clone(), known.resource.clone(), unassigned),
                    discarded: Setting::resource(
                        name.clone(),
                        known.resource.clone(),
                        known.listen,
                    ),
                });
            }
        }
        conflicts
    }
}

/// Makes `write` include `other`.
fn include(write: &mut ConfigWrite, other: &Arc<SignedConfig>, input: RevisionInput<'_>) {
    // Merge only if neither includes the other. A merge creates a revision, and fails the edits that
    // are waiting to be acknowledged.
    if other.includes(&write.next) {
        write.next = other.clone();
    } else if !write.next.includes(other) {
        let (merged, conflicts) = write.next.merge(other, input);
        write.next = Arc::new(merged);
        write.conflicts.extend(conflicts);
    }
}
