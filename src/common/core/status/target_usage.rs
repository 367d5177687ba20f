//! Decides when an open session counts as a passive health check.
//!
//! An embedded device may have only one connection slot. While a caller holds it, every check fails
//! although the device works, and a check of a full device can even evict one of its clients. So:
//!
//! - A target on a [well-known device port](DEVICE_PORTS) is not checked while any agent has a
//!   session to it.
//! - Any other target is still checked, because one agent may be unable to reach a server that
//!   another is using. If the check fails on an agent that has a working session, the target is
//!   full. That counts as a pass, and the other agents stop checking until the sessions end or a
//!   check passes again.
//! - A database, directory or web server needs stronger evidence: see
//!   [`TargetUsage::record_protocol_failure`].

use std::time::{Duration, Instant};

use crate::config::{HealthCheckMode, Resource};

/// The ports of protocols that mostly run on embedded devices, with the protocol's name.
pub const DEVICE_PORTS: [(u16, &str); 6] = [
    (102, "Siemens S7"),
    (502, "Modbus"),
    (2404, "IEC 60870-5-104"),
    (9100, "raw printing"),
    (20000, "DNP3"),
    (44818, "EtherNet/IP"),
];

/// How long received bytes show that a target works.
pub const RECENT_DATA_WINDOW: Duration = Duration::from_secs(10);

/// The end of every [`device_warning`].
pub const DEVICE_ADVICE: &str =
    "turn off the resource's health check if other clients use the device";

/// Returns whether `port` is one of [`DEVICE_PORTS`].
pub fn is_device_port(port: u16) -> bool {
    DEVICE_PORTS.iter().any(|(known, _)| *known == port)
}

fn is_recent(at: Option<Instant>, now: Instant) -> bool {
    at.is_some_and(|at| now.saturating_duration_since(at) <= RECENT_DATA_WINDOW)
}

/// Returns a warning if health checks could harm one of the resource's targets.
pub fn device_warning(resource: &Resource) -> Option<String> {
    if resource.probe == HealthCheckMode::Off {
        return None;
    }

    let (port, protocol) = resource.targets().find_map(|target| {
        DEVICE_PORTS
            .into_iter()
            .find(|(port, _)| *port == target.port())
    })?;
    Some(format!(
        "port {port} ({protocol}) often belongs to an embedded device with few connection slots, and a \
         health check can evict a client when all slots are taken; {DEVICE_ADVICE}"
    ))
}

/// What an agent tells the others about a target to which it has a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Occupancy {
    /// It is not known yet whether the target accepts another connection.
    InUse,
    /// The sessions count as health checks.
    Full,
}

/// What a refused or timed-out check says about the target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailedCheckMeaning {
    /// The target works, and has no free slot.
    Occupied,
    /// A session may be the cause. The check should be repeated and not be counted.
    Inconclusive,
    Unreachable,
}

/// The state of a target's sessions when a check began.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckStart {
    sessions: usize,
    opened: u64,
}

/// One agent's sessions to one target.
#[derive(Debug, Clone, Default)]
pub struct TargetUsage {
    is_device: bool,
    /// The number of sessions that the target has not closed.
    sessions: usize,
    /// The number of sessions that were ever opened.
    opened: u64,
    last_open: Option<Instant>,
    last_data: Option<Instant>,
    /// The most sessions that were open while a check passed. The target has more slots than that.
    most_sessions_at_pass: usize,
    /// The latest check failed while a working session was open.
    is_full: bool,
}

impl TargetUsage {
    /// Creates the state of an unused target on `port`.
    pub fn new(port: u16) -> Self {
        Self {
            is_device: is_device_port(port),
            ..Self::default()
        }
    }

    /// Records that the target has accepted a session's connection.
    pub const fn record_open(&mut self, now: Instant) {
        self.sessions += 1;
        self.opened += 1;
        self.last_open = Some(now);
    }

    /// Records that bytes have arrived from the target.
    pub const fn record_data(&mut self, now: Instant) {
        self.last_data = Some(now);
    }

