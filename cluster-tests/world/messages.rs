//! Messages on tunnels: how they travel, and how each side handles them.

use warren_agent_reconnect::DisconnectReason;

use super::{
    event::SimEvent,
    gateway::SimTunnel,
    net::Node,
    simulation::Simulation,
    tunnel::{Side, TunnelId, TunnelMessage},
};

impl Simulation {
    pub(super) fn tunnel_ends(tunnel: TunnelId) -> (Node, Node) {
        (Node::Agent(tunnel.agent), Node::Gateway(tunnel.gateway))
    }

    pub(crate) fn send(&mut self, tunnel: TunnelId, side: Side, message: TunnelMessage) {
        let (agent, gateway) = Self::tunnel_ends(tunnel);
        let (from, to) = if side == Side::Gateway {
            (agent, gateway)
        } else {
            (gateway, agent)
        };
        if !self.net.is_open(from, to) {
            self.held
                .entry((tunnel, side))
                .or_default()
                .push_back(message);
            return;
        }
        let delay = self.net.delay(from, to, &mut self.rng);
        let arrived = self.arrived.entry((tunnel, side)).or_default();
        *arrived = (*arrived).max(self.now + delay);
        self.queue.schedule(
            *arrived,
            SimEvent::MessageArrives {
                tunnel,
                side,
                message,
            },
        );
    }

    /// The path is open again: sends the messages held back.
    pub(crate) fn deliver_held_messages(&mut self, from: Node, to: Node) {
        let (agent, gateway, side) = match (from, to) {
            (Node::Agent(agent), Node::Gateway(gateway)) => (agent, gateway, Side::Gateway),
            (Node::Gateway(gateway), Node::Agent(agent)) => (agent, gateway, Side::Agent),
            _ => return,
        };
        if !self.net.is_open(from, to) {
            return;
        }
        let ours = |(tunnel, to): &(TunnelId, Side)| {
            tunnel.agent == agent && tunnel.gateway == gateway && *to == side
        };
        for key in self
            .held
            .keys()
            .filter(|key| ours(key))
            .copied()
            .collect::<Vec<_>>()
        {
            for message in self.held.remove(&key).unwrap_or_default() {
                self.send(key.0, key.1, message);
            }
        }
    }

    pub(crate) fn deliver(&mut self, tunnel: TunnelId, side: Side, message: TunnelMessage) {
        match side {
            Side::Agent => self.on_agent_message(tunnel, message),
            Side::Gateway => self.on_gateway_message(tunnel, message),
        }
    }

    fn on_agent_message(&mut self, id: TunnelId, message: TunnelMessage) {
        let now = self.now;
        let at = self.instant();
        let agent = &mut self.agents[id.agent];
        if !agent.is_alive {
            return;
        }
        let known = agent.boot == id.boot && agent.tunnels.contains_key(&id.epoch);
        match message {
            TunnelMessage::Welcome if agent.boot == id.boot && agent.dialing.remove(&id.epoch) => {
                agent.tunnels.insert(id.epoch, (id, now));
                agent.uplink.on_connected(id.slot, id.epoch, at);
                self.run_uplink_commands(id.agent);
                return;
            }
            TunnelMessage::Reset if known => {
                return self.close_tunnel_at_agent(id, DisconnectReason::Lost);
            }
            TunnelMessage::Reset => return,
            _ if !known => return self.send(id, Side::Gateway, TunnelMessage::Reset),
            _ => {}
        }
        agent.tunnels.insert(id.epoch, (id, now));
        match message {
            TunnelMessage::Echo => self.send(id, Side::Gateway, TunnelMessage::EchoReply),
            TunnelMessage::Verified => {
                agent.uplink.on_verified(id.slot, id.epoch, at);
                let drains = agent.drains > 0;
                let snapshot = self.snapshot_of(id.agent);
                self.send(
                    id,
                    Side::Gateway,
                    TunnelMessage::Snapshot(Box::new(snapshot)),
                );
                if drains {
                    self.send(id, Side::Gateway, TunnelMessage::AgentDrains);
                }
                self.run_uplink_commands(id.agent);
            }
            TunnelMessage::GatewayDrains => {
                let random = self.rng.next_u64();
                self.agents[id.agent]
                    .uplink
                    .on_gateway_draining(id.slot, id.epoch, at, random);
                self.run_uplink_commands(id.agent);
            }
            TunnelMessage::Open {
                session,
                attempt,
                resource,
                revision,
            } => {
                self.on_agent_open(id, session, attempt, resource, revision);
            }
            _ => {}
        }
    }

    fn on_gateway_message(&mut self, id: TunnelId, message: TunnelMessage) {
        let now = self.now;
        let at = self.instant();
        let agent_id = self.ids[id.agent];
        let gateway = &mut self.gateways[id.gateway];
        if !gateway.is_alive {
            return;
        }
        let known = gateway.boot == id.gateway_boot
            && (gateway.tunnels.contains_key(&id) || gateway.unverified.contains_key(&id));
        match message {
            TunnelMessage::Reset if known => return self.close_tunnel_at_gateway(id),
            TunnelMessage::Migrate if known => return self.migrate_sessions(id),
            TunnelMessage::Reset => return,
            _ if !known => return self.send(id, Side::Agent, TunnelMessage::Reset),
            _ => {}
        }
        if let Some(tunnel) = gateway.tunnels.get_mut(&id) {
            tunnel.last_received = now;
        }
        match message {
            TunnelMessage::EchoReply => {
                gateway.unverified.remove(&id);
                let Some(fenced) = gateway.add_tunnel(id, agent_id, now, at) else {
                    return self.send(id, Side::Agent, TunnelMessage::Reset);
                };
                for fenced in fenced {
                    self.send(fenced, Side::Agent, TunnelMessage::Reset);
                    self.fail_pending_opens(fenced);
                }
                self.send(id, Side::Agent, TunnelMessage::Verified);
                if self.gateways[id.gateway].drains > 0 {
                    self.send(id, Side::Agent, TunnelMessage::GatewayDrains);
                }
            }
            TunnelMessage::Snapshot(snapshot) => {
                gateway.receive_snapshot(agent_id, *snapshot);
                if let Some(view) = &gateway.view {
                    self.run_log.record_view(id.gateway, view);
                }
            }
            TunnelMessage::AgentDrains => {
                if let Some(SimTunnel { drains, .. }) = gateway.tunnels.get_mut(&id) {
                    *drains = true;
                }
            }
            TunnelMessage::OpenResponse {
                session,
                attempt,
                result,
            } => self.on_open_response(session, attempt, result),
            _ => {}
        }
    }
}
