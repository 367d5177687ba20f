//! The faults that the simulation can inject, and random fault schedules.

use super::{net::Node, queue::Ms, rng::SimRng};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Messages in this direction do not arrive.
    Partition(Node, Node),
    /// Slow and lossy, both ways.
    LossyLink(Node, Node),
    /// The process dies, and restarts when the fault ends. With `sends_reset`, its connections are
    /// reset.
    Crash { node: Node, sends_reset: bool },
    /// The process is frozen; incoming messages wait.
    Freeze(Node),
    /// The wall clock is off by so many seconds.
    ClockSkew { agent: usize, by_s: i64 },
    /// The target refuses.
    TargetDown(usize),
    /// One member cannot reach the target.
    PathDown { agent: usize, resource: usize },
    /// The member answers every open at once, with an error of its own.
    FailsFast(usize),
    /// Everything takes fifty times as long.
    Slow(usize),
    /// Almost no file descriptors left.
    Exhausted(usize),
    /// The agent asks for no new sessions.
    Drains(usize),
    /// The gateway asks its agents to connect elsewhere.
    GatewayDrains(usize),
}

/// A fault with its start time and duration.
#[derive(Debug, Clone)]
pub(crate) struct ScheduledFault {
    pub(crate) at: Ms,
    pub(crate) duration: Ms,
    pub(crate) fault: Fault,
}

/// Generates the random faults of a run.
pub(crate) fn random_faults(
    rng: &mut SimRng,
    (agents, gateways, resources): (usize, usize, usize),
    (from, until): (Ms, Ms),
    count: usize,
) -> Vec<ScheduledFault> {
    let one = |_| {
        let agent = rng.pick_index(agents);
        let gateway = rng.pick_index(gateways);
        let other = rng.pick_index(agents);
        let resource = rng.pick_index(resources);
        let (near, far) = match rng.pick_index(2) {
            0 => (Node::Agent(agent), Node::Gateway(gateway)),
            _ => (Node::Agent(agent), Node::Agent(other)),
        };
        let node = if rng.with_probability_percent(70) {
            Node::Agent(agent)
        } else {
            Node::Gateway(gateway)
        };
        let fault = match rng.pick_index(16) {
            0 | 1 => Fault::Partition(near, far),
            2 => Fault::Partition(far, near),
            3 => Fault::LossyLink(near, far),
            4 | 5 => Fault::Crash {
                node,
                sends_reset: rng.with_probability_percent(50),
            },
            6 | 7 => Fault::Freeze(node),
            8 => Fault::ClockSkew {
                agent,
                by_s: if rng.with_probability_percent(50) {
                    3_600
                } else {
                    -3_600
                },
            },
            9 => Fault::TargetDown(resource),
            10 => Fault::PathDown { agent, resource },
            11 => Fault::FailsFast(agent),
            12 => Fault::Slow(agent),
            13 => Fault::Exhausted(agent),
            14 => Fault::Drains(agent),
            _ => Fault::GatewayDrains(gateway),
        };
        let at = rng.between(from, until);
        let duration = if rng.with_probability_percent(50) {
            rng.between(200, 6_000)
        } else {
            rng.between(3_000, 20_000)
        };
        ScheduledFault {
            at,
            duration: duration.min(until.saturating_sub(at).max(1)),
            fault,
        }
    };
    (0..count).map(one).collect()
}
