//! Records each fault with its victims and times, and decides which session failures a fault
//! explains.

use std::time::Duration;

use crate::cluster::fault::{BlockedDirections, Fault};

/// Tolerance around a fault's recorded times, because injecting it is not instantaneous.
const TOLERANCE: Duration = Duration::from_millis(200);
/// A silent member gets no new session after 4 s, plus the interval of that check.
const SUSPECT_TIMEOUT: Duration = Duration::from_millis(5_500);
/// A member that can send but not receive closes its tunnels after 8 s. Until then, the gateway
/// considers it alive.
const DEAD_TUNNEL_TIMEOUT: Duration = Duration::from_millis(9_500);
/// How long members may take to reconnect to a restarted gateway.
const RECONNECT_TIME: Duration = Duration::from_secs(10);
/// How long a session waits to resume after its member is lost, plus a margin.
const RESUME_TIMEOUT: Duration = Duration::from_secs(36);
/// Drain timeout of all processes in the run.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// A revoked agent is cut off within this time.
pub(crate) const REVOCATION_TIMEOUT: Duration = Duration::from_secs(10);
/// A session may be lost if its tunnels were down for this much of the resume timeout. A single
/// freeze or black hole (at most 12 s) and its reconnect stay below this.
const MIN_FATAL_OUTAGE: Duration = Duration::from_secs(24);

/// Longer than any run.
const NEVER: Duration = Duration::from_secs(u32::MAX as u64);

/// An injected fault. Times are relative to the start of the run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LedgerEntry {
    pub(crate) fault: Fault,
    /// Agent ids of the affected members.
    pub(crate) members: Vec<String>,
    pub(crate) from: Duration,
    /// `None` while it lasts.
    pub(crate) until: Option<Duration>,
}

/// All faults so far.
#[derive(Debug, Default)]
pub(crate) struct FaultLedger {
    entries: Vec<LedgerEntry>,
    pub(crate) revocations: Vec<Revocation>,
    /// When each request to drain or disable an agent ended. One that failed may still have taken
    /// effect.
    pub(crate) admin_state_requests: Vec<Duration>,
}

/// An agent's revocation. Times are relative to the start of the run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Revocation {
    pub(crate) id: String,
    /// When the revocation was first requested. It may take effect long before it is acknowledged.
    pub(crate) requested: Duration,
    /// When it was acknowledged.
    pub(crate) acknowledged: Option<Duration>,
}

impl FaultLedger {
    /// Records the start of a fault and returns the index of its entry.
    pub(crate) fn record_start(
        &mut self,
        fault: Fault,
        members: Vec<String>,
        at: Duration,
    ) -> usize {
        self.entries.push(LedgerEntry {
            fault,
            members,
            from: at,
            until: None,
        });
        self.entries.len() - 1
    }

    pub(crate) fn record_end(&mut self, number: usize, at: Duration) {
        self.entries[number].until = Some(at);
    }

    pub(crate) fn record_revocation_request(&mut self, id: &str, at: Duration) {
        if self
            .revocations
            .iter()
            .all(|revocation| revocation.id != id)
        {
            self.revocations.push(Revocation {
                id: id.to_owned(),
                requested: at,
                acknowledged: None,
            });
        }
    }

    pub(crate) fn record_revocation_ack(&mut self, id: &str, at: Duration) {
        self.revocations
            .iter_mut()
            .filter(|revocation| revocation.id == id)
            .for_each(|revocation| revocation.acknowledged = Some(at));
    }

