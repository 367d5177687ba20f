//! Decides whether a process that presents an agent's identity is its holder, a restored copy or a
//! clone.
//!
//! ```text
//! P1 ─▶ P2 ─▶ P3      Each process knows its ancestors, and each certificate is newer than the last.
//!  └──▶ P4            P4 does not know P3, so the directory was restored, and P3's line is abandoned.
//! ```
//! Going back in time is not an attack. A clone is proven only if two processes answer at the same
//! time, or if an abandoned line returns. A thief with an old copy is thus reported as a restore at
//! first, and as a clone as soon as the original connects.
//!
//! The clone flag gives one line precedence, but never locks out the only process that is left.
//! That process may be the original restored from a backup, which nothing distinguishes from a
//! copy.

use std::iter;

use warren_core::group::instance::AgentInstance;
use warren_identity::ca::serial_sequence;
use warren_store::{AgentRecord, LastCredential};

/// How long a process may still present its previous certificate, in seconds. Requests can be
/// delayed by a slow gateway or proxy, and gateways' clocks may differ.
const PREVIOUS_CERTIFICATE_GRACE_S: u64 = 300;
/// How long after a restart a request from an earlier process counts as delayed, in seconds.
const PREVIOUS_PROCESS_GRACE_S: u64 = 30;

/// What a process may do with the identity that it presents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IdentityAccess {
    /// It holds the identity, and displaces any other process.
    Holder,
    /// It is another copy of a cloned agent. It serves and renews while the holder is absent, but
    /// cannot revoke the identity.
    Secondary,
    /// Another process with this identity is connected.
    Refused,
}

/// What a request or tunnel shows about the process behind it.
#[derive(Debug, Clone, Default)]
pub(super) struct PresentedIdentity {
    /// `None` for a client that is not a running agent, such as `doctor`.
    pub(super) instance: Option<AgentInstance>,
    /// The serial of the presented certificate, if it is known to be genuine.
    pub(super) serial: Option<String>,
    /// The boot ID of another process with this identity that has just answered.
    pub(super) incumbent: Option<u64>,
    /// The recorded holder has a tunnel to some gateway. Only looked up for an agent that is
    /// flagged as cloned.
    pub(super) is_holder_online: bool,
    /// The process has just answered on an existing tunnel. Its ancestors are unknown.
    pub(super) is_established: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum IdentityAnomaly {
    Restored,
    Cloned,
}

#[derive(Debug)]
pub(super) struct IdentityDecision {
    pub(super) access: IdentityAccess,
    /// The agent's record, updated with the request.
    pub(super) record: AgentRecord,
    pub(super) anomaly: Option<IdentityAnomaly>,
}

pub(super) fn classify_identity(
    agent: &AgentRecord,
    presented: &PresentedIdentity,
    now_s: u64,
) -> IdentityDecision {
    let claim = Claim::new(agent, presented, now_s);

    if agent.cloned_s.is_some() {
        return claim.rank_among_clones();
    }

    // A request that the previous process sent just before a restart would look like a restore.
    if claim.is_delayed_request() {
        return claim.unchanged(match presented.incumbent {
            Some(_) => IdentityAccess::Refused,
            None => IdentityAccess::Holder,
        });
    }

    // These two are the only proofs of a clone.
    if claim.is_other_copy() || claim.has_outlived_successor() {
        return claim.flag_returned_line();
    }
    if let Some(incumbent) = presented.incumbent {
        return claim.flag_concurrent_process(incumbent);
    }

    // A request that was sent just before a renewal would look like a restore too.
    if claim.has_just_renewed() {
        return claim.unchanged(IdentityAccess::Holder);
    }

    claim.accept()
}

/// A process's claim to an identity, beside what the store knows about that identity.
struct Claim<'a> {
    agent: &'a AgentRecord,
    presented: &'a PresentedIdentity,
    /// A client that is not a running agent counts as the recorded process, if there is one.
    boot_id: Option<u64>,
    /// `None` also for a serial that has no place in the sequence.
    serial: Option<&'a str>,
    now_s: u64,
}

/// What the claim shows.
impl<'a> Claim<'a> {
    fn new(agent: &'a AgentRecord, presented: &'a PresentedIdentity, now_s: u64) -> Self {
        let boot_id = match &presented.instance {
            // No agent has the boot ID 0, and the store cannot tell it from none.
            Some(instance) => Some(instance.boot_id).filter(|id| *id != 0),
            None => agent.history.boot_id,
        };
        let serial = presented.serial.as_deref();

        Self {
            agent,
            presented,
            boot_id,
            serial: serial.filter(|serial| serial_sequence(serial).is_some()),
            now_s,
        }
    }

    fn is_recorded_process(&self) -> bool {
        self.boot_id == self.agent.history.boot_id
    }

