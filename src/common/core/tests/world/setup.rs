//! The parameters of a run.

use warren_core::config::Policy;

use super::{
    chance::Chance,
    faults::{Fault, Planned},
    queue::Ms,
};

/// The parameters of a run.
#[derive(Debug, Clone)]
pub(crate) struct Setup {
    pub(crate) agents: usize,
    pub(crate) gateways: usize,
    pub(crate) policies: Vec<Policy>,
    /// How many faults and edits are drawn at random.
    pub(crate) faults: usize,
    pub(crate) edits: usize,
    /// Faults that a test adds.
    pub(crate) given: Vec<Planned>,
    /// Faults and edits happen between these times.
    pub(crate) trouble: (Ms, Ms),
    /// By this time, everything must work again.
    pub(crate) healed: Ms,
    /// From then until this time, every caller must be served.
    pub(crate) end: Ms,
    /// Mean time between two callers.
    pub(crate) call_every: Ms,
    /// The longest session.
    pub(crate) session: Ms,
}

impl Setup {
    /// A random run.
    pub(crate) fn drawn(chance: &mut Chance) -> Self {
        let resources = chance.between(1, 2);
        Self {
            agents: chance.pick(4) + 2,
            gateways: chance.pick(2) + 1,
            policies: (0..resources).map(|_| Policy::ALL[chance.pick(Policy::ALL.len())]).collect(),
            faults: chance.pick(12) + 2,
            edits: chance.pick(6),
            given: Vec::new(),
            trouble: (4_000, 40_000),
            healed: HEALED_AT,
            end: HEALED_AT + 6_000,
            call_every: 350,
            session: 5_000,
        }
    }

    /// Three agents, one gateway, one resource, and no faults.
    pub(crate) fn quiet() -> Self {
        Self {
            agents: 3,
            gateways: 1,
            policies: vec![Policy::P2c],
            faults: 0,
            edits: 0,
            given: Vec::new(),
            trouble: (4_000, 4_000),
            healed: 1_000_000,
            end: 20_000,
            call_every: 100,
            session: 1_000,
        }
    }

    pub(crate) fn with(mut self, at: Ms, lasts: Ms, fault: Fault) -> Self {
        self.given.push(Planned { at, lasts, fault });
        self
    }
}

/// Faults end at 40 s. Recovery must be complete 60 s later: the longest dial delay is 30 s, and a flapping
/// target needs up to 16 checks at 2.4 s intervals.
pub(crate) const HEALED_AT: Ms = 100_000;
