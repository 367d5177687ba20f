//! One simulation run: random application traffic, a reconnecting agent and injected network
//! faults.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::{
    network::{AGENT, LinkShape, SIDES, SimNetwork},
    oracle::{HEALTHY_AFTER, RunStats},
    session_record::SessionRecord,
};
use crate::{frame::CloseReason, machine::Config};

const STEPS: usize = 140;
const MAX_SLOTS: u16 = 4;
const MS: Duration = Duration::from_millis(1);

pub(super) struct BundleSimulation {
    pub(super) seed: u64,
    pub(super) net: SimNetwork,
    pub(super) sessions: BTreeMap<u64, SessionRecord>,
    /// When a tunnel was last observed to be healthy.
    pub(super) last_healthy_at: Option<Instant>,
    /// When the network was last disturbed.
    pub(super) disturbed_at: Option<Instant>,
    /// Limits are so small that opens may be rejected.
    pub(super) has_tight_limits: bool,
    pub(super) restarted: bool,
    pub(super) stats: RunStats,
    pub(super) rng: StdRng,
    pub(super) next_id: u64,
    /// For each slot, when the agent reconnects.
    redials: Vec<Option<Instant>>,
    /// Nothing connects before this time.
    outage_until: Option<Instant>,
    /// When each stalled pipe resumes, keyed by link and writing side.
    stall_ends: BTreeMap<(usize, usize), Instant>,
    max_redial_delay: Duration,
    /// The probability of a fault in each step.
    fault_probability: f64,
    /// The run is ending, and the applications no longer delay anything.
    pub(super) winding_down: bool,
}