    /// Returns whether the process is the recorded one, or may have been started after it.
    fn continues_line(&self) -> bool {
        match (&self.presented.instance, self.agent.history.boot_id) {
            (Some(instance), Some(recorded)) => instance.may_descend_from(recorded),
            _ => true,
        }
    }

    /// Returns whether the process, or its certificate, belongs to the line that was abandoned.
    fn is_other_copy(&self) -> bool {
        let history = &self.agent.history;
        if self.serial.is_some() && self.serial == history.other_serial.as_deref() {
            return true;
        }
        let Some(instance) = &self.presented.instance else {
            return false;
        };

        // The nearest known ancestor decides which line a process belongs to.
        let mut line = iter::once(&instance.boot_id).chain(&instance.ancestors);
        let known = [history.boot_id, history.other_boot_id];
        line.find(|id| known.contains(&Some(**id)))
            .is_some_and(|id| Some(*id) != history.boot_id)
    }

    /// Returns whether the process still answers, although another has been recorded after it.
    fn has_outlived_successor(&self) -> bool {
        self.presented.is_established && self.boot_id == self.agent.history.previous_boot_id
    }

    /// Returns whether the recorded process or an ancestor is still running, so that this is a copy.
    fn is_senior_running(&self) -> bool {
        let Some(incumbent) = self.presented.incumbent else {
            return false;
        };

        let instance = self.presented.instance.as_ref();
        Some(incumbent) == self.agent.history.boot_id
            || instance.is_some_and(|instance| instance.descends_from(incumbent))
    }

    fn is_delayed_request(&self) -> bool {
        let history = &self.agent.history;
        !self.presented.is_established
            && self.boot_id < history.boot_id
            && self.now_s < history.boot_s + PREVIOUS_PROCESS_GRACE_S
    }

    fn has_older_certificate(&self) -> bool {
        let latest = self.agent.presented_serial().and_then(serial_sequence);
        self.serial
            .is_some_and(|serial| serial_sequence(serial) < latest)
    }

    fn has_just_renewed(&self) -> bool {
        self.has_older_certificate()
            && self.is_recorded_process()
            && self.now_s < self.agent.last_credential_s + PREVIOUS_CERTIFICATE_GRACE_S
    }
}

/// The possible decisions.
impl Claim<'_> {
    fn unchanged(&self, access: IdentityAccess) -> IdentityDecision {
        IdentityDecision {
            access,
            record: self.agent.clone(),
            anomaly: None,
        }
    }

    /// Records the process and its certificate as the latest.
    fn make_holder(
        &self,
        mut record: AgentRecord,
        anomaly: Option<IdentityAnomaly>,
    ) -> IdentityDecision {
        set_process(&mut record, self.boot_id, self.now_s);
        set_certificate(&mut record, self.serial, self.now_s);
        IdentityDecision {
            access: IdentityAccess::Holder,
            record,
            anomaly,
        }
    }

    /// Decides for an agent that is already flagged as cloned.
    fn rank_among_clones(&self) -> IdentityDecision {
        let mut record = self.agent.clone();

        let is_in_line = self.continues_line() || self.has_outlived_successor();
        if is_in_line && !self.is_other_copy() && !self.is_senior_running() {
            if self.has_outlived_successor() {
                record.history.other_boot_id = record.history.boot_id;
            }
            return self.make_holder(record, None);
        }

        if self.presented.incumbent.is_some() || self.presented.is_holder_online {
            return self.unchanged(IdentityAccess::Refused);
        }

        // The only process that is left may be the original, restored from a backup.
        set_certificate(&mut record, self.serial, self.now_s);
        IdentityDecision {
            access: IdentityAccess::Secondary,
            record,
            anomaly: None,
        }
    }

    /// An abandoned line has returned. It was there first, so it keeps the identity.
    fn flag_returned_line(&self) -> IdentityDecision {
        let mut record = self.agent.clone();
        record.cloned_s = Some(self.now_s);

        // If the boot IDs are equal, only the certificate tells the lines apart.
        let history = &mut record.history;
        if self.is_recorded_process() {
            history.other_boot_id = None;
            history.other_serial = self.agent.presented_serial().map(str::to_owned);
        } else {
            history.other_boot_id = history.boot_id;
            history.other_serial = None;
        }

        self.make_holder(record, Some(IdentityAnomaly::Cloned))
    }

    /// Two processes answer at once. The one that is already connected keeps the identity.
    fn flag_concurrent_process(&self, incumbent: u64) -> IdentityDecision {
        let mut record = self.agent.clone();
        record.cloned_s = Some(self.now_s);
        record.history.other_boot_id = self.boot_id;
        record.history.other_serial = None;
        set_process(&mut record, Some(incumbent), self.now_s);

        IdentityDecision {
            access: IdentityAccess::Refused,
            record,
            anomaly: Some(IdentityAnomaly::Cloned),
        }
    }

    /// Accepts the process. If it has gone back in time, remembers the line that it abandons, whose
    /// return would prove a clone.
    fn accept(&self) -> IdentityDecision {
        let mut record = self.agent.clone();
        let history = &mut record.history;
        let mut anomaly = None;

        // If an established process is unknown, it is the store that has missed something.
        if !self.continues_line() && !self.presented.is_established {
            history.other_boot_id = history.boot_id;
            anomaly = Some(IdentityAnomaly::Restored);
        }
        if self.has_older_certificate() {
            history.other_serial = self.agent.presented_serial().map(str::to_owned);
            anomaly = Some(IdentityAnomaly::Restored);
        }
        if anomaly.is_some() {
            history.restored_s = Some(self.now_s);
        }

        self.make_holder(record, anomaly)
    }
}

