//! Injects random partitions, delays, crashes, hot restarts, rollbacks and clones into the
//! simulation.

use std::{sync::Arc, time::Duration};

use rand::{RngExt, rngs::StdRng, seq::IndexedRandom};
use turmoil::Sim;

use super::host::{SimHost, SimSite};

/// The faults of one run, in addition to partitions and delays.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FaultPlan {
    Crashes,
    /// Crashes and cut uplinks that last long enough for a tie-break.
    TieBreaks,
    /// Crashes. Partitioned peers use the relay, and the partitions never heal.
    Relay,
    /// Crashes, and one member is restored from a backup or loses its log.
    RollbackOne,
    /// Crashes, and all members are restored from backups of different ages.
    RollbackAll,
    /// A copy of one member runs at another address for a while.
    Clone,
}

impl FaultPlan {
    /// Each plan with the group sizes that it runs on.
    pub(super) const ALL: [(Self, u64); 12] = [
        (Self::Crashes, 5),
        (Self::Crashes, 3),
        (Self::TieBreaks, 2),
        (Self::TieBreaks, 2),
        (Self::Relay, 3),
        (Self::Relay, 2),
        (Self::RollbackOne, 3),
        (Self::RollbackOne, 2),
        (Self::RollbackAll, 3),
        (Self::RollbackAll, 2),
        (Self::Clone, 3),
        (Self::Clone, 2),
    ];

    /// How long faults are injected, in simulated time.
    pub(super) const fn duration(self) -> Duration {
        Duration::from_secs(if matches!(self, Self::TieBreaks) {
            30
        } else {
            10
        })
    }
}

pub(super) struct FaultInjector {
    rng: StdRng,
    plan: FaultPlan,
    site: Arc<SimSite>,
    hosts: Vec<Arc<SimHost>>,
    /// The latest backup of each host's disk.
    backups: Vec<Vec<u8>>,
    clone: Option<Arc<SimHost>>,
    /// The number of faults that are left before the plan's rollback or clone.
    countdown: Option<u32>,
    next: Duration,
    history: Vec<String>,
}

impl FaultInjector {
    pub(super) fn new(
        mut rng: StdRng,
        plan: FaultPlan,
        site: Arc<SimSite>,
        hosts: Vec<Arc<SimHost>>,
    ) -> Self {
        let backups = hosts.iter().map(|host| host.back_up()).collect();
        let countdown = Some(rng.random_range(2..7));
        Self {
            rng,
            plan,
            site,
            hosts,
            backups,
            clone: None,
            countdown,
            next: Duration::ZERO,
            history: Vec::new(),
        }
    }

    pub(super) fn describe_history(&self) -> String {
        self.history.join(", ")
    }

    /// Injects the next fault if it is due.
    pub(super) fn inject_if_due(&mut self, sim: &mut Sim<'_>) {
        self.hosts.iter().for_each(|host| host.finish_handover(sim));
        if sim.elapsed() < self.next {
            return;
        }
        let longest_ms = if self.plan == FaultPlan::TieBreaks {
            7_000
        } else {
            1_500
        };
        self.next = sim.elapsed() + Duration::from_millis(self.rng.random_range(100..longest_ms));
        let index = self.rng.random_range(0..self.hosts.len());
        let is_due = self.countdown == Some(0);
        self.countdown = self.countdown.and_then(|left| left.checked_sub(1));
        let done = match self.plan {
            FaultPlan::RollbackOne if is_due => self.roll_back_one(sim, index),
            FaultPlan::RollbackAll if is_due => self.roll_back_all(sim),
            FaultPlan::Clone if is_due => self.start_clone(sim, index),
            _ => {
                if self.rng.random_bool(0.3) {
                    self.backups[index] = self.hosts[index].back_up();
                }
                self.inject_common_fault(sim, index)
            }
        };
        self.history
            .push(format!("{:.1} s {done}", sim.elapsed().as_secs_f64()));
    }

    /// Ends all faults and restarts all crashed hosts.
    pub(super) fn heal_all(&mut self, sim: &mut Sim<'_>) {
        if let Some(clone) = self.clone.take() {
            clone.crash(sim, &mut self.rng);
        }
        if self.plan != FaultPlan::Relay {
            self.heal_partitions(sim);
        }
        sim.set_max_message_latency(Duration::from_millis(10));
        self.hosts.iter().for_each(|host| host.force_handover(sim));
        self.hosts
            .iter()
            .filter(|host| !host.is_running())
            .for_each(|host| host.restart(sim));
    }