impl BundleSimulation {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let has_tight_limits = rng.random_bool(0.2);
        let mut config = || Config {
            initial_window: rng.random_range(4096..40_000),
            max_window: 100_000,
            max_frame: rng.random_range(1024..20_000),
            max_send_queue: rng.random_range(2000..50_000),
            budget: if has_tight_limits {
                rng.random_range(20_000..200_000)
            } else {
                64 << 20
            },
            max_sessions: if has_tight_limits { 6 } else { 1000 },
            ..Config::default()
        };
        let mut net = SimNetwork::new([config(), config()], seed);
        net.shape = LinkShape {
            max_chunk: [30, 700, 1400, 64 << 10][rng.random_range(0..4)],
            max_batch: rng.random_range(1000..128 << 10),
            max_in_flight: rng.random_range(2000..300_000),
            delay_probability: [0.0, 0.05, 0.5][rng.random_range(0..3)],
        };
        let slots = rng.random_range(1..=MAX_SLOTS);
        let max_redial_delay = Duration::from_millis([50, 500, 5000][rng.random_range(0..3)]);
        let fault_probability = [0.01, 0.03, 0.1][rng.random_range(0..3)];
        let next_id = rng.random_range(1..100);
        Self {
            seed,
            net,
            sessions: BTreeMap::new(),
            last_healthy_at: None,
            disturbed_at: None,
            has_tight_limits,
            restarted: false,
            stats: RunStats::default(),
            rng,
            next_id,
            redials: vec![None; slots.into()],
            outage_until: None,
            stall_ends: BTreeMap::new(),
            max_redial_delay,
            fault_probability,
            winding_down: false,
        }
    }

    pub(super) fn run(mut self) -> RunStats {
        for _ in 0..STEPS {
            self.step();
        }
        match self.seed % 16 {
            0 => self.finish_with_outage(),
            1 => self.finish_with_restart(),
            _ => self.finish_with_recovery(),
        }
        self.assert_final_invariants();
        self.stats
    }

    fn step(&mut self) {
        if self.rng.random_bool(self.fault_probability) {
            self.inject_fault();
        }
        match self.rng.random_range(0..100) {
            0..10 => self.open_session(),
            10..40 => self.write_random(),
            40..70 => self.read_random(),
            70..75 => self.finish_random(),
            75..76 => self.abort_random(),
            76..86 => {
                self.net.run_round();
            }
            _ => {
                let long = self.rng.random_bool(0.1);
                let max = if long { 4000 } else { 150 };
                let time = Duration::from_millis(self.rng.random_range(0..max));
                self.advance_time(time);
            }
        }
        self.process_events();
    }

    /// Advances the clock in small steps, while the agent reconnects and stalls end.
    fn advance_time(&mut self, time: Duration) {
        let end = self.net.now + time;
        while self.net.now < end {
            self.update_network();
            let step = (end - self.net.now).min(250 * MS);
            self.net.advance_time(step);
            self.process_events();
            self.record_network_health();
        }
    }

    fn update_network(&mut self) {
        let now = self.net.now;
        self.stall_ends.retain(|(link, writer), at| {
            let heals = *at <= now;
            if heals {
                self.net.links[*link].pipes[*writer].unstall(now);
            }
            !heals
        });
        if self.outage_until.is_some_and(|until| until > now) {
            return;
        }
        for slot in 0..self.redials.len() {
            let held = (0..self.net.links.len()).any(|link| {
                usize::from(self.net.links[link].slot) == slot && self.net.is_attached(AGENT, link)
            });
            if held {
                self.redials[slot] = None;
                continue;
            }
            let wait = self.max_redial_delay.mul_f64(self.rng.random());
            if *self.redials[slot].get_or_insert(now + wait) <= now {
                self.redials[slot] = None;
                self.dial(slot as u16);
            }
        }
    }

    fn dial(&mut self, slot: u16) {
        let mut ms = |max: u64| Duration::from_millis(self.rng.random_range(0..max));
        let latency = [ms(40), ms(40)];
        let joins_after = [ms(20), ms(20)];
        self.stats.tunnels += 1;
        self.net.dial(slot, latency, joins_after);
    }

    /// Updates `last_healthy_at` and `disturbed_at`.
    fn record_network_health(&mut self) {
        let now = self.net.now;
        let links = 0..self.net.links.len();
        if links
            .clone()
            .any(|link| self.net.is_healthy(link, HEALTHY_AFTER))
        {
            self.last_healthy_at = Some(now);
        }
        let is_impaired = |link: usize| {
            let held = SIDES.map(|side| self.net.is_attached(side, link));
            let flows = !self.net.links[link]
                .pipes
                .iter()
                .any(|pipe| pipe.is_impaired());
            held[0] != held[1] || (held[0] && !flows)
        };
        let none_flows = !links
            .clone()
            .any(|link| self.net.is_healthy(link, Duration::ZERO));
        if none_flows || links.into_iter().any(is_impaired) {
            self.disturbed_at = Some(now);
        }
    }

    fn inject_fault(&mut self) {
        let held = |link: &usize| SIDES.iter().any(|side| self.net.is_attached(*side, *link));
        let links: Vec<usize> = (0..self.net.links.len()).filter(held).collect();
        if links.is_empty() {
            return;
        }
        self.disturbed_at = Some(self.net.now);
        let link = links[self.rng.random_range(0..links.len())];
        let later = |rng: &mut StdRng| {
            let ms =
                [0, 0, rng.random_range(0..300), rng.random_range(0..9000)][rng.random_range(0..4)];
            if rng.random_bool(0.8) {
                Some(Duration::from_millis(ms))
            } else {
                None
            }
        };
        match self.rng.random_range(0..20) {
            0..8 => {
                let detected_after = [later(&mut self.rng), later(&mut self.rng)];
                self.net.break_link(link, detected_after);
            }
            8..14 => {
                let heals =
                    self.net.now + Duration::from_millis(self.rng.random_range(100..12_000));
                let writers = [0..1, 1..2, 0..2][self.rng.random_range(0..3)].clone();
                for writer in writers {
                    self.net.links[link].pipes[writer].stall();
                    self.stall_ends.insert((link, writer), heals);
                }
            }
            14..18 => {
                let resumable = [
                    CloseReason::ConnectionLost,
                    CloseReason::Fenced,
                    CloseReason::Recycled,
                ];
                let reason = if self.rng.random_bool(0.8) {
                    resumable[self.rng.random_range(0..3)]
                } else {
                    CloseReason::ALL[self.rng.random_range(0..CloseReason::ALL.len())]
                };
                let side = self.rng.random_range(0..2);
                self.net.close(side, link, reason);
            }
            18 => {
                // Break the link within the next 300 bytes of each direction.
                let [a, b] = [0, 1].map(|writer| self.net.links[link].pipes[writer].arrived());
                let more = self.rng.random_range(0..300);
                let other = self.rng.random_range(0..300);
                self.net.links[link].pipes[0].limit_delivery(a + more);
                self.net.links[link].pipes[1].limit_delivery(b + other);
                for side in SIDES {
                    self.net.links[link].ends[side].detects_loss_at =
                        later(&mut self.rng).map(|after| self.net.now + after);
                }
            }
            _ => {
                let long = self.rng.random_bool(0.15);
                let max = if long { 60_000 } else { 15_000 };
                let until = self.net.now + Duration::from_millis(self.rng.random_range(500..max));
                self.outage_until = Some(until);
                for link in links {
                    for writer in SIDES {
                        self.net.links[link].pipes[writer].stall();
                        self.stall_ends.insert((link, writer), until);
                    }
                }
            }
        }
    }
}

