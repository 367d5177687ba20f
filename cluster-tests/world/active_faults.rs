//! Records which faults are active, as the ground truth for the invariants.

use std::collections::BTreeMap;

use super::{faults::Fault, net::Node, queue::Ms};

/// The component that a fault affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FaultScope {
    Process(Node),
    Link(Node, Node),
    Target(usize),
    Path(usize, usize),
    /// Its own errors, slowness, lack of file descriptors, draining.
    Member(usize),
}

/// For each component, the number of active faults and the time of the last change.
#[derive(Debug, Default)]
pub(crate) struct ActiveFaults(BTreeMap<FaultScope, (u32, Ms)>);

impl ActiveFaults {
    pub(crate) fn record(&mut self, fault: &Fault, begins: bool, now: Ms) {
        let scope = match *fault {
            Fault::Partition(from, to) | Fault::LossyLink(from, to) => {
                FaultScope::Link(from.min(to), from.max(to))
            }
            Fault::Crash { node, .. } | Fault::Freeze(node) => FaultScope::Process(node),
            Fault::TargetDown(resource) => FaultScope::Target(resource),
            Fault::PathDown { agent, resource } => FaultScope::Path(agent, resource),
            Fault::FailsFast(agent)
            | Fault::Slow(agent)
            | Fault::Exhausted(agent)
            | Fault::Drains(agent) => FaultScope::Member(agent),
            Fault::GatewayDrains(gateway) => FaultScope::Process(Node::Gateway(gateway)),
            Fault::ClockSkew { .. } => return,
        };
        let (on, ended) = self.0.entry(scope).or_default();
        *on = if begins {
            *on + 1
        } else {
            on.saturating_sub(1)
        };
        *ended = now;
    }

    pub(crate) fn is_active(&self, scope: FaultScope) -> bool {
        self.0.get(&scope).is_some_and(|(on, _)| *on > 0)
    }

    /// Whether a fault is active, or was active within the last `within` milliseconds.
    pub(crate) fn was_active_within(&self, scope: FaultScope, within: Ms, now: Ms) -> bool {
        self.0
            .get(&scope)
            .is_some_and(|(on, ended)| *on > 0 || ended + within >= now)
    }
}
