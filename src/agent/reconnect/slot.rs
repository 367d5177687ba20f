//! The connection state of one of an agent's parallel tunnels.

use std::time::{Duration, Instant};

use warren_core::limits::backoff::Backoff;

use super::DisconnectReason;
use crate::timeouts::UplinkTimeouts;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SlotPhase {
    /// Waiting to dial at `until`. `refused` is set if the last failure is one that an operator
    /// must fix.
    Waiting {
        until: Instant,
        refused: bool,
    },
    Dialing,
    /// Connected, but not yet used by the gateway. `until` is the deadline for that first use, or
    /// `None` once it has passed and the connection is being closed.
    Unverified {
        until: Option<Instant>,
    },
    Verified {
        since: Instant,
    },
}

#[derive(Debug)]
pub(super) struct TunnelSlot {
    pub(super) phase: SlotPhase,
    pub(super) connection: SlotConnection,
    /// The previous connection, which is kept open until its replacement works.
    spare: Option<SpareConnection>,
    /// When this slot last lost a working connection.
    lost_at: Option<Instant>,
    transient_backoff: Backoff,
    permanent_backoff: Backoff,
}

/// One connection of a slot, or the dial for it.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct SlotConnection {
    pub(super) gateway: usize,
    /// The ID of the gateway that answered, if that gateway may have replicas.
    pub(super) replica: Option<u64>,
    pub(super) epoch: u64,
    /// Whether the hello carries the second of the slot's two numbers.
    pub(super) has_alternate_number: bool,
}

#[derive(Debug, Clone, Copy)]
struct SpareConnection {
    connection: SlotConnection,
    since: Instant,
    /// Its gateway has handed over, so the slot neither closes it nor falls back to it.
    is_lingering: bool,
}

impl TunnelSlot {
    pub(super) fn waiting_until(until: Instant) -> Self {
        let phase = SlotPhase::Waiting {
            until,
            refused: false,
        };
        Self {
            phase,
            connection: SlotConnection::default(),
            spare: None,
            lost_at: None,
            transient_backoff: Backoff::default(),
            permanent_backoff: Backoff::REJECTED,
        }
    }

    pub(super) fn start_dialing(&mut self, gateway: usize, epoch: u64) {
        if let SlotPhase::Verified { since } = self.phase {
            self.spare = Some(SpareConnection {
                connection: self.connection,
                since,
                is_lingering: false,
            });
        }
        self.phase = SlotPhase::Dialing;
        self.connection.gateway = gateway;
        self.connection.epoch = epoch;
        self.connection.replica = None;
    }

    /// Starts to dial the successor of the gateway that the slot is connected to.
    pub(super) fn start_replacing(&mut self, epoch: u64) {
        self.start_dialing(self.connection.gateway, epoch);
        if let Some(spare) = &mut self.spare {
            spare.connection.replica = None;
            spare.is_lingering = true;
        }
    }

    /// Records that the dial that has just started may reach the same gateway as the connection
    /// that it replaces.
    pub(super) fn start_changing_url(&mut self) {
        self.connection.has_alternate_number = !self.connection.has_alternate_number;
    }

    pub(super) fn is_changing_url(&self) -> bool {
        self.spare.is_some_and(|spare| {
            spare.connection.has_alternate_number != self.connection.has_alternate_number
        })
    }

    /// The replica of the connection that is being replaced.
    pub(super) fn spare_replica(&self) -> Option<u64> {
        self.spare?.connection.replica
    }

    pub(super) fn on_connected(&mut self, now: Instant, verify_timeout: Duration) {
        if self.phase == SlotPhase::Dialing {
            self.phase = SlotPhase::Unverified {
                until: Some(now + verify_timeout),
            };
        }
    }

    /// Records that the gateway has used the current connection. Returns the epoch of the
    /// connection that it replaces, if any, which can now be closed.
    pub(super) fn on_verified(&mut self, now: Instant) -> Option<u64> {
        if matches!(
            self.phase,
            SlotPhase::Dialing | SlotPhase::Unverified { .. }
        ) {
            self.phase = SlotPhase::Verified { since: now };
        }
        self.spare
            .take()
            .filter(|spare| !spare.is_lingering)
            .map(|spare| spare.connection.epoch)
    }

