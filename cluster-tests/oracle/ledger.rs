//! Records each fault with its victims and times, and decides which session failures a fault
//! explains.

use std::time::Duration;

use crate::cluster::{BlockedDirections, Fault};

/// Tolerance around a fault's recorded times, because its effects take time to cross the link.
pub(super) const TOLERANCE: Duration = Duration::from_millis(200);
/// A silent member gets no new session after 4 s, plus the interval of that check.
const SUSPECT_TIMEOUT: Duration = Duration::from_millis(5_500);
/// A member that can send but not receive closes its tunnels after 8 s. Until then, the gateway
/// considers it alive.
const DEAD_TUNNEL_TIMEOUT: Duration = Duration::from_millis(9_500);
/// Peers report a silent member as lost no sooner than this.
const PEER_LOSS_TIMEOUT: Duration = Duration::from_millis(6_500);
/// How long members may take to reconnect to a restarted gateway.
const RECONNECT_TIME: Duration = Duration::from_secs(10);
/// How long a session waits to resume after its member is lost, plus a margin.
const RESUME_TIMEOUT: Duration = Duration::from_secs(36);
/// Drain timeout of all processes in the run.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// A revoked agent is cut off within this time.
pub(crate) const REVOCATION_TIMEOUT: Duration = Duration::from_secs(10);
/// A session may be lost if its tunnels were down for this much of the resume timeout. A single
/// black hole (at most 12 s) and its reconnect stay below this.
const MIN_FATAL_OUTAGE: Duration = Duration::from_secs(24);

/// Longer than any run.
const NEVER: Duration = Duration::from_secs(u32::MAX as u64);

/// An injected fault. Times are uptimes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LedgerEntry {
    pub(crate) fault: Fault,
    /// Agent ids of the affected members.
    pub(crate) members: Vec<String>,
    pub(crate) from: Duration,
    /// When the injection was complete. Killing a process can take most of a second on a busy
    /// machine, and its connections stay open until then.
    pub(crate) injected: Duration,
    /// `None` while it lasts.
    pub(crate) until: Option<Duration>,
    /// From this time on, the fault must fail no new open. A fault case sets this to replace the
    /// bounds for random faults.
    pub(crate) noticed: Option<Duration>,
}

/// All faults so far.
#[derive(Debug, Clone, Default)]
pub(crate) struct FaultLedger {
    pub(crate) entries: Vec<LedgerEntry>,
    pub(crate) revocations: Vec<Revocation>,
}

