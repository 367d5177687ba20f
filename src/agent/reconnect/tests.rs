use std::{collections::BTreeMap, time::Duration};

use warren_core::limits::MAX_ADVERTISED_URLS;

use super::*;
use crate::timeouts::UplinkTimeouts;

const TIMEOUTS: UplinkTimeouts = UplinkTimeouts::DEFAULT;

struct Fixture {
    uplink: Uplink,
    now: Instant,
}

impl Fixture {
    fn new(slots: usize, gateways: usize) -> Self {
        let now = Instant::now();
        Self {
            uplink: Uplink::new(slots, gateways, now),
            now,
        }
    }

    fn drain_commands(&mut self) -> Vec<UplinkCommand> {
        std::iter::from_fn(|| self.uplink.poll_command()).collect()
    }

    fn advance(&mut self, time: Duration) -> Vec<UplinkCommand> {
        self.now += time;
        self.uplink.handle_timeout(self.now);
        self.drain_commands()
    }

    /// Moves the clock to the next timeout.
    fn advance_to_timeout(&mut self) -> Vec<UplinkCommand> {
        let due = self.uplink.poll_timeout().unwrap();
        self.advance(due.saturating_duration_since(self.now))
    }

    fn establish(&mut self, slot: usize, epoch: u64) {
        self.uplink.on_connected(slot, epoch, self.now);
        self.uplink.on_verified(slot, epoch, self.now);
    }

    fn disconnect(&mut self, slot: usize, epoch: u64, reason: DisconnectReason, random: u64) {
        self.uplink
            .on_disconnected(slot, epoch, reason, self.now, random);
    }

    fn dial_delay(&self, slot: usize) -> Duration {
        self.uplink.next_dial_time(slot).unwrap() - self.now
    }
}

fn dial(slot: usize, gateway: usize, epoch: u64) -> UplinkCommand {
    UplinkCommand::Dial {
        slot,
        gateway,
        epoch,
    }
}

#[test]
fn slots_spread_over_the_gateways() {
    let mut fixture = Fixture::new(4, 2);
    assert_eq!(fixture.advance(Duration::ZERO), [dial(0, 0, 1)]);
    assert_eq!(fixture.advance(TIMEOUTS.dial_stagger), [dial(1, 1, 2)]);
    assert_eq!(fixture.advance(TIMEOUTS.dial_stagger), [dial(2, 0, 3)]);
    assert_eq!(fixture.advance(TIMEOUTS.dial_stagger), [dial(3, 1, 4)]);
    assert_eq!(
        fixture.uplink.poll_timeout(),
        None,
        "dials have their own deadlines"
    );
}

#[test]
fn slot_moves_on_from_a_failing_gateway() {
    let mut fixture = Fixture::new(1, 3);
    assert_eq!(fixture.advance(Duration::ZERO), [dial(0, 0, 1)]);
    fixture.disconnect(0, 1, DisconnectReason::Unreachable, 0);
    assert_eq!(fixture.advance_to_timeout(), [dial(0, 1, 2)]);
    fixture.disconnect(0, 2, DisconnectReason::Unreachable, 0);
    assert_eq!(fixture.advance_to_timeout(), [dial(0, 2, 3)]);
    fixture.disconnect(0, 3, DisconnectReason::Unreachable, 0);
    assert_eq!(fixture.advance_to_timeout(), [dial(0, 0, 4)]);
}

#[test]
fn only_a_stable_tunnel_resets_the_backoff() {
    let mut fixture = Fixture::new(1, 1);
    fixture.advance_to_timeout();
    for epoch in 1..=3 {
        fixture.disconnect(0, epoch, DisconnectReason::Unreachable, u64::MAX);
        fixture.advance_to_timeout();
    }
    fixture.establish(0, 4);
    fixture.now += Duration::from_secs(1);
    fixture.disconnect(0, 4, DisconnectReason::Lost, u64::MAX);
    assert_eq!(
        fixture.dial_delay(0).as_millis(),
        1_999,
        "what worked for a second is tried again soon"
    );
    fixture.advance_to_timeout();
    fixture.establish(0, 5);
    fixture.now += Duration::from_secs(15);
    fixture.disconnect(0, 5, DisconnectReason::Lost, u64::MAX);
    assert_eq!(fixture.dial_delay(0).as_millis(), 499);
}