fn set_process(record: &mut AgentRecord, boot_id: Option<u64>, now_s: u64) {
    let history = &mut record.history;
    if history.boot_id != boot_id {
        history.previous_boot_id = history.boot_id;
        history.boot_id = boot_id;
        history.boot_s = now_s;
    }
}

fn set_certificate(record: &mut AgentRecord, serial: Option<&str>, now_s: u64) {
    if let Some(serial) = serial
        && record.presented_serial() != Some(serial)
    {
        record.last_credential = Some(LastCredential::Certificate(serial.to_owned()));
        record.last_credential_s = now_s;
    }
}

#[cfg(test)]
mod tests {
    use warren_store::testing::{test_agent_id, test_agent_record};

    use super::{
        IdentityAccess::{Holder, Refused, Secondary},
        IdentityAnomaly::{Cloned, Restored},
        *,
    };

    const HOUR_S: u64 = 3_600;

    /// A request from the process `line[0]`, whose ancestors follow, with the certificate number
    /// `sequence`.
    fn request(line: &[u64], sequence: u64) -> PresentedIdentity {
        let instance = Some(AgentInstance {
            boot_id: line[0],
            ancestors: line[1..].to_vec(),
        });
        PresentedIdentity {
            instance,
            serial: Some(format!("40{sequence:014x}{:016x}", 0)),
            ..PresentedIdentity::default()
        }
    }

    fn beside(incumbent: u64, presented: PresentedIdentity) -> PresentedIdentity {
        PresentedIdentity {
            incumbent: Some(incumbent),
            ..presented
        }
    }

    fn while_holder_online(presented: PresentedIdentity) -> PresentedIdentity {
        PresentedIdentity {
            is_holder_online: true,
            ..presented
        }
    }

    fn established(boot_id: u64) -> PresentedIdentity {
        PresentedIdentity {
            serial: None,
            is_established: true,
            ..request(&[boot_id], 0)
        }
    }

    /// Plays requests that are `interval_s` apart, starting with a new agent's process 1 and
    /// certificate 1.
    #[track_caller]
    fn play(
        interval_s: u64,
        steps: &[(PresentedIdentity, IdentityAccess, Option<IdentityAnomaly>)],
    ) {
        let mut agent =
            classify_identity(&test_agent_record(test_agent_id(1)), &request(&[1], 1), 0).record;
        for (step, (presented, access, anomaly)) in (1..).zip(steps) {
            let decision = classify_identity(&agent, presented, HOUR_S + step * interval_s);
            assert_eq!(
                (decision.access, decision.anomaly),
                (*access, *anomaly),
                "step {step}: {agent:?}"
            );
            agent = decision.record;
        }
    }

    #[test]
    fn restarts_and_renewals_that_the_store_missed_are_accepted() {
        let steps = [
            (request(&[4, 3, 2, 1], 9), Holder, None),
            (established(7), Holder, None),
        ];
        play(HOUR_S, &steps);
    }

    #[test]
    fn delayed_requests_are_ignored() {
        let steps = [
            (request(&[1], 2), Holder, None),
            (request(&[1], 1), Holder, None),
            (request(&[2, 1], 2), Holder, None),
            (request(&[1], 2), Holder, None),
            (beside(2, request(&[1], 2)), Refused, None),
            (request(&[2, 1], 2), Holder, None),
        ];
        play(1, &steps);
    }

    #[test]
    fn repeated_restores_are_not_a_clone() {
        let steps = [
            (request(&[2, 1], 3), Holder, None),
            (request(&[3, 1], 1), Holder, Some(Restored)),
            (request(&[3, 1], 4), Holder, None),
            (request(&[4, 1], 1), Holder, Some(Restored)),
            (request(&[5, 4, 1], 5), Holder, None),
        ];
        play(1, &steps);
        play(HOUR_S, &steps);
    }