/// An agent's revocation. Times are uptimes.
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
            injected: at,
            until: None,
            noticed: None,
        });
        self.entries.len() - 1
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
                _ if entry.noticed.is_some() => {
                    entry.affects(member) && ended >= entry.from && Some(started) < entry.noticed
                }
                Fault::KillGateway
                | Fault::TerminateGateway
                | Fault::RestoreGateway
                | Fault::KillAll
                | Fault::RestoreAll => overlaps(entry.from, entry.end_time() + RECONNECT_TIME),
                // The gateway may route to either process, and the clone is killed at the end.
                Fault::Duplicate => {
                    entry.affects(member) && overlaps(entry.from, entry.end_time() + TOLERANCE)
                }
                // Data was in flight when the member died. It may have reached the target, so the
                // gateway cannot retry on another member.
                fault if fault.kills_members() => {
                    entry.affects(member) && overlaps(entry.from, entry.injected + TOLERANCE)
                }
                // The open was in progress when the member was stopped, and was not finished within
                // the drain time. The member refuses later opens.
                Fault::Terminate => {
                    entry.affects(member)
                        && started <= entry.injected + TOLERANCE
                        && overlaps(entry.from, entry.injected + DRAIN_TIMEOUT + TOLERANCE)
                }
                // Opens can fail until the gateway detects the silence, including those already in
                // progress.
                Fault::Freeze | Fault::BlackHole(_) | Fault::Isolate => {
                    let one_way =
                        matches!(entry.fault, Fault::BlackHole(BlockedDirections::ToAgent));
                    let noticed = entry.injected
                        + if one_way {
                            DEAD_TUNNEL_TIMEOUT
                        } else {
                            SUSPECT_TIMEOUT
                        };
                    entry.affects(member) && overlaps(entry.from, noticed)
                }
                // The response to an open in progress arrives only after the reconnect, which may
                // be too late.
                Fault::Refuse => {
                    entry.affects(member) && overlaps(entry.from, entry.injected + TOLERANCE)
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
                    within(entry.from, entry.injected + DRAIN_TIMEOUT + SUSPECT_TIMEOUT)
                }
                Fault::Duplicate => {
                    entry.affects(member) && within(entry.from, entry.end_time() + RESUME_TIMEOUT)
                }
                // The gateway and the peers have both lost the member, as if its host had died.
                Fault::Freeze | Fault::Isolate | Fault::PeerBlackHole(_) => {
                    let is_lost =
                        entry.affects(member) || matches!(entry.fault, Fault::PeerBlackHole(_));
                    let lost_at = entry.from + PEER_LOSS_TIMEOUT;
                    is_lost
                        && lost_at <= entry.end_time()
                        && within(lost_at, entry.end_time() + RECONNECT_TIME)
                        && !self.outage_duration(member, at).is_zero()
                }
                fault if fault.stops_members() => {
                    entry.affects(member) && within(entry.from, entry.injected + RESUME_TIMEOUT)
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
                Fault::Freeze | Fault::BlackHole(_) | Fault::Refuse | Fault::Isolate => {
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
    use crate::oracle::tests::{add_fault, ledger, secs};

    const BLACK_HOLE: Fault = Fault::BlackHole(BlockedDirections::Both);

    fn open(ledger: &FaultLedger, member: &str, started: u64, ended: u64) -> bool {
        ledger.explains_failed_open(Some(member), secs(started), secs(ended))
    }

    fn loss(ledger: &FaultLedger, member: &str, at: u64) -> bool {
        ledger.explains_lost_session(Some(member), secs(at))
    }

    #[test]
    fn kill_explains_only_sessions_in_flight_on_victim() {
        let ledger = &ledger(Fault::Kill, 10, 15);
        assert!(open(ledger, "a", 9, 11));
        assert!(
            !open(ledger, "a", 11, 12),
            "it was known to be dead by then"
        );
        assert!(!open(ledger, "b", 9, 11));
        assert!(loss(ledger, "a", 40) && !loss(ledger, "a", 60));
        assert!(!loss(ledger, "b", 11) && !loss(ledger, "a", 9));
    }

    #[test]
    fn slow_kill_explains_opens_until_the_victim_is_dead() {
        let ledger = &mut ledger(Fault::LoseQuorum, 10, 15);
        ledger.entries[0].injected = secs(11);
        assert!(open(ledger, "a", 11, 17) && !open(ledger, "b", 11, 17));
        assert!(!open(ledger, "a", 12, 18));
    }

    #[test]
    fn measured_detection_time_replaces_the_bounds() {
        let ledger = &mut ledger(Fault::Kill, 10, 15);
        ledger.entries[0].noticed = Some(secs(12));
        assert!(open(ledger, "a", 9, 10) && !open(ledger, "b", 9, 10));
        assert!(open(ledger, "a", 11, 16), "routed to the dead agent");
        assert!(!open(ledger, "a", 12, 13), "opened after detection");
        let just_before = secs(10) - Duration::from_millis(10);
        assert!(!ledger.explains_failed_open(Some("a"), secs(9), just_before));
    }

    #[test]
    fn black_hole_explains_failed_opens_until_detected_but_no_lost_session() {
        let both_ways = &ledger(BLACK_HOLE, 10, 20);
        assert!(open(both_ways, "a", 14, 22));
        assert!(open(both_ways, "a", 9, 16), "it was under way");
        assert!(!open(both_ways, "a", 8, 9), "it had failed before");
        assert!(!open(both_ways, "a", 16, 22));
        assert!(!loss(both_ways, "a", 19));
        let one_way = &ledger(Fault::BlackHole(BlockedDirections::ToAgent), 10, 22);
        assert!(open(one_way, "a", 17, 22) && !open(one_way, "a", 20, 22));
    }

    #[test]
    fn cumulative_outage_explains_lost_session() {
        let ledger = &mut ledger(BLACK_HOLE, 10, 20);
        add_fault(ledger, Fault::Freeze, 25, 30);
        assert!(loss(ledger, "a", 38) && !loss(ledger, "b", 38));
    }

    #[test]
    fn single_short_outage_explains_no_lost_session() {
        let ledger = &ledger(BLACK_HOLE, 10, 22);
        assert_eq!((10..70).find(|at| loss(ledger, "a", *at)), None);
    }

    #[test]
    fn sigterm_explains_only_opens_in_flight() {
        let ledger = &ledger(Fault::Terminate, 10, 16);
        assert!(open(ledger, "a", 9, 15) && !open(ledger, "b", 9, 15));
        assert!(
            !open(ledger, "a", 11, 12),
            "a draining member rejects new opens"
        );
        assert!(!open(ledger, "a", 8, 9), "it had failed before");
    }

    #[test]
    fn revocation_explains_failures_from_first_request() {
        let ledger = &mut FaultLedger::default();
        ledger.record_revocation_request("a", secs(10));
        assert!(
            open(ledger, "a", 11, 12),
            "it may apply before it is acknowledged"
        );
        ledger.record_revocation_request("a", secs(14));
        ledger.record_revocation_ack("a", secs(16));
        assert!(open(ledger, "a", 11, 12) && !open(ledger, "a", 8, 9));
        assert!(!open(ledger, "a", 17, 18) && !open(ledger, "b", 11, 12));
        assert!(loss(ledger, "a", 25) && !loss(ledger, "a", 27) && !loss(ledger, "a", 9));
    }

    #[test]
    fn gateway_kill_explains_failures_until_members_reconnect() {
        let ledger = &ledger(Fault::KillGateway, 10, 12);
        assert!(ledger.explains_failed_open(None, secs(20), secs(21)));
        assert!(!ledger.explains_failed_open(None, secs(23), secs(24)));
        assert!(loss(ledger, "b", 10) && !loss(ledger, "b", 30));
    }
}
