//! Simulates tunnels connecting and closing, and the effect on their sessions.

use warren_agent_reconnect::{DisconnectReason, UplinkCommand};

use super::{
    event::SimEvent,
    queue::Ms,
    session::{Attempt, OpenFailure},
    simulation::Simulation,
    tunnel::{Side, TunnelId, TunnelMessage},
};

/// How long a dial may take.
const DIAL_TIMEOUT: Ms = 5_000;

impl Simulation {
    pub(crate) fn on_dial_accepted(&mut self, id: TunnelId) {
        let gateway = &mut self.gateways[id.gateway];
        let id = TunnelId {
            gateway_boot: gateway.boot,
            ..id
        };
        gateway.unverified.insert(id, self.now);
        self.send(id, Side::Agent, TunnelMessage::Welcome);
        self.send(id, Side::Agent, TunnelMessage::Echo);
    }

    pub(crate) fn on_dial_failed(&mut self, id: TunnelId) {
        let agent = &mut self.agents[id.agent];
        if agent.is_alive && agent.boot == id.boot && agent.dialing.remove(&id.epoch) {
            self.close_tunnel_at_agent(id, DisconnectReason::Unreachable);
        }
    }

    /// Executes the uplink's commands and schedules its next timeout.
    pub(crate) fn run_uplink_commands(&mut self, number: usize) {
        while let Some(command) = self.agents[number].uplink.poll_command() {
            match command {
                UplinkCommand::Dial {
                    slot,
                    gateway,
                    epoch,
                } => self.dial(number, slot, gateway, epoch),
                UplinkCommand::Recycle { epoch, .. } | UplinkCommand::Release { epoch, .. } => {
                    let known = self.agents[number].tunnels.get(&epoch).copied();
                    if let Some((tunnel, _)) = known {
                        self.trace_event(|| format!("a{number}: {command:?}"));
                        self.send(tunnel, Side::Gateway, TunnelMessage::Migrate);
                        self.close_tunnel_at_agent(tunnel, DisconnectReason::Closed);
                    }
                }
            }
        }
        let agent = &mut self.agents[number];
        let due = agent.uplink.poll_timeout();
        let boot = agent.boot;
        let now = self.instant();
        let due = due.map(|due| {
            // Rounded up: a step that runs a moment too early would be planned again forever.
            let wait = due
                .saturating_duration_since(now)
                .as_nanos()
                .div_ceil(1_000_000);
            self.now + u64::try_from(wait).unwrap()
        });
        let agent = &mut self.agents[number];
        if let Some(due) = due.filter(|due| agent.uplink_due.is_none_or(|planned| planned > *due)) {
            agent.uplink_due = Some(due);
            self.queue.schedule(
                due,
                SimEvent::UplinkDue {
                    agent: number,
                    boot,
                },
            );
        }
    }

    pub(crate) fn on_uplink_timeout(&mut self, number: usize) {
        // An earlier step has replaced this one.
        if self.agents[number]
            .uplink_due
            .is_none_or(|due| due > self.now)
        {
            return;
        }
        self.agents[number].uplink_due = None;
        let at = self.instant();
        self.agents[number].uplink.handle_timeout(at);
        self.run_uplink_commands(number);
    }

    fn dial(&mut self, number: usize, slot: usize, gateway: usize, epoch: u64) {
        let boot = self.agents[number].boot;
        self.agents[number].dialing.insert(epoch);
        let tunnel = TunnelId {
            agent: number,
            boot,
            epoch,
            slot,
            gateway,
            gateway_boot: 0,
        };
        let (near, far) = Self::tunnel_ends(tunnel);
        let open = self.net.is_open(near, far) && self.net.is_open(far, near);
        self.trace_event(|| format!("a{number}: slot {slot} dials g{gateway}, epoch {epoch}"));
        let there = self.net.delay(near, far, &mut self.rng);
        if open && self.gateways[gateway].is_alive {
            self.queue
                .schedule(self.now + there, SimEvent::DialAccepted { tunnel });
        }
        // A machine without a gateway refuses the dial; a cut path gives no answer.
        let refused = open && !self.gateways[gateway].is_alive;
        let fails = if refused { 2 * there } else { DIAL_TIMEOUT };
        self.queue
            .schedule(self.now + fails, SimEvent::DialFailed { tunnel });
    }

    pub(crate) fn close_tunnel_at_agent(&mut self, id: TunnelId, reason: DisconnectReason) {
        let at = self.instant();
        let random = self.rng.next_u64();
        self.trace_event(|| {
            format!(
                "a{}: slot {} loses epoch {}: {}",
                id.agent,
                id.slot,
                id.epoch,
                reason.into_str()
            )
        });
        let agent = &mut self.agents[id.agent];
        agent.tunnels.remove(&id.epoch);
        agent
            .uplink
            .on_disconnected(id.slot, id.epoch, reason, at, random);
        self.run_uplink_commands(id.agent);
    }

    pub(crate) fn close_tunnel_at_gateway(&mut self, id: TunnelId) {
        let at = self.instant();
        let agent = self.ids[id.agent];
        if self.gateways[id.gateway].remove_tunnel(id, agent, at) {
            self.fail_pending_opens(id);
        }
    }

    /// The sessions of a tunnel continue on another tunnel of the same process, if there is one.
    pub(crate) fn migrate_sessions(&mut self, id: TunnelId) {
        let others = self.gateways[id.gateway].tunnels.keys();
        let mut others = others
            .filter(|other| other.agent == id.agent && other.boot == id.boot && **other != id);
        if let Some(other) = others.next().copied() {
            for (number, session) in &mut self.sessions {
                let Some(on) = session.attempt.as_mut().filter(|on| on.tunnel == id) else {
                    continue;
                };
                on.tunnel = other;
                if session.outcome.is_none() {
                    let attempt = on.number;
                    let resource = session.resource.clone();
                    let again = TunnelMessage::Open {
                        session: *number,
                        attempt,
                        resource,
                        revision: 0,
                    };
                    // A moment later, after messages already on their way.
                    self.queue.schedule(
                        self.now + 30,
                        SimEvent::MessageArrives {
                            tunnel: other,
                            side: Side::Agent,
                            message: again,
                        },
                    );
                }
            }
        }
        self.close_tunnel_at_gateway(id);
    }

    /// Fails the unanswered opens of a tunnel that ended.
    pub(crate) fn fail_pending_opens(&mut self, id: TunnelId) {
        let lost = |attempt: &Attempt| attempt.tunnel == id;
        let lost: Vec<_> = self
            .sessions
            .iter()
            .filter(|(_, session)| {
                session.outcome.is_none() && session.attempt.as_ref().is_some_and(lost)
            })
            .map(|(number, _)| *number)
            .collect();
        for session in lost {
            self.on_open_failed(session, OpenFailure::TunnelLost);
        }
    }
}
