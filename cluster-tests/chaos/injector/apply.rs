//! Applies and reverts each kind of fault.

use std::{path::Path, time::Duration};

use warren_testkit::faults::relay::{CloseMode, Direction};

use super::{ActiveFault, FaultInjector, FaultPhase};
use crate::{
    chaos::{
        admin_worker::{AdminAction, AdminState},
        backups,
        cluster::TemporaryAgent,
    },
    cluster::fault::Fault,
};

impl FaultInjector<'_> {
    /// Applies a fault that needs no admin action.
    pub(super) fn apply_fault(&mut self, active: &mut ActiveFault) {
        let ids = active
            .victims
            .iter()
            .map(|&index| self.cluster.site.agents[index].id.clone())
            .collect();
        active.entry = Some(self.ledger.record_start(active.fault, ids, self.now()));
        for &index in &active.victims {
            let agent = &mut self.cluster.site.agents[index];
            let relays = &self.cluster.relays[index];
            match active.fault {
                fault if fault.kills_members() => agent.process.kill(),
                Fault::Terminate(_) => agent.process.terminate(),
                Fault::Freeze(_) => agent.process.freeze(),
                Fault::Upgrade(_) => agent.process.request_upgrade(),
                Fault::Reload(_) => agent.process.send_sighup(),
                Fault::Cut(_, end) => relays.tunnels.cut(end),
                Fault::BlackHole(_, directions) => {
                    relays.tunnels.black_hole(directions.directions())
                }
                Fault::Isolate(_) => relays.tunnels.black_hole(&Direction::BOTH),
                Fault::Refuse(_) => {
                    relays.tunnels.refuse_connections();
                    relays.tunnels.cut(CloseMode::Reset);
                }
                Fault::Delay(_, delay) => relays.tunnels.set_delay(delay),
                Fault::PeerBlackHole(_, directions) => {
                    relays.peers.black_hole(directions.directions())
                }
                Fault::PeerCut(_, end) => relays.peers.cut(end),
                Fault::PeerDelay(_, delay) => relays.peers.set_delay(delay),
                _ => {}
            }
        }
        match active.fault {
            Fault::PeerPartition | Fault::Isolate(_) => {
                self.cluster
                    .relays
                    .iter()
                    .for_each(|relays| relays.peers.black_hole(&Direction::BOTH));
            }
            Fault::Duplicate(_) => self.cluster.start_clone(active.victims[0]),
            Fault::KillGateway | Fault::RestoreGateway => self.cluster.site.kill_gateway(),
            Fault::TerminateGateway => self.cluster.site.gateway.terminate(),
            Fault::FreezeGateway => self.cluster.site.gateway.freeze(),
            Fault::UpgradeGateway => self.cluster.site.gateway.request_upgrade(),
            _ => {}
        }
        active.phase = FaultPhase::ActiveUntil(self.now() + active.duration);
    }

    /// Reverts an expired fault.
    pub(super) fn revert_fault(&mut self, active: &mut ActiveFault) {
        for &index in &active.victims {
            let agent = &self.cluster.site.agents[index];
            let relays = &self.cluster.relays[index];
            match active.fault {
                Fault::Freeze(_) => agent.process.thaw(),
                Fault::BlackHole(..) | Fault::Refuse(_) | Fault::Isolate(_) => {
                    relays.heal_tunnels()
                }
                Fault::Delay(..) => relays.tunnels.set_delay(Duration::ZERO),
                Fault::PeerBlackHole(..) => relays.peers.heal(),
                Fault::PeerDelay(..) => relays.peers.set_delay(Duration::ZERO),
                Fault::Drain(_) | Fault::Disable(_) => {
                    self.admin.submit(
                        active.number,
                        AdminAction::SetAdminState(agent.id.clone(), AdminState::Enabled),
                    );
                }
                _ => {}
            }
        }
        match active.fault {
            Fault::FreezeGateway => self.cluster.site.gateway.thaw(),
            Fault::TemporaryAgent => self.cluster.temporary_agent = None,
            Fault::Duplicate(_) => self.cluster.clone = None,
            Fault::PeerPartition | Fault::Isolate(_) => self
                .cluster
                .relays
                .iter()
                .for_each(|relays| relays.peers.heal()),
            _ => {}
        }
        active.phase = match active.fault {
            Fault::Drain(_) | Fault::Disable(_) => FaultPhase::AwaitingAdmin,
            Fault::Terminate(_) => return self.poll_recovery(active),
            fault if fault.kills_members() || fault.restarts_gateway() => {
                return self.poll_recovery(active);
            }
            _ => FaultPhase::Finished,
        };
        self.record_end(active);
    }

    /// Restarts the victims once they have exited, and checks whether they are ready. For a
    /// temporary agent, only checks readiness.
    pub(super) fn poll_recovery(&mut self, active: &mut ActiveFault) {
        active.phase = FaultPhase::Recovering;
        match active.fault {
            Fault::TemporaryAgent => {
                if let Some(id) = self
                    .cluster
                    .temporary_agent
                    .as_mut()
                    .and_then(TemporaryAgent::id)
                {
                    self.log_event(active.number, &format!("temporary agent is {id}"));
                    active.phase = FaultPhase::ServingUntil(self.now() + active.duration);
                }
            }
            fault if fault.restarts_gateway() => {
                if self.cluster.site.gateway.exit_status().is_some() {
                    back_up_or_restore(fault, &self.cluster.gateway_data_dir());
                    self.cluster.site.restart_gateway();
                    self.record_end(active);
                    active.phase = FaultPhase::Finished;
                }
            }
            _ => {
                let agents = &mut self.cluster.site.agents;
                let all_exited = active
                    .victims
                    .iter()
                    .all(|&index| agents[index].process.exit_status().is_some());
                let is_active = active
                    .entry
                    .is_some_and(|entry| self.ledger.is_active(entry));
                if is_active && all_exited {
                    // Record the end before the victims restart.
                    self.record_end(active);
                    for &index in &active.victims {
                        let agent = &mut self.cluster.site.agents[index];
                        back_up_or_restore(active.fault, &agent.data_dir());
                        agent.restart();
                    }
                    return;
                }
                let agents = &mut self.cluster.site.agents;
                for &index in &active.victims {
                    if !is_active && let Some(status) = agents[index].process.exit_status() {
                        let name = &agents[index].name;
                        self.violations
                            .push(format!("{name} exited with {status} after its restart"));
                        agents[index].restart();
                    }
                }
                if !is_active
                    && active
                        .victims
                        .iter()
                        .all(|&index| agents[index].process.is_ready())
                {
                    active.phase = FaultPhase::Finished;
                }
            }
        }
    }
}

/// Restores the data directory of a stopped process if the fault says so. Any other stop takes a
/// backup.
fn back_up_or_restore(fault: Fault, data_dir: &Path) {
    if fault.rolls_back() {
        backups::restore(data_dir)
    } else {
        backups::back_up(data_dir)
    }
}
