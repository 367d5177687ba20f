//! Injects faults at random times. Each run uses a random subset of the kinds, and its faults
//! overlap.

use std::sync::Arc;

use rand::{RngExt, seq::IndexedRandom};
use warren_control::{AgentReport, ReportedMembers};
use warren_core::{
    group::{membership::MemberInfo, signed_config::ConfigVersion, view::MembershipRole},
    id::AgentId,
};

use crate::{
    gateway::{Gateway, Tunnel},
    site::{Agent, Disk},
    world::World,
};

const ROGUE: AgentId = AgentId::from_random(99);

#[derive(Debug, Clone, Copy)]
enum Fault {
    StoreDown,
    StoreSlow,
    StoreStalled,
    StoreRestored,
    GatewayCrash,
    HotRestart,
    GatewayCutOff,
    ClockSkew,
    AgentCrash,
    /// All agents but one crash, and return together.
    MajorityLost,
    AgentIsolated,
    UplinkCut,
    AgentRestored,
    AgentWiped,
    SiteRestored,
    /// The store and every gateway go back together, as in a recovery from a disaster.
    CloudRestored,
    /// So do all agents but one, which is down for a while. The two sides then have to be merged.
    Fork,
    Clone,
    Rogue,
}

const FAULTS: [Fault; 19] = [
    Fault::StoreDown,
    Fault::StoreSlow,
    Fault::StoreStalled,
    Fault::StoreRestored,
    Fault::GatewayCrash,
    Fault::HotRestart,
    Fault::GatewayCutOff,
    Fault::ClockSkew,
    Fault::AgentCrash,
    Fault::MajorityLost,
    Fault::AgentIsolated,
    Fault::UplinkCut,
    Fault::AgentRestored,
    Fault::AgentWiped,
    Fault::SiteRestored,
    Fault::CloudRestored,
    Fault::Fork,
    Fault::Clone,
    Fault::Rogue,
];

impl Fault {
    const fn loses_state(self) -> bool {
        matches!(
            self,
            Self::StoreRestored
                | Self::AgentRestored
                | Self::AgentWiped
                | Self::SiteRestored
                | Self::CloudRestored
                | Self::Fork
                | Self::Clone
        )
    }
}

impl World {
    pub(crate) fn start_faults(&mut self) {
        self.store.backup = self.store.row.clone();
        self.agents
            .iter_mut()
            .for_each(|agent| agent.backup = agent.disk.clone());
        // The strictest invariants hold only while nothing goes back in time.
        let keeps_state = self.rng.random_bool(0.3);
        let kinds = FAULTS
            .into_iter()
            .filter(|fault| !(keeps_state && fault.loses_state()) && self.rng.random_bool(0.5))
            .collect();
        self.run_faults(kinds);
    }

    /// Ends all faults.
    pub(crate) fn heal(&mut self) {
        self.record("heal", format_args!(""));
        self.store.is_down = false;
        self.store.is_slow = false;
        self.store.is_stalled = false;
        self.remove_clone();
        self.remove_rogue();
        for index in 0..self.gateways.len() {
            self.gateways[index].is_cut_off = false;
            self.start_gateway(index);
        }
        for process in 0..self.size {
            self.agents[process].is_running = true;
            self.agents[process].partition = 0;
            if self.agents[process].uplinks.is_empty() {
                self.choose_uplinks(process);
            }
        }
    }

    pub(crate) fn excuse_edits_without_copy(&mut self) {
        if !self.oracle.has_store_lost_commits {
            return;
        }
        let at_gateways = self
            .gateways
            .iter()
            .map(|gateway| &**gateway.controller.config());
        let at_agents = self.agents.iter().map(|agent| &*agent.disk.config);
        let copies: Vec<_> = at_gateways
            .chain(at_agents)
            .chain([&*self.store.row.config])
            .collect();
        for _ in 0..self.oracle.excuse_edits_not_in(&copies) {
            self.record("edit without any copy", format_args!(""));
        }
    }