#[test]
fn dial_delay_is_capped_while_sessions_can_resume() {
    let mut fixture = Fixture::new(1, 1);
    fixture.advance_to_timeout();
    fixture.establish(0, 1);
    fixture.now += Duration::from_secs(60);
    let lost = fixture.now;
    let mut reason = DisconnectReason::Lost;
    let mut longest = Duration::ZERO;
    for epoch in 1.. {
        fixture.disconnect(0, epoch, reason, u64::MAX);
        if fixture.now - lost >= Duration::from_secs(30) {
            break;
        }
        longest = longest.max(fixture.dial_delay(0));
        fixture.advance_to_timeout();
        reason = DisconnectReason::Unreachable;
    }
    assert_eq!(longest.as_secs(), 3);
    assert!(
        fixture.dial_delay(0).as_secs() >= 15,
        "nobody waits any more"
    );
}

#[test]
fn permanent_failures_are_retried_slowly_forever() {
    let mut fixture = Fixture::new(1, 1);
    fixture.advance_to_timeout();
    for epoch in 1..=10 {
        fixture.disconnect(0, epoch, DisconnectReason::Revoked, u64::MAX);
        assert!(fixture.uplink.is_revoked());
        assert!(fixture.dial_delay(0) >= Duration::from_secs(9));
        fixture.advance_to_timeout();
    }
    fixture.disconnect(0, 11, DisconnectReason::Unauthorized, 0);
    assert_eq!(fixture.dial_delay(0), Backoff::REJECTED.min);
    fixture.advance_to_timeout();
    fixture.disconnect(0, 12, DisconnectReason::Revoked, u64::MAX);
    assert_eq!(fixture.dial_delay(0).as_secs(), 299);
    fixture.uplink.on_credential_changed(fixture.now);
    assert_eq!(fixture.advance_to_timeout(), [dial(0, 0, 13)]);
    fixture.establish(0, 13);
    assert!(!fixture.uplink.is_revoked());
}

#[test]
fn rejection_that_can_end_is_retried_every_20_seconds() {
    for reason in [
        DisconnectReason::Fenced,
        DisconnectReason::Unauthorized,
        DisconnectReason::Protocol,
        DisconnectReason::VersionMismatch,
    ] {
        let mut fixture = Fixture::new(1, 1);
        for epoch in 1..=10 {
            fixture.advance_to_timeout();
            fixture.disconnect(0, epoch, reason, u64::MAX);
        }
        assert_eq!(fixture.dial_delay(0).as_secs(), 19, "{reason:?}");
    }
}

#[test]
fn unverified_tunnel_is_recycled_once() {
    let mut fixture = Fixture::new(1, 1);
    fixture.advance_to_timeout();
    fixture.uplink.on_connected(0, 1, fixture.now);
    assert_eq!(
        fixture.advance(TIMEOUTS.verify - Duration::from_millis(1)),
        []
    );
    assert_eq!(
        fixture.advance(Duration::from_millis(1)),
        [UplinkCommand::Recycle { slot: 0, epoch: 1 }]
    );
    assert_eq!(fixture.advance(TIMEOUTS.verify), []);
    fixture.disconnect(0, 1, DisconnectReason::Lost, 0);
    assert_eq!(fixture.advance_to_timeout(), [dial(0, 0, 2)]);
}

#[test]
fn slot_dials_another_gateway_while_one_drains() {
    let mut fixture = Fixture::new(1, 2);
    fixture.advance_to_timeout();
    fixture.establish(0, 1);
    fixture.uplink.on_gateway_draining(0, 1, fixture.now, 0);
    assert_eq!(fixture.uplink.verified_tunnel_count(), 0);
    assert_eq!(fixture.advance_to_timeout(), [dial(0, 1, 2)]);
    fixture.establish(0, 2);
    fixture.disconnect(0, 1, DisconnectReason::Closed, 0);
    assert_eq!(
        fixture.uplink.verified_tunnel_count(),
        1,
        "the end of the old tunnel is no news"
    );
}

