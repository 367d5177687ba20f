//! Decides how many bulk connections a bundle needs.

use std::time::{Duration, Instant};

/// How long the peer's demand is valid. The peer repeats it while it lasts.
const PEER_DEMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// TCP sends about this many bytes per round trip even under heavy loss. If a connection's share is
/// smaller, the path is full, and more connections would only add timeouts.
const MIN_BYTES_PER_RTT: u64 = 4 * 1024;
/// One connection has at most its socket's send buffer in flight. Linux's default of 4 MiB holds
/// somewhat more data than this many bytes.
const MAX_BYTES_PER_RTT: u64 = 2 << 20;
/// With loss-based congestion control, there is always this spare connection, and one more for
/// each `SENDERS_PER_SPARE` senders.
const MIN_SPARE_CONNECTIONS: usize = 1;
const SENDERS_PER_SPARE: usize = 8;
/// The number of connections that are worth having however little the path delivers.
const MIN_USEFUL_CONNECTIONS: u64 = 2;

/// What this side is sending.
#[derive(Debug, Clone, Copy)]
pub(super) struct BulkLoad {
    pub(super) senders: usize,
    /// One connection keeps its rate under random loss.
    pub(super) tolerates_loss: bool,
    /// What all bulk connections together delivered per round trip, once that is known.
    pub(super) bytes_per_rtt: Option<u64>,
}

impl BulkLoad {
    /// With loss-based congestion control, each sender gets the connection that it would have
    /// without a tunnel. A few more make up for the time that it takes to open them.
    pub(super) fn connections(self) -> usize {
        if self.senders == 0 {
            return 0;
        }

        // BBR fills the path with one connection, unless the send buffer is too small for it.
        if self.tolerates_loss {
            let full = self.bytes_per_rtt.unwrap_or(0) / MAX_BYTES_PER_RTT;
            return usize::try_from(full + 1).unwrap_or(usize::MAX);
        }

        let wanted = self.senders + MIN_SPARE_CONNECTIONS + self.senders / SENDERS_PER_SPARE;
        let Some(bytes_per_rtt) = self.bytes_per_rtt else {
            return wanted;
        };

        let useful = MIN_USEFUL_CONNECTIONS + bytes_per_rtt / MIN_BYTES_PER_RTT;
        wanted.min(usize::try_from(useful).unwrap_or(usize::MAX))
    }
}

/// The peer's highest recent demand. Its announcements use several connections, so they may be out
/// of order.
#[derive(Debug, Default)]
pub(super) struct PeerDemand(Option<Announcement>);

#[derive(Debug, Clone, Copy)]
struct Announcement {
    connections: usize,
    expires_at: Instant,
}

impl PeerDemand {
    pub(super) fn record(&mut self, connections: usize, now: Instant) {
        if connections >= self.connections(now) {
            self.0 = Some(Announcement {
                connections,
                expires_at: now + PEER_DEMAND_TIMEOUT,
            });
        }
    }

    pub(super) fn connections(&self, now: Instant) -> usize {
        self.0
            .filter(|announcement| now < announcement.expires_at)
            .map_or(0, |announcement| announcement.connections)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_follow_senders_congestion_control_and_capacity() {
        for (senders, tolerates_loss, bytes_per_rtt, expected) in [
            (0, true, None, 0),
            (0, false, None, 0),
            (16, true, None, 1),
            (1, true, Some(1_000_000), 1),
            (1, true, Some(2_800_000), 2),
            (1, false, None, 2),
            (16, false, None, 19),
            (16, false, Some(400_000), 19),
            (16, false, Some(6_000), 3),
            (16, false, Some(0), 2),
        ] {
            let load = BulkLoad {
                senders,
                tolerates_loss,
                bytes_per_rtt,
            };
            assert_eq!(load.connections(), expected, "{load:?}");
        }
    }

    #[test]
    fn peer_demand_falls_only_when_it_expires() {
        let now = Instant::now();
        let mut demand = PeerDemand::default();
        demand.record(5, now);
        demand.record(2, now + PEER_DEMAND_TIMEOUT / 2);
        assert_eq!(demand.connections(now + PEER_DEMAND_TIMEOUT / 2), 5);
        assert_eq!(demand.connections(now + PEER_DEMAND_TIMEOUT), 0);
    }
}
