//! Injects and clears faults, and makes operator edits while they are active.

use warren_agent_reconnect::Uplink;
use warren_core::group::{signed_config::Setting, state::MemberAdminState};

use super::{
    agent::SLOTS,
    event::SimEvent,
    faults::Fault,
    gateway::SimGateway,
    net::Node,
    simulation::Simulation,
    tunnel::{Side, TunnelId, TunnelMessage},
};

impl Simulation {
    /// Proposes a random operator edit through a random member.
    pub(crate) fn make_random_edit(&mut self) {
        let agent = self.rng.pick_index(self.agents.len());
        let resource = self.rng.pick_index(self.resources.len());
        let member = self.ids[agent];
        let mut settings = self
            .raft
            .latest_state()
            .signed_config
            .member_settings(member);
        let choice = self.rng.pick_index(8);
        match choice {
            0 | 1 => settings.admin_state = MemberAdminState::Draining,
            2 => settings.admin_state = MemberAdminState::Disabled,
            3 | 4 => settings.admin_state = MemberAdminState::Enabled,
            5 => settings.weight = 50,
            6 => settings.tier = 1,
            _ => {}
        }
        let target = format!("db:{}", self.rng.between(1, 9));
        let setting = if choice == 7 {
            self.resource_setting(resource, &target)
        } else {
            Setting::Agent(member, settings)
        };
        let by = self.rng.pick_index(self.agents.len());
        self.trace_event(|| format!("edit through a{by}: {setting:?}"));
        self.edit(by, setting);
    }

    /// Begins or ends a fault.
    pub(crate) fn toggle_fault(&mut self, number: usize, begins: bool) {
        let fault = self.faults[number].fault.clone();
        self.trace_event(|| format!("{} {fault:?}", if begins { "begins" } else { "ends" }));
        self.active_faults.record(&fault, begins, self.now);
        let step = |count: &mut u32| {
            *count = if begins {
                *count + 1
            } else {
                count.saturating_sub(1)
            }
        };
        match fault {
            Fault::Partition(from, to) if begins => self.net.partition(from, to),
            Fault::Partition(from, to) => {
                self.net.heal(from, to);
                self.deliver_held_messages(from, to);
            }
            Fault::LossyLink(near, far) => {
                self.net.set_lossy(near, far, begins);
                self.net.set_lossy(far, near, begins);
            }
            Fault::Crash { node, sends_reset } if begins => self.crash(node, sends_reset),
            Fault::Crash { node, .. } => self.restart(node),
            Fault::Freeze(node) => {
                let until = if begins {
                    self.now + self.faults[number].duration
                } else {
                    0
                };
                match node {
                    Node::Agent(agent) => self.agents[agent].frozen_until = until,
                    Node::Gateway(gateway) => self.gateways[gateway].frozen_until = until,
                }
            }
            Fault::ClockSkew { agent, by_s } => {
                self.agents[agent].clock_ms = if begins { by_s * 1_000 } else { 0 };
            }
            Fault::TargetDown(_) | Fault::PathDown { .. } => {}
            Fault::FailsFast(agent) => step(&mut self.agents[agent].fails),
            Fault::Slow(agent) => step(&mut self.agents[agent].slow),
            Fault::Exhausted(agent) => step(&mut self.agents[agent].exhausted),
            Fault::Drains(agent) => {
                step(&mut self.agents[agent].drains);
                self.apply_agent_drain(agent);
            }
            Fault::GatewayDrains(gateway) => {
                step(&mut self.gateways[gateway].drains);
                self.apply_gateway_drain(gateway);
            }
        }
    }

    pub(crate) fn apply_agent_drain(&mut self, number: usize) {
        if self.agents[number].drains == 0 {
            // After draining, an agent serves again only as a new process.
            self.crash(Node::Agent(number), true);
            self.restart(Node::Agent(number));
            return;
        }
        for (tunnel, _) in self.agents[number]
            .tunnels
            .values()
            .copied()
            .collect::<Vec<_>>()
        {
            self.send(tunnel, Side::Gateway, TunnelMessage::AgentDrains);
        }
    }

    pub(crate) fn apply_gateway_drain(&mut self, number: usize) {
        if self.gateways[number].drains == 0 {
            self.crash(Node::Gateway(number), true);
            self.restart(Node::Gateway(number));
            return;
        }
        for tunnel in self.gateways[number]
            .tunnels
            .keys()
            .copied()
            .collect::<Vec<_>>()
        {
            self.send(tunnel, Side::Agent, TunnelMessage::GatewayDrains);
        }
    }

    pub(crate) fn crash(&mut self, node: Node, sends_reset: bool) {
        let resets: Vec<(TunnelId, Side)> = match node {
            Node::Agent(number) => {
                let agent = &mut self.agents[number];
                agent.is_alive = false;
                let tunnels = std::mem::take(&mut agent.tunnels);
                tunnels
                    .into_values()
                    .map(|(tunnel, _)| (tunnel, Side::Gateway))
                    .collect()
            }
            Node::Gateway(number) => {
                let gateway = &mut self.gateways[number];
                gateway.is_alive = false;
                let tunnels = std::mem::take(&mut gateway.tunnels);
                tunnels
                    .into_keys()
                    .map(|tunnel| (tunnel, Side::Agent))
                    .collect()
            }
        };
        for (tunnel, side) in resets.into_iter().filter(|_| sends_reset) {
            self.send(tunnel, side, TunnelMessage::Reset);
        }
        if let Node::Gateway(number) = node {
            self.drop_gateway_sessions(number);
        }
    }

    /// Starts a new process: an agent continues from its disk, a gateway from its store.
    pub(crate) fn restart(&mut self, node: Node) {
        let now = self.now;
        let at = self.instant();
        match node {
            Node::Agent(number) if !self.agents[number].is_alive => {
                let gateways = self.gateways.len();
                let agent = &mut self.agents[number];
                agent.is_alive = true;
                agent.boot += 1;
                agent.uplink = Uplink::new(SLOTS, gateways, at);
                agent.uplink_due = None;
                agent.is_reporting = false;
                agent.dialing.clear();
                agent.probes.clear();
                let applied = agent.applied;
                let state = agent.state.clone();
                let boot = agent.boot;
                for resource in agent.apply_state(applied, state) {
                    self.queue.schedule(
                        now,
                        SimEvent::Probe {
                            agent: number,
                            boot,
                            resource,
                        },
                    );
                }
                self.queue.schedule(
                    now,
                    SimEvent::AgentPings {
                        agent: number,
                        boot,
                    },
                );
                self.run_uplink_commands(number);
            }
            Node::Gateway(number) if !self.gateways[number].is_alive => {
                let old = &self.gateways[number];
                let boot = old.boot + 1;
                let drains = old.drains;
                let frozen_until = old.frozen_until;
                let view = old.view.clone();
                self.gateways[number] = SimGateway {
                    drains,
                    frozen_until,
                    view,
                    ..SimGateway::new(number, boot)
                };
                self.run_log.reset_gateway(number);
                self.queue.schedule(
                    now,
                    SimEvent::GatewayPings {
                        gateway: number,
                        boot,
                    },
                );
            }
            // The end of another fault has already restarted it.
            Node::Agent(_) | Node::Gateway(_) => {}
        }
    }
}