/// Two slots on gateway 1, because gateway 0 drained.
fn both_slots_on_one_gateway() -> Fixture {
    let mut fixture = Fixture::new(2, 2);
    fixture.advance(Duration::ZERO);
    fixture.advance(TIMEOUTS.dial_stagger);
    fixture.establish(0, 1);
    fixture.establish(1, 2);
    fixture
        .uplink
        .on_gateway_draining(0, 1, fixture.now, u64::MAX);
    assert_eq!(
        fixture.advance_to_timeout(),
        [dial(0, 1, 3)],
        "the one that drains is avoided"
    );
    fixture.establish(0, 3);
    fixture
}

/// Steps until a slot dials gateway 0; returns the slot and the epoch.
fn next_rebalance_dial(fixture: &mut Fixture) -> (usize, u64) {
    for _ in 0..10 {
        match fixture.advance_to_timeout()[..] {
            [] => {}
            [
                UplinkCommand::Dial {
                    slot,
                    gateway: 0,
                    epoch,
                },
            ] => return (slot, epoch),
            ref other => panic!("{other:?}"),
        }
    }
    panic!("it never looks");
}

#[test]
fn tunnels_rebalance_when_a_gateway_returns() {
    let mut fixture = both_slots_on_one_gateway();
    let due = fixture.uplink.poll_timeout().unwrap() - fixture.now;
    let soonest =
        TIMEOUTS.draining_avoid_period - Duration::from_secs(1) + TIMEOUTS.min_rebalance_delay;
    assert!(
        due >= soonest
            && due
                <= TIMEOUTS.draining_avoid_period
                    + TIMEOUTS.min_rebalance_delay
                    + Duration::from_secs(5),
        "{due:?}"
    );
    // Once the draining process has ended, a new one may start soon.
    fixture.disconnect(0, 1, DisconnectReason::Closed, u64::MAX);
    let due = fixture.uplink.poll_timeout().unwrap() - fixture.now;
    assert!(
        due <= TIMEOUTS.min_rebalance_delay + Duration::from_secs(5),
        "{due:?}"
    );
    for _ in 0..5 {
        let (slot, epoch) = next_rebalance_dial(&mut fixture);
        assert_eq!(
            fixture.uplink.verified_tunnel_count(),
            2,
            "the old connection is kept meanwhile"
        );
        fixture.disconnect(slot, epoch, DisconnectReason::Unreachable, u64::MAX);
        assert_eq!(
            fixture.uplink.verified_tunnel_count(),
            2,
            "and stays when the look came to nothing"
        );
    }
    let (slot, epoch) = next_rebalance_dial(&mut fixture);
    fixture.establish(slot, epoch);
    assert_eq!(
        (slot, fixture.drain_commands()),
        (1, vec![UplinkCommand::Release { slot, epoch: 2 }])
    );
    assert_eq!(
        fixture.uplink.poll_timeout(),
        None,
        "spread again, and nothing to look for"
    );
    fixture.disconnect(slot, 2, DisconnectReason::Closed, 0);
    assert_eq!(fixture.uplink.verified_tunnel_count(), 2);
}

#[test]
fn tunnels_spread_over_the_replicas_behind_one_url() {
    let mut fixture = Fixture::new(2, 1);
    fixture.advance(TIMEOUTS.dial_stagger);
    for (slot, epoch) in [(0, 1), (1, 2)] {
        fixture.uplink.on_replica_identified(slot, epoch, 7);
        fixture.establish(slot, epoch);
    }
    // A balancer that hashes the source address picks the same replica every time.
    for _ in 0..10 {
        let (slot, epoch) = next_rebalance_dial(&mut fixture);
        assert_eq!(fixture.uplink.replicas_to_avoid(slot), BTreeSet::from([7]));
        fixture.disconnect(slot, epoch, DisconnectReason::Duplicate, u64::MAX);
        assert_eq!(fixture.uplink.verified_tunnel_count(), 2);
    }
    assert!(fixture.uplink.poll_timeout().unwrap() - fixture.now >= Duration::from_secs(300));
    let (slot, epoch) = next_rebalance_dial(&mut fixture);
    fixture.uplink.on_replica_identified(slot, epoch, 8);
    fixture.establish(slot, epoch);
    assert_eq!(
        fixture.drain_commands(),
        [UplinkCommand::Release { slot, epoch: 2 }]
    );
    assert_eq!(
        (
            fixture.uplink.poll_timeout(),
            fixture.uplink.replicas_to_avoid(slot).len()
        ),
        (None, 0)
    );
}