    /// Records that a session has ended, or that the target has closed its side.
    pub const fn record_close(&mut self) {
        self.sessions = self.sessions.saturating_sub(1);
        self.is_full &= self.sessions > 0;
    }

    /// Returns what the other agents need to know, or `None` if they can check the target as usual.
    pub const fn occupancy(&self) -> Option<Occupancy> {
        match self.sessions {
            0 => None,
            _ if self.is_device || self.is_full => Some(Occupancy::Full),
            _ if self.most_sessions_at_pass > 0 => None,
            _ => Some(Occupancy::InUse),
        }
    }

    /// Begins a check, or returns `None` if a session counts as one. `others` is the highest
    /// occupancy that another agent reports.
    pub fn begin_check(&self, others: Option<Occupancy>) -> Option<CheckStart> {
        let is_covered = if self.sessions > 0 {
            self.is_device
        } else {
            others == Some(Occupancy::Full)
        };
        (!is_covered).then(|| self.begin_protocol_check())
    }

    /// Begins a check that also tests secrets, TLS or a login, which no session can replace.
    pub const fn begin_protocol_check(&self) -> CheckStart {
        CheckStart {
            sessions: self.sessions,
            opened: self.opened,
        }
    }

    /// Records that the target answered the check that began at `start`.
    pub fn record_pass(&mut self, start: CheckStart) {
        self.is_full = false;
        // A new session may have taken the slot after the check had found it free.
        let throughout = if self.opened == start.opened {
            self.sessions
        } else {
            0
        };
        self.most_sessions_at_pass = self
            .most_sessions_at_pass
            .max(throughout)
            .max(start.sessions.saturating_sub(1));
    }

    /// Records that a protocol check was refused or timed out. Returns whether the target is merely
    /// full: it has just sent data, and no check has ever passed beside this many sessions.
    ///
    /// A server that is shutting down also refuses connections while it serves its open ones, and
    /// the idle connections of a pool outlive a server's host.
    pub fn record_protocol_failure(&mut self, others: Option<Occupancy>, now: Instant) -> bool {
        self.is_full = self.sessions > self.most_sessions_at_pass && is_recent(self.last_data, now);
        self.is_full || others == Some(Occupancy::Full)
    }

    /// Records that the check that began at `start` was refused or timed out, and returns what that
    /// means.
    pub fn record_failure(
        &mut self,
        start: CheckStart,
        others: Option<Occupancy>,
        now: Instant,
    ) -> FailedCheckMeaning {
        let has_recent_data = is_recent(self.last_open.max(self.last_data), now);
        // An idle session to a server with many slots proves nothing: its host may have lost power.
        self.is_full = self.sessions > 0 && (has_recent_data || self.most_sessions_at_pass == 0);
        match others {
            _ if self.is_full => FailedCheckMeaning::Occupied,
            Some(Occupancy::Full) => FailedCheckMeaning::Occupied,
            Some(Occupancy::InUse) => FailedCheckMeaning::Inconclusive,
            None if self.sessions < start.sessions || self.opened != start.opened => {
                FailedCheckMeaning::Inconclusive
            }
            None => FailedCheckMeaning::Unreachable,
        }
    }
}

#[cfg(test)]
mod tests {
    use FailedCheckMeaning::{Inconclusive, Occupied, Unreachable};

    use super::*;

    fn fail(
        usage: &mut TargetUsage,
        others: Option<Occupancy>,
        now: Instant,
    ) -> FailedCheckMeaning {
        usage.record_failure(usage.begin_check(None).unwrap(), others, now)
    }

    #[test]
    fn device_is_not_checked_while_any_agent_uses_it() {
        let mut holder = TargetUsage::new(502);
        let other = TargetUsage::new(502);
        holder.record_open(Instant::now());
        assert_eq!(
            [
                holder.begin_check(None),
                other.begin_check(holder.occupancy())
            ],
            [None; 2]
        );
        holder.record_close();
        assert!(
            holder.begin_check(None).is_some() && other.begin_check(holder.occupancy()).is_some()
        );
    }