/// The three ways to end a run, and the final checks.
impl BundleSimulation {
    /// Repairs the network, then lets all applications finish and read to EOF.
    fn finish_with_recovery(&mut self) {
        self.winding_down = true;
        self.outage_until = None;
        self.max_redial_delay = 50 * MS;
        let now = self.net.now;
        self.stall_ends.values_mut().for_each(|at| *at = now);
        for _ in 0..2000 {
            for side in SIDES {
                self.usable_sessions(side)
                    .into_iter()
                    .for_each(|id| self.finish_session(side, id));
            }
            self.read_all();
            self.advance_time(100 * MS);
            if !self.is_anything_held() {
                break;
            }
        }
        // Dead tunnels are detected, and the last frames are sent.
        self.advance_time(10_000 * MS);
    }

    /// Reads from every session that is not blocked.
    fn read_all(&mut self) {
        for side in SIDES {
            for id in self.usable_sessions(side) {
                while !self.sessions[&id].views[side].read_blocked
                    && self.read(side, id, usize::MAX)
                {}
            }
        }
        self.process_events();
    }

    /// Breaks all links and lets the parked sessions expire.
    fn finish_with_outage(&mut self) {
        self.winding_down = true;
        self.outage_until = Some(self.net.now + Duration::from_secs(1000));
        for link in 0..self.net.links.len() {
            self.net.break_link(link, [Some(Duration::ZERO); 2]);
        }
        self.advance_time(46_000 * MS);
        self.read_all();
    }

    /// Tells each process that the other has restarted.
    fn finish_with_restart(&mut self) {
        self.winding_down = true;
        self.restarted = true;
        self.outage_until = Some(self.net.now + Duration::from_secs(1000));
        // A tunnel that has not joined would belong to the new process.
        for link in 0..self.net.links.len() {
            if SIDES.iter().any(|side| self.net.key(*side, link).is_none()) {
                self.net.break_link(link, [Some(Duration::ZERO); 2]);
            }
        }
        self.net.run_until_idle();
        self.process_events();
        for side in SIDES {
            let now = self.net.now;
            self.net.hosts[side].bundle.handle_peer_restart(now);
            self.net.collect_parked_events(side);
            assert_eq!(
                self.net.hosts[side].bundle.parked_count(),
                0,
                "seed {} side {side}",
                self.seed
            );
        }
        self.advance_time(2000 * MS);
        self.read_all();
    }

    fn is_anything_held(&self) -> bool {
        self.sessions
            .values()
            .any(|record| record.views.iter().any(|view| view.held))
    }

    /// Asserts that every session either completed or was aborted, and that neither process leaked
    /// anything.
    fn assert_final_invariants(&mut self) {
        let seed = self.seed;
        for record in self.sessions.values() {
            let is_complete = record.is_complete();
            assert!(
                is_complete || record.is_aborted(),
                "seed {seed}: neither complete nor aborted\n{record:#?}"
            );
            let waits = record.views.iter().any(|view| view.write_blocked);
            assert!(
                !is_complete || !waits,
                "seed {seed}: a writer was never woken\n{record:#?}"
            );
            assert!(
                record.views.iter().all(|view| !view.held),
                "seed {seed}: never released\n{record:#?}"
            );
            let silent = !record.lost_before_data || record.views[AGENT].read == 0;
            assert!(
                silent,
                "seed {seed} session {}: delivered though lost",
                record.id
            );
            self.stats.completed += u64::from(is_complete);
        }
        for side in SIDES {
            let left = self.net.leaked_resources(side);
            assert!(left.is_empty(), "seed {seed} side {side}: left {left:?}");
        }
    }
}