    pub(crate) fn is_active(&self, number: usize) -> bool {
        self.entries[number].until.is_none()
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = &LedgerEntry> {
        self.entries.iter()
    }

    /// Returns whether a fault explains a failure to open a session. `member` is the last one
    /// tried, if known.
    pub(crate) fn explains_failed_open(
        &self,
        member: Option<&str>,
        started: Duration,
        ended: Duration,
    ) -> bool {
        let overlaps =
            |from: Duration, until: Duration| started <= until && ended + TOLERANCE >= from;
        let revoked = self.revocations.iter().any(|revocation| {
            revocation.affects(member)
                && overlaps(revocation.requested, revocation.end_time() + TOLERANCE)
        });
        revoked
            || self.entries.iter().any(|entry| match entry.fault {
                Fault::KillGateway
                | Fault::TerminateGateway
                | Fault::RestoreGateway
                | Fault::KillAll
                | Fault::RestoreAll => overlaps(entry.from, entry.end_time() + RECONNECT_TIME),
                // The gateway may route to either process, and the clone is killed at the end.
                Fault::Duplicate(_) => {
                    entry.affects(member) && overlaps(entry.from, entry.end_time() + TOLERANCE)
                }
                // Data was in flight when the member died. It may have reached the target, so the
                // gateway cannot retry on another member.
                fault if fault.kills_members() => {
                    entry.affects(member) && overlaps(entry.from, entry.from + TOLERANCE)
                }
                // The open was in progress when the member was stopped, and was not finished within
                // the drain time. The member refuses later opens.
                Fault::Terminate(_) => {
                    entry.affects(member)
                        && started <= entry.from + TOLERANCE
                        && overlaps(entry.from, entry.from + DRAIN_TIMEOUT + TOLERANCE)
                }
                // Opens can fail until the gateway detects the silence, including those already in
                // progress.
                Fault::Freeze(_) | Fault::BlackHole(..) | Fault::Isolate(_) => {
                    let one_way =
                        matches!(entry.fault, Fault::BlackHole(_, BlockedDirections::ToAgent));
                    let noticed = entry.from
                        + if one_way {
                            DEAD_TUNNEL_TIMEOUT
                        } else {
                            SUSPECT_TIMEOUT
                        };
                    entry.affects(member) && overlaps(entry.from, noticed)
                }
                // The response to an open in progress arrives only after the reconnect, which may
                // be too late.
                Fault::Refuse(_) => {
                    entry.affects(member) && overlaps(entry.from, entry.from + TOLERANCE)
                }
                _ => false,
            })
    }

    /// Returns the time since the gateway last restarted, or zero if it was down at `at`.
    pub(crate) fn time_since_gateway_restart(&self, at: Duration) -> Option<Duration> {
        let is_gateway_outage =
            |entry: &&LedgerEntry| entry.fault.restarts_gateway() && entry.from <= at + TOLERANCE;
        self.entries
            .iter()
            .rfind(is_gateway_outage)
            .map(|entry| at.saturating_sub(entry.end_time()))
    }

    /// Returns whether a fault explains the loss of a session on `member` at this time.
    pub(crate) fn explains_lost_session(&self, member: Option<&str>, at: Duration) -> bool {
        let within = |from: Duration, until: Duration| at + TOLERANCE >= from && at <= until;
        let revoked = self.revocations.iter().any(|revocation| {
            revocation.affects(member)
                && within(
                    revocation.requested,
                    revocation.end_time() + REVOCATION_TIMEOUT,
                )
        });
        revoked
            || self.entries.iter().any(|entry| match entry.fault {
                fault if fault.restarts_gateway() => {
                    within(entry.from, entry.from + DRAIN_TIMEOUT + SUSPECT_TIMEOUT)
                }
                Fault::Duplicate(_) => {
                    entry.affects(member) && within(entry.from, entry.end_time() + RESUME_TIMEOUT)
                }
                fault if fault.kills_members() || matches!(fault, Fault::Terminate(_)) => {
                    entry.affects(member) && within(entry.from, entry.from + RESUME_TIMEOUT)
                }
                _ => false,
            })
            || self.outage_duration(member, at) >= MIN_FATAL_OUTAGE
    }

    /// Returns how long the member was unreachable during the resume timeout before `at`. If the
    /// member is unknown, faults on any member count.
    fn outage_duration(&self, member: Option<&str>, at: Duration) -> Duration {
        let since = at.saturating_sub(RESUME_TIMEOUT);
        let mut spans: Vec<(Duration, Duration)> = self
            .entries
            .iter()
            .filter(|entry| match entry.fault {
                Fault::Freeze(_) | Fault::BlackHole(..) | Fault::Refuse(_) | Fault::Isolate(_) => {
                    entry.affects(member)
                }
                Fault::FreezeGateway => true,
                _ => false,
            })
            // A member reconnects within a few seconds after a fault.
            .map(|entry| {
                (
                    entry.from.max(since),
                    (entry.end_time() + RECONNECT_TIME).min(at),
                )
            })
            .filter(|(from, until)| from < until)
            .collect();
        spans.sort_unstable();
        let mut total = Duration::ZERO;
        let mut covered = Duration::ZERO;
        for (from, until) in spans {
            total += until.saturating_sub(from.max(covered));
            covered = covered.max(until);
        }
        total
    }
}

impl LedgerEntry {
    /// Returns when the fault ended, or a far-future time if it is still active.
    pub(crate) fn end_time(&self) -> Duration {
        self.until.unwrap_or(NEVER)
    }

    /// Whether the fault may have affected this member. An unknown member counts as affected.
    fn affects(&self, member: Option<&str>) -> bool {
        member.is_none_or(|member| self.members.iter().any(|entry| entry == member))
    }
}

impl Revocation {
    /// Returns when the revocation was acknowledged, or a far-future time if it has not been.
    fn end_time(&self) -> Duration {
        self.acknowledged.unwrap_or(NEVER)
    }