    #[test]
    fn certificate_that_could_not_be_saved_is_not_a_clone() {
        let steps = [
            (request(&[1], 2), Holder, None),
            (request(&[2, 1], 1), Holder, Some(Restored)),
            (request(&[2, 1], 3), Holder, None),
            (request(&[3, 2, 1], 3), Holder, None),
        ];
        play(HOUR_S, &steps);
    }

    #[test]
    fn running_original_keeps_its_identity() {
        let steps = [
            (beside(1, request(&[2, 1], 1)), Refused, Some(Cloned)),
            (beside(1, request(&[3, 1], 1)), Refused, None),
            (request(&[1], 2), Holder, None),
            (request(&[4, 2, 1], 1), Secondary, None),
            (beside(4, request(&[5, 1], 2)), Holder, None),
        ];
        play(1, &steps);
    }

    #[test]
    fn clone_at_another_gateway_is_detected() {
        let steps = [
            (request(&[2, 1], 1), Holder, None),
            (established(1), Holder, Some(Cloned)),
            (while_holder_online(established(2)), Refused, None),
            (while_holder_online(request(&[2, 1], 1)), Refused, None),
            // A second copy looks like a restart, until the original answers again.
            (while_holder_online(request(&[3, 1], 1)), Holder, None),
            (while_holder_online(established(1)), Holder, None),
            (while_holder_online(established(3)), Refused, None),
            (request(&[3, 1], 1), Secondary, None),
        ];
        play(1, &steps);
    }

    #[test]
    fn flagged_agent_that_is_restored_serves_until_the_holder_returns() {
        let steps = [
            (request(&[2, 1], 2), Holder, None),
            (beside(2, request(&[3, 2, 1], 2)), Refused, Some(Cloned)),
            (request(&[4, 1], 1), Secondary, None),
            (request(&[4, 1], 3), Secondary, None),
            (beside(4, request(&[5, 4, 1], 3)), Refused, None),
            (beside(4, request(&[6, 2, 1], 2)), Holder, None),
            (beside(6, request(&[4, 1], 3)), Refused, None),
        ];
        play(1, &steps);
    }

    /// Plays every sequence of five events. `line` is the running process and its ancestors.
    #[test]
    fn only_running_process_is_never_refused_and_its_copy_always_is() {
        const EVENTS: u64 = 6;
        for (sequence, interval_s) in (0..EVENTS.pow(5)).flat_map(|it| [(it, 1), (it, HOUR_S)]) {
            let mut agent = test_agent_record(test_agent_id(1));
            agent = classify_identity(&agent, &request(&[1], 1), 0).record;
            let mut line = vec![1];
            let mut backup = vec![1];
            let mut store_backup = agent.clone();
            for step in 0..5 {
                let boot_id = u64::from(step) + 2;
                let now_s = HOUR_S + u64::from(step) * interval_s;
                let start = |directory: &[u64]| [&[boot_id], directory].concat();
                match sequence / EVENTS.pow(step) % EVENTS {
                    0 => (line, backup) = (start(&line), line.clone()),
                    1 => line = start(&backup),
                    2 => store_backup = agent.clone(),
                    3 => agent = store_backup.clone(),
                    // A copy runs while the original is cut off.
                    4 => {
                        agent = classify_identity(&agent, &request(&start(&line), 1), now_s).record
                    }
                    _ => {
                        let copy = classify_identity(
                            &agent,
                            &beside(line[0], request(&start(&line), 1)),
                            now_s,
                        );
                        assert_eq!(copy.access, Refused, "{sequence}, step {step}: {agent:?}");
                        assert!(
                            copy.record.cloned_s.is_some(),
                            "{sequence}, step {step}: {agent:?}"
                        );
                        agent = copy.record;
                    }
                }
                let decision = classify_identity(&agent, &request(&line, 1), now_s);
                assert_ne!(
                    decision.access, Refused,
                    "{sequence}, step {step}: {agent:?}"
                );
                agent = decision.record;
            }
        }
    }

    #[test]
    fn thief_with_old_copy_is_displaced_when_original_returns() {
        let steps = [
            (request(&[2, 1], 2), Holder, None),
            (request(&[3, 1], 1), Holder, Some(Restored)),
            (request(&[3, 1], 3), Holder, None),
            (beside(3, request(&[4, 2, 1], 2)), Holder, Some(Cloned)),
            (beside(4, request(&[3, 1], 3)), Refused, None),
            (request(&[5, 3, 1], 3), Secondary, None),
        ];
        play(HOUR_S, &steps);
    }

    #[test]
    fn copies_of_one_running_process_are_told_apart_by_certificate() {
        let steps = [
            (request(&[1], 3), Holder, None),
            (request(&[1], 2), Holder, Some(Restored)),
            (request(&[1], 3), Holder, Some(Cloned)),
            (request(&[1], 2), Secondary, None),
        ];
        play(HOUR_S, &steps);
    }
}