    /// Forgets the connection that is being replaced if it has this `epoch`, and returns its
    /// gateway's index.
    pub(super) fn remove_spare(&mut self, epoch: u64) -> Option<usize> {
        self.spare
            .take_if(|spare| spare.connection.epoch == epoch)
            .map(|spare| spare.connection.gateway)
    }

    pub(super) fn start_recycling(&mut self) {
        self.phase = SlotPhase::Unverified { until: None };
    }

    pub(super) fn on_disconnected(
        &mut self,
        reason: DisconnectReason,
        now: Instant,
        random: u64,
        timeouts: UplinkTimeouts,
    ) {
        if let SlotPhase::Verified { since } = self.phase {
            let uptime = now.saturating_duration_since(since);
            self.transient_backoff.record_uptime(uptime);
            self.permanent_backoff.record_uptime(uptime);
            self.lost_at = Some(now);
        }

        if let Some(spare) = self.spare.take()
            && !spare.is_lingering
        {
            self.phase = SlotPhase::Verified { since: spare.since };
            self.connection = spare.connection;
            return;
        }

        let refused = reason.needs_operator();
        let wait = if refused {
            self.next_delay_after_refusal(reason, random, timeouts)
        } else {
            self.next_delay_after_failure(now, random, timeouts)
        };

        self.phase = SlotPhase::Waiting {
            until: now + wait,
            refused,
        };
    }

    fn next_delay_after_refusal(
        &mut self,
        reason: DisconnectReason,
        random: u64,
        timeouts: UplinkTimeouts,
    ) -> Duration {
        let max = match reason {
            // A revocation is permanent.
            DisconnectReason::Revoked => Duration::MAX,
            // The dial looks for a new password. It does not resend a rejected one.
            DisconnectReason::ProxyRefused => Backoff::REJECTED.min,
            _ => timeouts.max_delay_while_rejected,
        };
        self.permanent_backoff.next_delay_capped(max, random)
    }

    fn next_delay_after_failure(
        &mut self,
        now: Instant,
        random: u64,
        timeouts: UplinkTimeouts,
    ) -> Duration {
        // The sessions of a lost connection can resume only for a while, so delays stay short until then.
        let sessions_may_resume = self
            .lost_at
            .is_some_and(|lost| now.saturating_duration_since(lost) < timeouts.resume_window);
        let max = if sessions_may_resume {
            timeouts.max_delay_while_resuming
        } else {
            Duration::MAX
        };
        self.transient_backoff.next_delay_capped(max, random)
    }

    pub(super) fn retry_if_refused(&mut self, now: Instant) {
        if matches!(self.phase, SlotPhase::Waiting { refused: true, .. }) {
            self.phase = SlotPhase::Waiting {
                until: now,
                refused: false,
            };
        }
    }

    /// The slot's next timer, if any.
    pub(super) fn deadline(&self) -> Option<Instant> {
        match self.phase {
            SlotPhase::Waiting { until, .. } => Some(until),
            SlotPhase::Unverified { until } => until,
            SlotPhase::Dialing | SlotPhase::Verified { .. } => None,
        }
    }

    /// Whether the slot has, or is dialing, a tunnel to `gateway`.
    pub(super) fn uses_gateway(&self, gateway: usize) -> bool {
        !self.is_waiting() && self.connection.gateway == gateway
    }

    /// Whether the slot has a connection that the gateway has used.
    pub(super) fn is_verified(&self) -> bool {
        self.verified_gateway().is_some()
    }

    /// The index of the gateway of the connection that has been used, if there is one.
    pub(super) fn verified_gateway(&self) -> Option<usize> {
        match self.phase {
            SlotPhase::Verified { .. } => Some(self.connection.gateway),
            _ => self.spare.map(|spare| spare.connection.gateway),
        }
    }

    /// The gateway indexes that this slot holds, for renumbering.
    pub(super) fn gateway_indexes_mut(&mut self) -> impl Iterator<Item = &mut usize> {
        self.spare
            .iter_mut()
            .map(|spare| &mut spare.connection.gateway)
            .chain([&mut self.connection.gateway])
    }

    pub(super) fn has_spare(&self) -> bool {
        self.spare.is_some()
    }

    pub(super) fn is_waiting(&self) -> bool {
        matches!(self.phase, SlotPhase::Waiting { .. })
    }
}
