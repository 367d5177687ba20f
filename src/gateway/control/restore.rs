//! Repairs a store that has gone back in time, from the copies that agents and gateways have.

use std::sync::Arc;

use warren_core::{
    config::ListenAddress,
    group::signed_config::{Conflict, MAX_BRANCHES, Setting, SignedConfig},
};

use crate::{ConfigWrite, GroupController, Now, controller::GATEWAY_AUTHOR};

/// How long a resource waits for its port after a restore of the store. The store may only seem to
/// have given it to a resource of a group whose agents have not reconnected yet.
pub(crate) const PORT_WAIT_MS: u64 = 60_000;

impl GroupController {
    /// Returns when a config was made that the store has certainly lost, in Unix milliseconds.
    pub fn lost_config_ms(&self) -> Option<u64> {
        let lost = self.diverged.as_ref().unwrap_or(self.config());
        // An agent can keep a config until its branch is forgotten, which is no sign of a restore.
        let age = self.config().revision().saturating_sub(lost.revision());
        let is_evidence =
            self.is_store_behind && !self.is_retired(lost) && age < MAX_BRANCHES as u64 / 2;
        if !is_evidence {
            return None;
        }

        lost.head().map(|head| head.at_ms)
    }

    /// Returns the write that gives a store which went back in time everything that this gateway
    /// has seen.
    pub(crate) fn repair_of(&self, stored: &Arc<SignedConfig>, now: Now) -> ConfigWrite {
        let mut write = ConfigWrite {
            base: stored.clone(),
            next: stored.clone(),
            conflicts: Vec::new(),
        };
        let input = self.revision_input(GATEWAY_AUTHOR, now);
        let (untrusted, trusted): (Vec<_>, Vec<_>) =
            self.diverged.iter().partition(|it| self.is_retired(it));
        for other in trusted.into_iter().chain([self.config()]) {
            // Merge only if neither includes the other. A merge creates a revision, and fails the
            // edits that are waiting to be acknowledged.
            if other.includes(&write.next) {
                write.next = other.clone();
            } else if !write.next.includes(other) {
                let (merged, conflicts) = write.next.merge(other, input);
                write.next = Arc::new(merged);
                write.conflicts.extend(conflicts);
            }
        }
        // A config that may be forged is always merged, even if it claims to include the others. It
        // comes last, so that it is compared with everything that is trusted.
        for other in untrusted {
            let (merged, conflicts) = write.next.merge_untrusted(other, input);
            write.next = Arc::new(merged);
            write.conflicts.extend(conflicts);
        }
        if self.is_retired(&write.next) {
            write.next = Arc::new(write.next.sign_again(input));
        }
        // The resource that has the port in the store keeps it. The other one's clients still
        // dial it, which an operator has to know.
        let has_waited = self
            .unsaved_since_ms
            .is_some_and(|since_ms| now.ms >= since_ms + PORT_WAIT_MS);
        let is_taken_in_group = |listen| {
            write
                .next
                .resources()
                .filter(|(_, other)| other.listen == listen)
                .count()
                > 1
        };
        let lost_ports = self.taken_addresses.iter().filter_map(|name| {
            let known = write.next.resource(name)?;
            let with_port = |port| {
                let listen = ListenAddress {
                    port,
                    ..known.listen
                };
                Setting::resource(name.clone(), known.resource.clone(), listen)
            };
            // If another resource of this same config has the address, waiting cannot free it.
            (has_waited || is_taken_in_group(known.listen)).then(|| Conflict {
                kept: with_port(0),
                discarded: with_port(known.listen.port),
            })
        });
        let lost_ports: Vec<_> = lost_ports.collect();
        if let Some(closed) = write.next.with_conflicts(&lost_ports, input) {
            write.next = Arc::new(closed);
            write.conflicts.extend(lost_ports);
        }
        write
    }
}
