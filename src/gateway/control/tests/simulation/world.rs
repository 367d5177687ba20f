//! The clock, the event queue, and the phases of one run.

use std::{
    collections::BTreeMap,
    env, fmt,
    hash::{DefaultHasher, Hasher},
    ops::Range,
};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use warren_core::id::GroupId;

use crate::{gateway::Gateway, oracle::Oracle, site::Agent, store::Store};

pub(crate) const GROUP: GroupId = GroupId::from_random(1);
/// How long faults are injected. This and all other times are in milliseconds.
const FAULT_PHASE_MS: u64 = 60_000;
/// How long the group may take to form, and to converge after the faults.
const CONVERGENCE_TIMEOUT_MS: u64 = 120_000;

type Event = Box<dyn FnOnce(&mut World)>;

pub(crate) struct World {
    pub(crate) now: u64,
    pub(crate) rng: StdRng,
    pub(crate) store: Store,
    pub(crate) gateways: Vec<Gateway>,
    /// The processes at the site. Those after the first `size` are clones.
    pub(crate) agents: Vec<Agent>,
    pub(crate) size: usize,
    pub(crate) oracle: Oracle,
    pub(crate) has_faults: bool,
    pub(crate) has_clients: bool,
    queue: BTreeMap<(u64, u64), Event>,
    events_scheduled: u64,
    is_tracing: bool,
    hasher: DefaultHasher,
    run: Run,
}

/// The result of one seed.
#[derive(Default)]
pub(crate) struct Run {
    pub(crate) violation: Option<String>,
    pub(crate) counts: BTreeMap<&'static str, u64>,
    /// Of the whole trace.
    pub(crate) digest: u64,
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let gateways = rng.random_range(1..=3);
        let size = [1, 2, 2, 2, 3, 3, 4, 5][rng.random_range(0..8)];
        Self::with_shape(rng, gateways, size)
    }

    pub(crate) fn with_shape(rng: StdRng, gateways: usize, size: usize) -> Self {
        Self {
            now: 0,
            rng,
            store: Store::default(),
            gateways: (0..gateways).map(|_| Gateway::new(0)).collect(),
            agents: (0..size).map(Agent::new).collect(),
            size,
            oracle: Oracle::default(),
            has_faults: false,
            has_clients: false,
            queue: BTreeMap::new(),
            events_scheduled: 0,
            is_tracing: env::var_os("WARREN_SIM_TRACE").is_some(),
            hasher: DefaultHasher::new(),
            run: Run::default(),
        }
    }

    pub(crate) fn run(mut self) -> Run {
        self.bootstrap();
        self.converge("form");
        self.has_faults = true;
        self.has_clients = true;
        self.start_faults();
        self.run_client();
        self.run_for(FAULT_PHASE_MS);
        self.finish()
    }

    /// Ends all faults, and checks that the group converges with every change that it should have.
    pub(crate) fn finish(mut self) -> Run {
        self.has_faults = false;
        self.has_clients = false;
        self.heal();
        self.converge("converge");
        let result = self.try_edit();
        self.check(result);
        self.converge("converge after the final edit");
        let result = self.oracle.check_final_config(&self.store.row.config);
        self.check(result);
        Run {
            digest: self.hasher.finish(),
            ..self.run
        }
    }

    /// Schedules an event after a random delay.
    pub(crate) fn after(&mut self, delay_ms: Range<u64>, event: impl FnOnce(&mut Self) + 'static) {
        let at = self.now + self.rng.random_range(delay_ms);
        self.at(at, event);
    }

    pub(crate) fn at(&mut self, at_ms: u64, event: impl FnOnce(&mut Self) + 'static) {
        self.events_scheduled += 1;
        self.queue
            .insert((at_ms, self.events_scheduled), Box::new(event));
    }

    /// Counts an event, and adds it to the trace.
    pub(crate) fn record(&mut self, event: &'static str, detail: fmt::Arguments<'_>) {
        *self.run.counts.entry(event).or_default() += 1;
        let line = format!("{:>7} {event}: {detail}", self.now);
        self.hasher.write(line.as_bytes());
        if self.is_tracing {
            println!("{line}");
        }
    }

    pub(crate) fn check(&mut self, result: Result<(), String>) {
        if let Err(violation) = result {
            self.run
                .violation
                .get_or_insert(format!("at {} ms: {violation}", self.now));
        }
    }

    pub(crate) fn run_for(&mut self, duration_ms: u64) {
        let end = self.now + duration_ms;
        while self.run.violation.is_none()
            && let Some(next) = self.queue.first_entry().filter(|next| next.key().0 <= end)
        {
            self.now = next.key().0;
            next.remove()(self);
        }
        self.now = end;
    }

    pub(crate) fn converge(&mut self, goal: &str) {
        let deadline = self.now + CONVERGENCE_TIMEOUT_MS;
        while self.run.violation.is_none() {
            self.run_for(1_000);
            match self.check_converged() {
                Ok(()) => return,
                Err(_) if self.now < deadline => {}
                Err(reason) => self.check(Err(format!("the group did not {goal}: {reason}"))),
            }
        }
    }

    fn check_converged(&self) -> Result<(), String> {
        let config = self.store.row.config.version();
        let voters = &self.store.row.site.membership.set;
        let is_in_sync = |agent: &Agent| {
            let report = agent.report();
            let is_connected = agent.uplinks.iter().all(|gateway| {
                self.gateways[*gateway]
                    .tunnels
                    .get(&agent.id)
                    .is_some_and(|tunnel| tunnel.report.as_ref() == Some(&report))
            });
            is_connected
                && report.has_quorum
                && [report.config, report.replicated_config] == [config; 2]
                && (report.epoch, &report.raft.voters) == (voters.epoch, &voters.voters)
        };
        if !self.agents.iter().all(is_in_sync) {
            let agents: Vec<_> = self.agents.iter().map(Agent::describe).collect();
            return Err(format!(
                "the store has {config:?} and {voters:?}, but: {agents:#?}"
            ));
        }
        if voters.voters.len() != self.size || self.oracle.has_open_edits() {
            return Err(format!("the store has {voters:?}, or an edit is open"));
        }
        (0..self.gateways.len()).try_for_each(|gateway| self.check_gateway_settled(gateway))
    }
}
