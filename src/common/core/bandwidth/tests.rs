use std::time::{Duration, Instant};

use proptest::{collection::vec, prelude::*};

use super::*;

#[test]
fn limits_are_parsed_and_normalized() {
    for (text, normalized) in [
        ("90Mbit", "90Mbit"),
        ("90 Mbit/s", "90Mbit"),
        ("90mbps", "90Mbit"),
        ("1500Kbit", "1.5Mbit"),
        ("0.064Mb/s", "64kbit"),
        ("1.000001Gbit", "1.000001Gbit"),
        ("none", "none"),
        (
            "inbound=1Gbit, outbound=20Mbit",
            "outbound=20Mbit,inbound=1Gbit",
        ),
        ("outbound=20Mbit,inbound=none", "outbound=20Mbit"),
        ("inbound=5Mbit", "inbound=5Mbit"),
    ] {
        let limit: BandwidthLimit = text.parse().unwrap();
        assert_eq!(limit.to_string(), normalized);
        assert_eq!(normalized.parse(), Ok(limit));
    }
    let limit: BandwidthLimit = "outbound=8Mbit".parse().unwrap();
    assert_eq!(
        TrafficDirection::ALL.map(|one| limit.bytes_per_second(one)),
        [Some(1_000_000), None]
    );
}

#[test]
fn ambiguous_limits_are_rejected() {
    let rates = [
        "", "90", "90M", "10MB/s", "10MBps", "Mbit", "0Mbit", "-1Mbit", "1kbit", "2000Gbit",
    ];
    let directions = [
        "up=1Mbit",
        "inbound=1Mbit,inbound=2Mbit",
        "1Mbit,inbound=2Mbit",
        "inbound=",
    ];
    for text in rates.into_iter().chain(directions) {
        assert!(text.parse::<BandwidthLimit>().is_err(), "{text}");
    }
}

/// Flows that request their next chunk as soon as the last one is granted.
struct Simulation {
    queue: FairQueue<usize>,
    now: Instant,
    /// Each flow's tag and chunk size.
    flows: Vec<(FlowTag, u64)>,
    /// The wire bytes granted to each flow.
    sent: Vec<u64>,
}

impl Simulation {
    fn new(rate: u64, chunks: &[u64]) -> Self {
        let now = Instant::now();
        let mut queue = FairQueue::new(now);
        queue.set_rate(Some(rate), now);
        let mut flows: Vec<_> = chunks
            .iter()
            .map(|chunk| (FlowTag::default(), *chunk))
            .collect();
        for (index, (tag, chunk)) in flows.iter_mut().enumerate() {
            queue.enqueue(tag, *chunk, index, now);
        }
        Self {
            queue,
            now,
            flows,
            sent: vec![0; chunks.len()],
        }
    }

    /// Waits until `lateness` after the next grant is due, and returns the flow that gets it.
    fn grant_next(&mut self, lateness: Duration) -> usize {
        let deadline = self.queue.next_deadline().unwrap();
        if deadline > self.now {
            self.now = deadline + lateness;
        }
        let index = self
            .queue
            .dequeue(self.now)
            .expect("a request is granted at its deadline");
        let wire_bytes = self.queue.take_usage(self.now).wire_bytes;
        if let Some((tag, chunk)) = self.flows.get_mut(index) {
            self.sent[index] += wire_bytes;
            self.queue.enqueue(tag, *chunk, index, self.now);
        }
        index
    }

    fn total(&self) -> u64 {
        self.sent.iter().sum()
    }
}

/// The index of a request that belongs to none of the simulation's flows.
const NEW_FLOW: usize = usize::MAX;

fn rates() -> impl Strategy<Value = u64> {
    (13u32..31, 0u64..8_000).prop_map(|(exponent, offset)| (1 << exponent) + offset)
}