#[test]
fn losing_the_spare_connection_does_not_abort_the_new_dial() {
    let mut fixture = both_slots_on_one_gateway();
    let (slot, epoch) = next_rebalance_dial(&mut fixture);
    fixture.disconnect(slot, 2, DisconnectReason::Lost, u64::MAX);
    assert_eq!(fixture.uplink.verified_tunnel_count(), 1);
    fixture.disconnect(slot, epoch, DisconnectReason::Unreachable, u64::MAX);
    assert!(fixture.uplink.next_dial_time(slot).is_some());
    let mut fixture = both_slots_on_one_gateway();
    let (slot, epoch) = next_rebalance_dial(&mut fixture);
    fixture.disconnect(slot, 2, DisconnectReason::Lost, u64::MAX);
    fixture.establish(slot, epoch);
    assert_eq!(
        (
            fixture.uplink.verified_tunnel_count(),
            fixture.drain_commands()
        ),
        (2, vec![])
    );
}

#[test]
fn drained_gateway_is_preferred_to_a_failing_one() {
    let mut fixture = both_slots_on_one_gateway();
    fixture.disconnect(0, 3, DisconnectReason::Lost, 0);
    fixture.disconnect(1, 2, DisconnectReason::Lost, 0);
    let [UplinkCommand::Dial { gateway: 0, .. }, ..] = fixture.advance_to_timeout()[..] else {
        panic!("gateway 0 may be back")
    };
}

#[test]
fn only_gateway_is_dialed_even_while_draining() {
    let mut fixture = Fixture::new(1, 1);
    fixture.advance_to_timeout();
    fixture.establish(0, 1);
    fixture.uplink.on_gateway_draining(0, 1, fixture.now, 0);
    assert_eq!(fixture.advance_to_timeout(), [dial(0, 0, 2)]);
}

#[test]
fn events_of_replaced_connections_are_ignored() {
    let mut fixture = Fixture::new(1, 1);
    fixture.advance_to_timeout();
    fixture.disconnect(0, 1, DisconnectReason::Lost, 0);
    fixture.advance_to_timeout();
    fixture.uplink.on_connected(0, 1, fixture.now);
    fixture.uplink.on_verified(0, 1, fixture.now);
    assert_eq!(fixture.uplink.verified_tunnel_count(), 0);
    fixture.establish(0, 2);
    fixture.disconnect(0, 1, DisconnectReason::Lost, 0);
    assert_eq!(fixture.uplink.verified_tunnel_count(), 1);
}

#[test]
fn stopped_uplink_does_not_dial() {
    let mut fixture = Fixture::new(2, 1);
    fixture.advance(Duration::ZERO);
    fixture.establish(0, 1);
    fixture.uplink.stop_dialing();
    assert_eq!(fixture.advance(TIMEOUTS.dial_stagger), []);
    fixture.disconnect(0, 1, DisconnectReason::Closed, 0);
    assert_eq!(fixture.uplink.poll_timeout(), None);
    assert_eq!(fixture.advance(Duration::from_secs(60)), []);
}

#[test]
fn agents_with_the_same_list_start_at_different_gateways() {
    let first_dial = |slots, seed| {
        let now = Instant::now();
        let mut uplink = Uplink::new(slots, 3, now).spread_by(seed);
        uplink.handle_timeout(now);
        let Some(UplinkCommand::Dial { gateway, .. }) = uplink.poll_command() else {
            panic!("no dial")
        };
        gateway
    };
    assert_eq!([0, 1, 2].map(|seed| first_dial(2, seed)), [0, 1, 2]);
    assert_eq!([0, 1, 2].map(|seed| first_dial(3, seed)), [0; 3]);
}

