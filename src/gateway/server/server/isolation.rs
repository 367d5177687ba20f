//! Decides when a gateway has lost every route to agents, so that its load balancer should prefer
//! its peers.
//!
//! A load balancer also keeps agents away from a gateway that is not ready. Having no agents is
//! therefore never enough: there must be a peer that can take them.

use std::time::Instant;

use warren_core::group::timing::Timing;

use crate::timeouts::AgentIsolationTimeouts;

const MAX_DOUBLINGS: u32 = 2;

/// What a gateway knows about its routes to agents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Routes {
    /// It has a tunnel from an agent, or to a peer that may have one.
    Available,
    /// It has none, and neither has any peer.
    NoneAnywhere,
    /// It has none, and the store shows that a peer has agents.
    OnlyAtPeers,
    /// It has none, and can reach neither the store nor the peers that it knew.
    Unknown,
}

#[derive(Debug, Default)]
pub(super) struct IsolationDetector {
    has_had_route: bool,
    lost_at: Option<Instant>,
    doublings: u32,
    timeouts: AgentIsolationTimeouts,
}

impl IsolationDetector {
    /// Returns the detail of the gateway's `isolated` condition, if it has one.
    pub(super) fn update(&mut self, routes: Routes, now: Instant) -> Option<&'static str> {
        self.has_had_route |= routes == Routes::Available;
        let detail = match routes {
            Routes::OnlyAtPeers => {
                "agents are connected only to gateways that this one cannot reach"
            }
            Routes::Unknown if self.has_had_route => {
                "the store and the other gateways are unreachable too"
            }
            Routes::Available | Routes::NoneAnywhere | Routes::Unknown => {
                self.lost_at = None;
                self.doublings = 0;
                return None;
            }
        };

        let isolated_at = *self.lost_at.get_or_insert(now) + self.timeouts.isolation_delay;
        let retry_at =
            isolated_at + self.timeouts.first_unconfirmed_isolation * (1 << self.doublings);

        // The isolation is unconfirmed, so it is lifted now and then to let agents through the load balancer.
        if routes == Routes::Unknown && now >= retry_at {
            self.doublings = MAX_DOUBLINGS.min(self.doublings + 1);
            self.lost_at = Some(now + Timing::current().max_redial_delay);
            return None;
        }

        (now >= isolated_at).then_some(detail)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Returns the seconds in which the gateway is isolated, given its routes for so many seconds
    /// each.
    fn isolated_seconds(periods: &[(Routes, u64)]) -> Vec<u64> {
        let start = Instant::now();
        let mut detector = IsolationDetector::default();
        let routes = periods
            .iter()
            .flat_map(|(routes, seconds)| (0..*seconds).map(move |_| *routes));
        let isolated = (0..).zip(routes).filter(|(second, routes)| {
            detector
                .update(*routes, start + Duration::from_secs(*second))
                .is_some()
        });
        isolated.map(|(second, _)| second).collect()
    }

    #[test]
    fn cold_start_is_never_blocked() {
        assert!(
            isolated_seconds(&[(Routes::Unknown, 100), (Routes::NoneAnywhere, 100)]).is_empty()
        );
        assert!(
            isolated_seconds(&[(Routes::Available, 1), (Routes::NoneAnywhere, 100)]).is_empty()
        );
    }

    #[test]
    fn gateway_is_isolated_until_it_has_a_route_or_no_peer_has() {
        for end in [Routes::Available, Routes::NoneAnywhere] {
            let expected: Vec<u64> = (15..1_000).collect();
            assert_eq!(
                isolated_seconds(&[(Routes::OnlyAtPeers, 1_000), (end, 10)]),
                expected
            );
        }
    }

    #[test]
    fn gateway_without_the_store_lets_agents_try_again() {
        let expected: Vec<u64> = [16..76, 121..241, 286..526, 571..811]
            .into_iter()
            .flatten()
            .collect();
        assert_eq!(
            isolated_seconds(&[(Routes::Available, 1), (Routes::Unknown, 850)]),
            expected
        );
    }

    #[test]
    fn survivor_stays_ready_while_a_crashed_peer_is_still_listed() {
        let periods = [
            (Routes::Available, 1),
            (Routes::OnlyAtPeers, 12),
            (Routes::NoneAnywhere, 100),
        ];
        assert!(isolated_seconds(&periods).is_empty());
    }
}
