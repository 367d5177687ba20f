//! Injects random partitions, delays and crashes into the simulation.

use std::{sync::Arc, time::Duration};

use rand::{Rng, rngs::StdRng, seq::IndexedRandom};
use turmoil::Sim;

use super::host::SimHost;

pub(super) struct FaultInjector {
    rng: StdRng,
    names: Vec<String>,
    next: Duration,
    history: Vec<String>,
}

impl FaultInjector {
    pub(super) fn new(rng: StdRng, hosts: &[Arc<SimHost>]) -> Self {
        let names = hosts.iter().map(|host| host.name()).collect();
        Self { rng, names, next: Duration::ZERO, history: Vec::new() }
    }

    pub(super) fn describe_history(&self) -> String {
        self.history.join(", ")
    }

    /// Injects the next fault if it is due.
    pub(super) fn inject_if_due(&mut self, sim: &mut Sim<'_>, hosts: &[Arc<SimHost>]) {
        if sim.elapsed() < self.next {
            return;
        }
        self.next = sim.elapsed() + Duration::from_millis(self.rng.random_range(100..1_500));
        let host = hosts.choose(&mut self.rng).unwrap();
        let (one, other) = (host.name(), self.names.choose(&mut self.rng).unwrap().clone());
        let done = match self.rng.random_range(0..10) {
            0 => {
                self.other_hosts(&one).for_each(|other| sim.partition(one.as_str(), other));
                format!("{one} alone")
            }
            1 if one != other => {
                sim.partition_oneway(one.as_str(), other.as_str());
                format!("{one} not heard by {other}")
            }
            2 if one != other => {
                sim.partition(one.as_str(), other.as_str());
                format!("{one} and {other} apart")
            }
            3 => {
                let latency = Duration::from_millis(self.rng.random_range(5..80));
                sim.set_max_message_latency(latency);
                format!("up to {latency:?}")
            }
            4 | 5 if host.is_running() => {
                host.lose_power(&mut self.rng);
                sim.crash(one.as_str());
                format!("{one} dies")
            }
            4..=6 => match hosts.iter().find(|host| !host.is_running()) {
                Some(dead) => {
                    sim.bounce(dead.name());
                    format!("{} starts", dead.name())
                }
                None => return,
            },
            _ => {
                self.heal_partitions(sim);
                "all connected".to_owned()
            }
        };
        self.history.push(format!("{:.1} s {done}", sim.elapsed().as_secs_f64()));
    }

    /// Heals all partitions and restarts all crashed hosts.
    pub(super) fn heal_all(&mut self, sim: &mut Sim<'_>, hosts: &[Arc<SimHost>]) {
        self.heal_partitions(sim);
        sim.set_max_message_latency(Duration::from_millis(10));
        for host in hosts.iter().filter(|host| !host.is_running()) {
            sim.bounce(host.name());
        }
    }

    fn heal_partitions(&self, sim: &Sim<'_>) {
        for one in &self.names {
            self.other_hosts(one).for_each(|other| sim.repair(one.as_str(), other));
        }
    }

    fn other_hosts(&self, one: &str) -> impl Iterator<Item = &str> {
        self.names.iter().map(String::as_str).filter(move |other| *other != one)
    }
}