/// An agent whose dials complete at once. A URL leads to the gateway with the ID that `routes`
/// gives, or is refused by the site's proxy.
struct Network {
    fixture: Fixture,
    routes: BTreeMap<usize, u64>,
    /// The slot number, epoch and gateway ID of each slot's tunnel.
    tunnels: BTreeMap<usize, (usize, u64, u64)>,
    /// The slot and URL of each dial.
    dials: Vec<(usize, usize)>,
}

impl Network {
    /// Connects an agent that is configured with the URLs from 0 to `configured - 1`.
    fn new(configured: usize, routes: &[(usize, u64)]) -> Self {
        Self::restore(
            (0..configured).map(GatewayAddress::configured).collect(),
            routes,
        )
    }

    fn restore(addresses: Vec<GatewayAddress<usize>>, routes: &[(usize, u64)]) -> Self {
        let now = Instant::now();
        let fixture = Fixture {
            uplink: Uplink::with_addresses(2..=8, addresses, now),
            now,
        };
        let routes = routes.iter().copied().collect();
        let mut network = Self {
            fixture,
            routes,
            tunnels: BTreeMap::new(),
            dials: Vec::new(),
        };
        network.run(1);
        network
    }

    fn advertise(&mut self, urls: &[usize], day: u64) {
        self.fixture
            .uplink
            .on_advertised(urls, self.fixture.now, day * 86_400, u64::MAX);
    }

    /// Runs for `seconds`, and checks that no dial costs a tunnel.
    fn run(&mut self, seconds: u64) {
        let end = self.fixture.now + Duration::from_secs(seconds);
        while self
            .fixture
            .uplink
            .poll_timeout()
            .is_some_and(|due| due <= end)
        {
            let before = self.fixture.uplink.verified_tunnel_count();
            for command in self.fixture.advance_to_timeout() {
                if let UplinkCommand::Dial {
                    slot,
                    gateway,
                    epoch,
                } = command
                {
                    self.complete_dial(slot, gateway, epoch);
                }
            }
            assert!(self.fixture.uplink.verified_tunnel_count() >= before);
        }
        self.fixture.now = end;
    }

    fn complete_dial(&mut self, slot: usize, gateway: usize, epoch: u64) {
        let uplink = &mut self.fixture.uplink;
        let url = *uplink.url(gateway);
        self.dials.push((slot, url));
        let reason = match self.routes.get(&url) {
            None if uplink.is_trial(slot, epoch) => DisconnectReason::ProxyRefused,
            None => DisconnectReason::Unreachable,
            Some(id) if uplink.replicas_to_avoid(slot).contains(id) => DisconnectReason::Duplicate,
            Some(&id) => {
                let number = uplink.hello_slot(slot);
                let fences = |tunnel: &(usize, u64, u64)| tunnel.0 == number && tunnel.2 == id;
                assert!(
                    !self.tunnels.values().any(fences),
                    "the gateway would fence a working tunnel"
                );
                self.tunnels.insert(slot, (number, epoch, id));
                uplink.on_replica_identified(slot, epoch, id);
                return self.fixture.establish(slot, epoch);
            }
        };
        self.fixture.disconnect(slot, epoch, reason, u64::MAX);
    }

    fn break_tunnels(&mut self) {
        for (slot, (_, epoch, _)) in std::mem::take(&mut self.tunnels) {
            self.fixture
                .disconnect(slot, epoch, DisconnectReason::Lost, u64::MAX);
        }
        self.dials.clear();
    }

    fn urls_in_use(&self) -> Vec<usize> {
        self.fixture.uplink.urls_in_use()
    }

    fn known_urls(&self) -> Vec<usize> {
        self.fixture
            .uplink
            .addresses()
            .iter()
            .map(|address| address.url)
            .collect()
    }
}

#[test]
fn each_advertised_gateway_gets_a_tunnel() {
    let mut network = Network::new(1, &[(0, 10), (1, 11), (2, 12)]);
    network.advertise(&[0, 1, 2], 0);
    network.run(15);
    assert_eq!(network.urls_in_use(), [0, 1, 2]);
    assert_eq!(network.fixture.uplink.poll_timeout(), None);
}