    #[test]
    fn single_slot_target_stays_up_for_the_whole_group() {
        let mut holder = TargetUsage::new(7);
        let mut other = TargetUsage::new(7);
        let now = Instant::now();
        holder.record_open(now);
        assert_eq!(fail(&mut other, holder.occupancy(), now), Inconclusive);
        let idle = now + RECENT_DATA_WINDOW * 100;
        assert_eq!(fail(&mut holder, None, idle), Occupied);
        assert_eq!(other.begin_check(holder.occupancy()), None);
        holder.record_close();
        assert_eq!(
            [
                fail(&mut holder, None, idle),
                fail(&mut other, holder.occupancy(), idle)
            ],
            [Unreachable; 2]
        );
    }

    #[test]
    fn session_to_an_ordinary_server_does_not_hide_failures() {
        let mut holder = TargetUsage::new(5432);
        let mut other = TargetUsage::new(5432);
        let now = Instant::now();
        holder.record_open(now);
        holder.record_pass(holder.begin_check(None).unwrap());
        assert_eq!(
            fail(&mut other, holder.occupancy(), now),
            Unreachable,
            "a firewall blocks the other agent"
        );
        let later = now + RECENT_DATA_WINDOW * 2;
        assert_eq!(
            fail(&mut holder, None, later),
            Unreachable,
            "the session is idle"
        );
        holder.record_data(later);
        assert_eq!(fail(&mut holder, None, later), Occupied);
        holder.record_pass(holder.begin_check(None).unwrap());
        assert_eq!(holder.occupancy(), None);
    }

    #[test]
    fn session_that_overlaps_only_part_of_a_check_proves_nothing() {
        let mut usage = TargetUsage::new(7);
        let now = Instant::now();
        let start = usage.begin_check(None).unwrap();
        usage.record_open(now);
        usage.record_pass(start);
        assert_eq!(usage.occupancy(), Some(Occupancy::InUse));
        let start = usage.begin_check(None).unwrap();
        usage.record_close();
        assert_eq!(usage.record_failure(start, None, now), Inconclusive);
    }

    #[test]
    fn server_counts_as_full_only_while_it_responds_on_more_sessions_than_ever_fit() {
        let mut usage = TargetUsage::new(80);
        let now = Instant::now();
        usage.record_open(now);
        assert!(
            !usage.record_protocol_failure(Some(Occupancy::InUse), now),
            "nothing has arrived yet"
        );
        usage.record_data(now);
        assert!(usage.record_protocol_failure(None, now));
        assert!(
            TargetUsage::new(80).record_protocol_failure(usage.occupancy(), now),
            "another agent"
        );
        assert!(
            !usage.record_protocol_failure(None, now + RECENT_DATA_WINDOW * 2),
            "the session is idle"
        );
        usage.record_pass(usage.begin_protocol_check());
        assert!(
            !usage.record_protocol_failure(None, now),
            "the server is shutting down"
        );
        usage.record_open(now);
        assert!(
            usage.record_protocol_failure(None, now),
            "the second session has taken the last slot"
        );
    }

    #[test]
    fn device_ports_get_a_warning_unless_checks_are_off() {
        let resource = |target: &str, probe| Resource {
            probe,
            ..Resource::new(target.parse().unwrap())
        };
        for (port, _) in DEVICE_PORTS {
            let target = format!("plc:{port}");
            assert!(
                device_warning(&resource(&target, HealthCheckMode::AgentDefault)).is_some(),
                "{port}"
            );
            assert_eq!(
                device_warning(&resource(&target, HealthCheckMode::Off)),
                None
            );
        }
        assert_eq!(
            device_warning(&resource("db:5432", HealthCheckMode::AgentDefault)),
            None
        );
    }

    #[test]
    fn target_stays_full_until_its_last_session_ends() {
        let now = Instant::now();
        let mut usage = TargetUsage::new(80);
        usage.record_open(now);
        usage.record_open(now);
        usage.record_failure(usage.begin_protocol_check(), None, now);

        usage.record_close();
        assert_eq!(usage.occupancy(), Some(Occupancy::Full));

        usage.record_close();
        usage.record_open(now);
        assert_eq!(usage.occupancy(), Some(Occupancy::InUse));
    }
}
