//! Both sides of each tunnel ping each other, and detect dead tunnels.

use warren_agent_reconnect::DisconnectReason;
use warren_core::status::host_usage::UsageMetric;

use super::{
    event::SimEvent,
    gateway::DEAD_TIMEOUT,
    queue::Ms,
    simulation::Simulation,
    tunnel::{Side, TunnelMessage},
};

const PING_INTERVAL: Ms = 2_000;

impl Simulation {
    pub(crate) fn send_agent_pings(&mut self, number: usize) {
        let boot = self.agents[number].boot;
        self.queue.schedule(
            self.now + PING_INTERVAL,
            SimEvent::AgentPings {
                agent: number,
                boot,
            },
        );
        self.measure_usage(number);
        for (tunnel, last_received) in self.agents[number]
            .tunnels
            .values()
            .copied()
            .collect::<Vec<_>>()
        {
            if self.now >= last_received + DEAD_TIMEOUT {
                self.send(tunnel, Side::Gateway, TunnelMessage::Reset);
                self.close_tunnel_at_agent(tunnel, DisconnectReason::Lost);
            } else {
                self.send(tunnel, Side::Gateway, TunnelMessage::Ping);
            }
        }
    }

    pub(crate) fn send_gateway_pings(&mut self, number: usize) {
        let boot = self.gateways[number].boot;
        self.queue.schedule(
            self.now + PING_INTERVAL,
            SimEvent::GatewayPings {
                gateway: number,
                boot,
            },
        );
        self.gateways[number]
            .unverified
            .retain(|_, since| self.now < *since + 10_000);
        let tunnels = self.gateways[number].tunnels.iter();
        for (tunnel, last_received) in tunnels
            .map(|(id, tunnel)| (*id, tunnel.last_received))
            .collect::<Vec<_>>()
        {
            if self.now >= last_received + DEAD_TIMEOUT {
                self.send(tunnel, Side::Agent, TunnelMessage::Reset);
                self.close_tunnel_at_gateway(tunnel);
            } else {
                self.send(tunnel, Side::Agent, TunnelMessage::Ping);
            }
        }
    }

    fn measure_usage(&mut self, number: usize) {
        let used = if self.agents[number].exhausted > 0 {
            99
        } else {
            5
        };
        let now_ms = self.now + 1;
        let agent = &mut self.agents[number];
        let changed = agent
            .usage
            .record(UsageMetric::FileDescriptors, used, 100, now_ms);
        if changed.is_some() {
            self.send_snapshots(number);
        }
    }
}