    fn affects(&self, member: Option<&str>) -> bool {
        member.is_none_or(|member| member == self.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::fault::Victim;

    const fn secs(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn ledger(fault: Fault, from: u64, until: u64) -> FaultLedger {
        let mut ledger = FaultLedger::default();
        let number = ledger.record_start(fault, vec!["a".to_owned()], secs(from));
        ledger.record_end(number, secs(until));
        ledger
    }

    #[test]
    fn kill_explains_only_sessions_in_flight_on_victim() {
        let ledger = ledger(Fault::Kill(Victim::Member(0)), 10, 15);
        assert!(ledger.explains_failed_open(Some("a"), secs(9), secs(11)));
        assert!(
            !ledger.explains_failed_open(Some("a"), secs(11), secs(12)),
            "it was known to be dead by then"
        );
        assert!(!ledger.explains_failed_open(Some("b"), secs(9), secs(11)));
        assert!(
            ledger.explains_lost_session(Some("a"), secs(40))
                && !ledger.explains_lost_session(Some("a"), secs(60))
        );
        assert!(
            !ledger.explains_lost_session(Some("b"), secs(11))
                && !ledger.explains_lost_session(Some("a"), secs(9))
        );
    }

    #[test]
    fn black_hole_explains_failed_opens_until_detected_but_no_lost_session() {
        let ledger = ledger(
            Fault::BlackHole(Victim::Member(0), BlockedDirections::Both),
            10,
            20,
        );
        assert!(ledger.explains_failed_open(Some("a"), secs(14), secs(22)));
        assert!(
            ledger.explains_failed_open(Some("a"), secs(9), secs(16)),
            "it was under way"
        );
        assert!(
            !ledger.explains_failed_open(Some("a"), secs(8), secs(9)),
            "it had failed before"
        );
        assert!(!ledger.explains_failed_open(Some("a"), secs(16), secs(22)));
        assert!(!ledger.explains_lost_session(Some("a"), secs(19)));
        let one_way = self::ledger(
            Fault::BlackHole(Victim::Member(0), BlockedDirections::ToAgent),
            10,
            22,
        );
        assert!(
            one_way.explains_failed_open(Some("a"), secs(17), secs(22))
                && !one_way.explains_failed_open(Some("a"), secs(20), secs(22))
        );
    }

    #[test]
    fn cumulative_outage_explains_lost_session() {
        let mut ledger = ledger(
            Fault::BlackHole(Victim::Member(0), BlockedDirections::Both),
            10,
            20,
        );
        let number = ledger.record_start(
            Fault::Freeze(Victim::Member(0)),
            vec!["a".to_owned()],
            secs(25),
        );
        ledger.record_end(number, secs(30));
        assert!(ledger.explains_lost_session(Some("a"), secs(38)));
        assert!(!ledger.explains_lost_session(Some("b"), secs(38)));
    }

    #[test]
    fn single_short_outage_explains_no_lost_session() {
        let ledger = ledger(
            Fault::BlackHole(Victim::Member(0), BlockedDirections::Both),
            10,
            22,
        );
        for at in 10..70 {
            assert!(
                !ledger.explains_lost_session(Some("a"), secs(at)),
                "at {at}"
            );
        }
    }

    #[test]
    fn sigterm_explains_only_opens_in_flight() {
        let ledger = ledger(Fault::Terminate(Victim::Member(0)), 10, 16);
        assert!(
            ledger.explains_failed_open(Some("a"), secs(9), secs(15))
                && !ledger.explains_failed_open(Some("b"), secs(9), secs(15))
        );
        assert!(
            !ledger.explains_failed_open(Some("a"), secs(11), secs(12)),
            "a draining member rejects new opens"
        );
        assert!(
            !ledger.explains_failed_open(Some("a"), secs(8), secs(9)),
            "it had failed before"
        );
    }

    #[test]
    fn revocation_explains_failures_from_first_request() {
        let mut ledger = FaultLedger::default();
        ledger.record_revocation_request("a", secs(10));
        assert!(
            ledger.explains_failed_open(Some("a"), secs(11), secs(12)),
            "it may apply before it is acknowledged"
        );
        ledger.record_revocation_request("a", secs(14));
        ledger.record_revocation_ack("a", secs(16));
        assert!(
            ledger.explains_failed_open(Some("a"), secs(11), secs(12))
                && !ledger.explains_failed_open(Some("a"), secs(8), secs(9))
        );
        assert!(
            !ledger.explains_failed_open(Some("a"), secs(17), secs(18))
                && !ledger.explains_failed_open(Some("b"), secs(11), secs(12))
        );
        assert!(
            ledger.explains_lost_session(Some("a"), secs(25))
                && !ledger.explains_lost_session(Some("a"), secs(27))
        );
        assert!(!ledger.explains_lost_session(Some("a"), secs(9)));
    }

    #[test]
    fn gateway_kill_explains_failures_until_members_reconnect() {
        let ledger = ledger(Fault::KillGateway, 10, 12);
        assert!(
            ledger.explains_failed_open(None, secs(20), secs(21))
                && !ledger.explains_failed_open(None, secs(23), secs(24))
        );
        assert!(ledger.explains_lost_session(Some("b"), secs(10)));
        assert!(!ledger.explains_lost_session(Some("b"), secs(30)));
    }
}
