//! Records which faults are active, as the ground truth for the invariants.

use std::collections::BTreeMap;

use super::{faults::Fault, net::Node, queue::Ms};

/// The component that a fault affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Of {
    Process(Node),
    Way(Node, Node),
    Target(usize),
    Path(usize, usize),
    /// Its own errors, slowness, lack of file descriptors, draining.
    Member(usize),
}

/// For each component, the number of active faults and the time of the last change.
#[derive(Debug, Default)]
pub(crate) struct Truth(BTreeMap<Of, (u32, Ms)>);

impl Truth {
    pub(crate) fn note(&mut self, fault: &Fault, begins: bool, now: Ms) {
        let of = match *fault {
            Fault::Cut(from, to) | Fault::Poor(from, to) => Of::Way(from.min(to), from.max(to)),
            Fault::Crash { node, .. } | Fault::Freeze(node) => Of::Process(node),
            Fault::Target(resource) => Of::Target(resource),
            Fault::Path { agent, resource } => Of::Path(agent, resource),
            Fault::FailsFast(agent) | Fault::Slow(agent) | Fault::Exhausted(agent) | Fault::Drains(agent) => {
                Of::Member(agent)
            }
            Fault::GatewayDrains(gateway) => Of::Process(Node::Gateway(gateway)),
            Fault::Clock { .. } => return,
        };
        let (on, ended) = self.0.entry(of).or_default();
        *on = if begins { *on + 1 } else { on.saturating_sub(1) };
        *ended = now;
    }

    pub(crate) fn is_on(&self, of: Of) -> bool {
        self.0.get(&of).is_some_and(|(on, _)| *on > 0)
    }

    /// Whether a fault is active, or was active within the last `within` milliseconds.
    pub(crate) fn was_on(&self, of: Of, within: Ms, now: Ms) -> bool {
        self.0.get(&of).is_some_and(|(on, ended)| *on > 0 || ended + within >= now)
    }
}
