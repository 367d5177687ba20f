//! The simulation's event types and their dispatch.

use warren_core::id::Name;

use super::{
    queue::Ms,
    simulation::Simulation,
    tunnel::{Side, TunnelId, TunnelMessage},
};

#[derive(Debug)]
pub(crate) enum SimEvent {
    MessageArrives {
        tunnel: TunnelId,
        side: Side,
        message: TunnelMessage,
    },
    DialAccepted {
        tunnel: TunnelId,
    },
    DialFailed {
        tunnel: TunnelId,
    },
    UplinkDue {
        agent: usize,
        boot: u32,
    },
    AgentPings {
        agent: usize,
        boot: u32,
    },
    GatewayPings {
        gateway: usize,
        boot: u32,
    },
    Probe {
        agent: usize,
        boot: u32,
        resource: Name,
    },
    ReportHealth {
        agent: usize,
        boot: u32,
    },
    TargetResponds {
        tunnel: TunnelId,
        session: u64,
        attempt: usize,
        resource: Name,
    },
    GroupTick,
    NewSession,
    RetryDispatch {
        session: u64,
    },
    OpenTimeout {
        session: u64,
        attempt: usize,
    },
    SessionClosed {
        session: u64,
    },
    FaultStarts(usize),
    FaultEnds(usize),
    Edit,
    /// Runs an action that a test has planned.
    RunAction(usize),
}

impl Simulation {
    /// Until when the process that handles the event is frozen.
    pub(crate) fn frozen_until_for(&self, event: &SimEvent) -> Option<Ms> {
        let agent = |number: usize| self.agents[number].frozen_until;
        let gateway = |number: usize| self.gateways[number].frozen_until;
        let until = match event {
            SimEvent::MessageArrives {
                tunnel,
                side: Side::Agent,
                ..
            }
            | SimEvent::TargetResponds { tunnel, .. } => agent(tunnel.agent),
            SimEvent::MessageArrives {
                tunnel,
                side: Side::Gateway,
                ..
            }
            | SimEvent::DialAccepted { tunnel } => gateway(tunnel.gateway),
            SimEvent::DialFailed { tunnel } => agent(tunnel.agent),
            SimEvent::UplinkDue { agent: number, .. }
            | SimEvent::AgentPings { agent: number, .. }
            | SimEvent::Probe { agent: number, .. }
            | SimEvent::ReportHealth { agent: number, .. } => agent(*number),
            SimEvent::GatewayPings {
                gateway: number, ..
            } => gateway(*number),
            SimEvent::RetryDispatch { session }
            | SimEvent::OpenTimeout { session, .. }
            | SimEvent::SessionClosed { session } => self
                .sessions
                .get(session)
                .map_or(0, |session| gateway(session.gateway)),
            SimEvent::GroupTick
            | SimEvent::NewSession
            | SimEvent::FaultStarts(_)
            | SimEvent::FaultEnds(_)
            | SimEvent::Edit
            | SimEvent::RunAction(_) => 0,
        };
        (until > self.now).then_some(until)
    }

    pub(crate) fn handle_event(&mut self, event: SimEvent) {
        match event {
            SimEvent::MessageArrives {
                tunnel,
                side,
                message,
            } => self.deliver(tunnel, side, message),
            SimEvent::DialAccepted { tunnel } => self.on_dial_accepted(tunnel),
            SimEvent::DialFailed { tunnel } => self.on_dial_failed(tunnel),
            SimEvent::UplinkDue { agent, boot } if self.is_current_process(agent, boot) => {
                self.on_uplink_timeout(agent)
            }
            SimEvent::AgentPings { agent, boot } if self.is_current_process(agent, boot) => {
                self.send_agent_pings(agent)
            }
            SimEvent::GatewayPings { gateway, boot } => {
                if self.gateways[gateway].is_alive && self.gateways[gateway].boot == boot {
                    self.send_gateway_pings(gateway);
                }
            }
            SimEvent::Probe {
                agent,
                boot,
                resource,
            } if self.is_current_process(agent, boot) => self.run_probe(agent, &resource),
            SimEvent::ReportHealth { agent, boot } if self.is_current_process(agent, boot) => {
                self.report_health(agent)
            }
            SimEvent::UplinkDue { .. }
            | SimEvent::AgentPings { .. }
            | SimEvent::Probe { .. }
            | SimEvent::ReportHealth { .. } => {}
            SimEvent::TargetResponds {
                tunnel,
                session,
                attempt,
                resource,
            } => {
                self.on_target_response(tunnel, session, attempt, &resource);
            }
            SimEvent::GroupTick => self.on_group_tick(),
            SimEvent::NewSession => self.start_session(),
            SimEvent::RetryDispatch { session } => self.retry_dispatch(session),
            SimEvent::OpenTimeout { session, attempt } => self.on_open_timeout(session, attempt),
            SimEvent::SessionClosed { session } => self.on_session_closed(session),
            SimEvent::FaultStarts(number) => self.toggle_fault(number, true),
            SimEvent::FaultEnds(number) => self.toggle_fault(number, false),
            SimEvent::Edit => self.make_random_edit(),
            SimEvent::RunAction(number) => {
                if let Some(action) = self.actions[number].take() {
                    action(self);
                }
            }
        }
    }

    fn is_current_process(&self, agent: usize, boot: u32) -> bool {
        self.agents[agent].is_alive && self.agents[agent].boot == boot
    }
}