    fn run_faults(&mut self, kinds: Vec<Fault>) {
        if !self.has_faults {
            return;
        }
        if self.rng.random_bool(0.15) {
            self.store.backup = self.store.row.clone();
        }
        for agent in &mut self.agents {
            if self.rng.random_bool(0.15) {
                agent.backup = agent.disk.clone();
            }
        }
        if let Some(fault) = kinds.choose(&mut self.rng) {
            self.inject(*fault);
            self.excuse_edits_without_copy();
        }
        self.after(0..6_000, move |world| world.run_faults(kinds));
    }

    fn inject(&mut self, fault: Fault) {
        let gateway = self.rng.random_range(0..self.gateways.len());
        let process = self.rng.random_range(0..self.size);
        self.record(
            "fault",
            format_args!("{fault:?} (gateway {gateway}, process {process})"),
        );
        match fault {
            Fault::StoreDown => self.toggle(move |world, is_on| world.store.is_down = is_on),
            Fault::StoreSlow => self.toggle(move |world, is_on| world.store.is_slow = is_on),
            Fault::StoreStalled => self.toggle(move |world, is_on| world.store.is_stalled = is_on),
            Fault::HotRestart => self.hot_restart(gateway),
            Fault::GatewayCutOff => {
                self.toggle(move |world, is_on| world.gateways[gateway].is_cut_off = is_on)
            }
            Fault::AgentIsolated => {
                let partition = self.rng.random_range(1..=2);
                self.toggle(move |world, is_on| {
                    world.agents[process].partition = if is_on { partition } else { 0 }
                });
            }
            Fault::ClockSkew => {
                self.gateways[gateway].clock_skew_ms = self.rng.random_range(-600_000..600_000)
            }
            Fault::StoreRestored => self.restore_store(),
            Fault::GatewayCrash => self.crash_gateway(gateway),
            Fault::CloudRestored => {
                (0..self.gateways.len()).for_each(|gateway| self.crash_gateway(gateway));
                self.restore_store();
            }
            Fault::Fork => {
                self.crash_agent(process);
                for other in (0..self.size).filter(|other| *other != process) {
                    self.replace_disk(other, self.agents[other].backup.clone());
                }
                self.inject(Fault::CloudRestored);
            }
            Fault::UplinkCut => {
                self.close_tunnels(process, true);
                self.agents[process].uplinks.clear();
                self.later(move |world| world.choose_uplinks(process));
            }
            Fault::AgentCrash => self.crash_agent(process),
            Fault::MajorityLost => self.toggle(move |world, is_on| {
                for other in (0..world.size).filter(|other| *other != process) {
                    if is_on {
                        world.stop_agent(other)
                    } else {
                        world.agents[other].is_running = true
                    }
                }
            }),
            Fault::AgentRestored => self.replace_disk(process, self.agents[process].backup.clone()),
            Fault::AgentWiped => self.replace_disk(process, Disk::default()),
            Fault::SiteRestored => (0..self.size).for_each(|process| {
                self.replace_disk(process, self.agents[process].backup.clone())
            }),
            Fault::Clone if self.agents.len() == self.size => self.start_clone(process),
            Fault::Clone => self.remove_clone(),
            Fault::Rogue => self.connect_rogue(gateway),
        }
    }

    fn toggle(&mut self, set: impl Fn(&mut Self, bool) + 'static) {
        set(self, true);
        self.later(move |world| set(world, false));
    }

    /// Ends a fault, soon or after every timeout has expired.
    fn later(&mut self, end: impl FnOnce(&mut Self) + 'static) {
        let duration_ms = if self.rng.random_bool(0.6) {
            0..3_000
        } else {
            3_000..30_000
        };
        self.after(duration_ms, |world| {
            if world.has_faults {
                end(world);
            }
        });
    }