#[test]
fn tunnels_move_to_a_new_url_and_use_it_first_after_a_restart() {
    let mut network = Network::new(1, &[(0, 10), (1, 10)]);
    network.advertise(&[1], 0);
    network.run(15);
    assert_eq!(network.urls_in_use(), [1]);
    network.run(3_600);
    assert_eq!(
        network.urls_in_use(),
        [1],
        "the old URL leads to no other gateway"
    );
    let restarted = Network::restore(network.fixture.uplink.addresses(), &[(1, 10)]);
    assert_eq!(restarted.dials, [(0, 1), (1, 1)]);
}

#[test]
fn blocked_url_is_tried_rarely_and_does_not_delay_reconnection() {
    let mut network = Network::new(1, &[(0, 10)]);
    network.advertise(&[1], 0);
    network.run(3_600);
    assert!(network.dials.len() < 25, "{:?}", network.dials);
    network.break_tunnels();
    network.run(1);
    assert_eq!(network.dials, [(0, 0), (1, 0)]);

    network.routes.clear();
    network.break_tunnels();
    network.run(20);
    assert!(
        network.dials.contains(&(1, 1)) && !network.dials.contains(&(0, 1)),
        "{:?}",
        network.dials
    );
    network.routes.insert(0, 10);
    network.run(8);
    assert_eq!(network.fixture.uplink.verified_tunnel_count(), 2);
}

#[test]
fn agent_falls_back_to_whichever_url_works() {
    let mut network = Network::new(1, &[(0, 10)]);
    network.advertise(&[1], 0);
    for url in [1, 0, 1] {
        network.run(3_600);
        network.routes = BTreeMap::from([(url, 10)]);
        network.break_tunnels();
        network.run(15);
        assert_eq!(network.urls_in_use(), [url]);
        assert_eq!(network.fixture.uplink.verified_tunnel_count(), 2);
    }
}

#[test]
fn tunnel_keeps_a_withdrawn_url_that_is_the_only_route_to_its_gateway() {
    // The gateways advertise 2 and 3, of which the site blocks 3.
    let mut network = Network::new(2, &[(0, 10), (1, 11), (2, 10)]);
    network.advertise(&[2, 3], 0);
    for _ in 0..2 {
        network.run(3_600);
        assert_eq!(network.urls_in_use(), [1, 2]);
        network.break_tunnels();
    }
}

#[test]
fn withdrawn_url_is_forgotten_after_a_week_unless_it_is_configured_or_in_use() {
    let mut network = Network::new(1, &[(0, 10), (2, 10)]);
    network.advertise(&[1, 2], 0);
    network.run(3_600);
    network.advertise(&[3], 1);
    network.advertise(&[], 30);
    network.advertise(&[3], 7);
    assert_eq!(network.known_urls(), [0, 1, 2, 3]);
    network.advertise(&[3], 8);
    assert_eq!(network.known_urls(), [0, 2, 3]);
    assert_eq!(network.urls_in_use(), [2]);
}

#[test]
fn learned_urls_and_tunnels_are_bounded() {
    let mut network = Network::new(1, &[(0, 10)]);
    for round in 1..10 {
        network.advertise(&Vec::from_iter(round * 100..round * 100 + 100), 0);
        network.run(60);
    }
    assert_eq!(network.known_urls().len(), 1 + 2 * MAX_ADVERTISED_URLS);
    assert_eq!(network.fixture.uplink.verified_tunnel_count(), 8);
}

#[test]
fn gateway_handover_replaces_the_tunnel_without_closing_it_or_falling_back_to_it() {
    let mut fixture = Fixture::new(1, 2);
    fixture.advance_to_timeout();
    fixture.establish(0, 1);
    fixture.uplink.on_gateway_handover(0, 1, fixture.now);
    assert_eq!(fixture.drain_commands(), [dial(0, 0, 2)]);
    assert_eq!(fixture.uplink.verified_tunnel_count(), 1);
    fixture.establish(0, 2);
    assert_eq!(fixture.drain_commands(), []);

    fixture.uplink.on_gateway_handover(0, 2, fixture.now);
    fixture.disconnect(0, 3, DisconnectReason::Unreachable, 0);
    assert_eq!(fixture.uplink.verified_tunnel_count(), 0);
}