    fn inject_common_fault(&mut self, sim: &mut Sim<'_>, index: usize) -> String {
        let host = self.hosts[index].clone();
        let one = host.name();
        let other = self.hosts.choose(&mut self.rng).unwrap().name();
        let is_tie_break = self.plan == FaultPlan::TieBreaks;
        match self.rng.random_range(0..10) {
            0 => {
                self.isolate(sim, &one);
                format!("{one} alone")
            }
            1 | 7 if is_tie_break => {
                self.isolate(sim, &one);
                self.site.gateway.cut_uplink(host.agent());
                format!("{one} alone and without uplink")
            }
            3 if is_tie_break => {
                self.site.gateway.cut_uplink(host.agent());
                format!("{one} without uplink")
            }
            1 if one != other && self.plan != FaultPlan::Relay => {
                sim.partition_oneway(one.as_str(), other.as_str());
                format!("{one} not heard by {other}")
            }
            1 | 2 if one != other => {
                self.partition(sim, &one, &other);
                format!("{one} and {other} apart")
            }
            3 => {
                let latency = Duration::from_millis(self.rng.random_range(5..80));
                sim.set_max_message_latency(latency);
                format!("up to {latency:?}")
            }
            4 | 5 if host.is_running() && self.plan != FaultPlan::Clone => {
                host.crash(sim, &mut self.rng);
                format!("{one} dies")
            }
            9 if host.is_running() => {
                let fails_after = self
                    .rng
                    .random_bool(0.5)
                    .then(|| Duration::from_millis(self.rng.random_range(0..2_000)));
                host.start_handover(fails_after);
                format!("{one} hands over, failing after {fails_after:?}")
            }
            4..=6 => match self.hosts.iter().find(|host| !host.is_running()) {
                Some(dead) => {
                    dead.restart(sim);
                    format!("{} starts", dead.name())
                }
                None => "nothing".to_owned(),
            },
            _ => {
                self.heal_partitions(sim);
                "all connected".to_owned()
            }
        }
    }

    fn roll_back_one(&mut self, sim: &mut Sim<'_>, index: usize) -> String {
        // After a tie-break, this member may be the only voter.
        if self.site.gateway.grants_issued() > 0 {
            self.site.oracle.allow_forks();
        }
        let is_lost = self.rng.random_bool(0.3);
        let backup = if is_lost {
            Vec::new()
        } else {
            self.backups[index].clone()
        };
        self.hosts[index].restore(sim, backup);
        format!(
            "{} {}",
            self.hosts[index].name(),
            if is_lost {
                "loses its log"
            } else {
                "is restored"
            }
        )
    }

    fn roll_back_all(&self, sim: &mut Sim<'_>) -> String {
        self.site.oracle.allow_forks();
        self.hosts
            .iter()
            .zip(&self.backups)
            .for_each(|(host, backup)| host.restore(sim, backup.clone()));
        "all are restored".to_owned()
    }

    fn start_clone(&mut self, sim: &mut Sim<'_>, index: usize) -> String {
        // Both copies can lead, or complete a quorum with different members.
        self.site.oracle.allow_forks();
        let original = self.hosts[index].name();
        self.clone = Some(self.hosts[index].start_clone(sim));
        // Peers accept the clone's address only while they cannot reach the original.
        if self.rng.random_bool(0.7) {
            self.isolate(sim, &original);
            self.next = sim.elapsed() + Duration::from_secs(4);
        }
        format!("{original} is cloned")
    }

    fn isolate(&self, sim: &Sim<'_>, one: &str) {
        let others = self
            .hosts
            .iter()
            .map(|host| host.name())
            .filter(|other| other != one);
        others.for_each(|other| self.partition(sim, one, &other));
    }

    fn partition(&self, sim: &Sim<'_>, one: &str, other: &str) {
        sim.partition(one, other);
        if self.plan == FaultPlan::Relay {
            self.site.relayed.add(one, other);
        }
    }

    fn heal_partitions(&self, sim: &Sim<'_>) {
        for (index, one) in self.hosts.iter().enumerate() {
            self.hosts[..index]
                .iter()
                .for_each(|other| sim.repair(one.name(), other.name()));
        }
        self.site.relayed.clear();
        self.site.gateway.repair_uplinks();
    }
}