    pub(crate) fn restore_store(&mut self) {
        self.oracle.has_store_lost_commits = true;
        self.store.row = self.store.backup.clone();
        // A store does not recognize every restore.
        self.store.row.awaits_report |= self.rng.random_bool(0.5);
        self.on_store_changed();
    }

    pub(crate) fn crash_gateway(&mut self, index: usize) {
        self.oracle.on_gateway_crashed(index);
        let Gateway {
            boot,
            is_cut_off,
            clock_skew_ms,
            ..
        } = self.gateways[index];
        let mut stopped = Gateway::new(boot + 1);
        stopped.is_running = false;
        stopped.is_cut_off = is_cut_off;
        stopped.clock_skew_ms = clock_skew_ms;
        self.gateways[index] = stopped;
        self.later(move |world| world.start_gateway(index));
    }

    /// The successor starts from its predecessor's view, whose writes may still be on their way.
    fn hot_restart(&mut self, index: usize) {
        let Some(view) = self.gateways[index].view.take() else {
            return;
        };
        self.record("hot restart", format_args!("gateway {index}"));
        self.crash_gateway(index);
        self.start_gateway(index);
        self.gateways[index].view = Some(view.clone());
        self.update(self.gateway_ref(index), |controller, _| {
            controller.on_loaded(view)
        });
    }

    fn start_gateway(&mut self, index: usize) {
        if !std::mem::replace(&mut self.gateways[index].is_running, true) {
            self.run_sync_loop(self.gateway_ref(index));
        }
    }

    fn crash_agent(&mut self, process: usize) {
        self.stop_agent(process);
        self.later(move |world| world.agents[process].is_running = true);
    }

    fn stop_agent(&mut self, process: usize) {
        let is_silent = self.rng.random_bool(0.3);
        self.close_tunnels(process, is_silent);
        self.agents[process].is_running = false;
        self.agents[process].leader = None;
    }

    pub(crate) fn replace_disk(&mut self, process: usize, disk: Disk) {
        self.oracle.has_site_lost_state = true;
        self.crash_agent(process);
        self.agents[process].disk = disk;
    }

    fn start_clone(&mut self, process: usize) {
        self.oracle.has_site_lost_state = true;
        let mut clone: Agent = self.agents[process].clone();
        clone.is_running = true;
        clone.leader = None;
        clone.partition = self.rng.random_range(0..=2);
        self.agents.push(clone);
        self.choose_uplinks(self.size);
    }

    fn remove_clone(&mut self) {
        if self.agents.len() > self.size {
            self.close_tunnels(self.size, false);
            self.agents.pop();
            self.excuse_edits_without_copy();
        }
    }

    /// Connects an agent that is no member, and claims to lead the group with a later config.
    fn connect_rogue(&mut self, index: usize) {
        let gateway = self.gateway_ref(index);
        if !self.is_running(gateway) {
            return;
        }
        let number = *[1, 2_000_000, u64::MAX].choose(&mut self.rng).unwrap();
        let voter = Box::new(MemberInfo {
            role: Some(MembershipRole::Voter),
            ..MemberInfo::default()
        });
        let config = ConfigVersion {
            revision: number,
            id: 1,
        };
        let report = AgentReport {
            epoch: number,
            applied: number,
            has_quorum: true,
            leader: Some(ROGUE),
            members: ReportedMembers::new(Arc::new([(ROGUE, voter)].into())),
            config,
            replicated_config: config,
            ..self.agents[0].report()
        };
        let tunnel = Tunnel {
            process: None,
            opened_ms: self.now,
            silent_since_ms: None,
            report: Some(report),
            first_config: Arc::default(),
        };
        self.gateways[index].tunnels.insert(ROGUE, tunnel);
        self.update(gateway, |_, _| ());
    }

    fn remove_rogue(&mut self) {
        for index in 0..self.gateways.len() {
            if self.gateways[index].tunnels.remove(&ROGUE).is_some() {
                self.update(self.gateway_ref(index), |_, _| ());
            }
        }
    }
}