fn bytes_in(rate: u64, period: Duration) -> u64 {
    (u128::from(rate) * period.as_nanos() / 1_000_000_000) as u64
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn no_interval_exceeds_rate_plus_burst(
        rate in rates(),
        chunks in vec(1u64..100_000, 1..8),
        lateness_ms in vec(0u64..50, 60),
    ) {
        let mut sim = Simulation::new(rate, &chunks);
        let mut starts = Vec::new();
        for lateness in lateness_ms {
            let before = sim.total();
            sim.grant_next(Duration::from_millis(lateness));
            starts.push((sim.now, before));
            for (at, sent) in &starts {
                prop_assert!(sim.total() - sent <= bytes_in(rate, sim.now - *at) + sim.queue.burst());
            }
        }
    }

    #[test]
    fn backlogged_flows_use_the_whole_rate_despite_late_timers(
        rate in rates(),
        chunks in vec(1u64..100_000, 1..8),
        lateness_ms in 0u64..3,
    ) {
        let mut sim = Simulation::new(rate, &chunks);
        let start = sim.now;
        for _ in 0..300 {
            sim.grant_next(Duration::from_millis(lateness_ms));
        }
        prop_assert!(sim.total() + sim.queue.burst() >= bytes_in(rate, sim.now - start));
    }

    #[test]
    fn flows_get_equal_shares_whatever_their_chunk_size(rate in rates(), chunks in vec(1u64..100_000, 2..8)) {
        let mut sim = Simulation::new(rate, &chunks);
        for _ in 0..500 {
            sim.grant_next(Duration::ZERO);
            let spread = sim.sent.iter().max().unwrap() - sim.sent.iter().min().unwrap();
            prop_assert!(spread <= 2 * wire_len(sim.queue.quantum()), "{:?}", sim.sent);
        }
    }

    #[test]
    fn small_request_overtakes_bulk_flows(rate in rates(), flows in 1usize..40, warm_up in 80usize..160) {
        let mut sim = Simulation::new(rate, &vec![u64::MAX; flows]);
        for _ in 0..warm_up {
            sim.grant_next(Duration::ZERO);
        }
        sim.queue.enqueue(&mut FlowTag::default(), 200, NEW_FLOW, sim.now);
        prop_assert_eq!(sim.grant_next(Duration::ZERO), NEW_FLOW);
    }

    #[test]
    fn new_flows_cannot_starve_a_bulk_flow(rate in rates(), chunk in 1_000u64..100_000) {
        let mut sim = Simulation::new(rate, &[u64::MAX]);
        let start = sim.now;
        let mut is_served = true;
        for _ in 0..3_000 {
            if is_served {
                sim.queue.enqueue(&mut FlowTag::default(), chunk, NEW_FLOW, sim.now);
            }
            is_served = sim.grant_next(Duration::ZERO) == NEW_FLOW;
        }
        prop_assert!(sim.total() >= bytes_in(rate, sim.now - start) / 5);
    }

    #[test]
    fn agents_together_use_exactly_the_limit(limit in rates(), agents in vec((0u64..150, 0u32..200), 1..8)) {
        let demands: Vec<_> =
            agents.iter().map(|&(percent, sessions)| Demand { rate: limit * percent / 100, sessions }).collect();
        let used = demands.iter().enumerate().map(|(index, own)| {
            let others = demands.iter().enumerate().filter(|(other, _)| *other != index);
            fair_share(limit, *own, others.map(|(_, demand)| *demand)).min(own.rate)
        });
        let used = used.sum::<u64>();
        let wanted = demands.iter().map(|demand| demand.rate).sum::<u64>();
        prop_assert!(used <= limit && used + 8 >= wanted.min(limit), "{} of {}", used, limit);
    }
}

#[test]
fn rate_change_applies_to_waiting_requests() {
    let mut sim = Simulation::new(100_000_000, &[u64::MAX; 2]);
    let start = sim.now;
    sim.queue.set_rate(Some(8_000), start);
    sim.grant_next(Duration::ZERO);
    assert_eq!((sim.total(), (sim.now - start).as_millis()), (1_514, 189));
    sim.queue.set_rate(None, sim.now);
    assert_eq!(std::iter::from_fn(|| sim.queue.dequeue(sim.now)).count(), 2);
}

#[test]
fn shares_follow_waiting_sessions() {
    let second = Duration::from_secs(1);
    let demand = |wire_bytes, waiting| {
        Demand::from_usage(
            QueueUsage {
                wire_bytes,
                waited: second * waiting,
            },
            second,
            1_000,
        )
    };
    assert_eq!(fair_share(1_000, demand(0, 0), []), 1_000);
    assert_eq!(
        fair_share(1_000, demand(500, 1), [demand(100, 0), demand(0, 0)]),
        900
    );
    assert_eq!(fair_share(1_000, demand(500, 3), [demand(500, 1)]), 750);
    assert_eq!(
        fair_share(1_000, demand(0, 0), [demand(1_000, 4)]),
        200,
        "an idle agent can start at once"
    );
    let greedy = Demand {
        rate: u64::MAX,
        sessions: u32::MAX,
    };
    assert_eq!(fair_share(1_010, demand(0, 0), [greedy]), 10);
}

#[test]
fn processes_divide_their_agents_rate_and_an_idle_one_keeps_little() {
    let idle = Demand::default();
    let busy = Demand {
        rate: 1,
        sessions: 3,
    };
    assert_eq!(process_share(9_000, idle, []), 9_000);
    assert_eq!(process_share(9_000, busy, [busy, busy]), 3_000);
    assert_eq!(process_share(9_000, busy, [idle]), 8_734);
    assert_eq!(process_share(9_000, idle, [busy]), 265);
}
