//! The parameters of a run.

use warren_core::config::Policy;

use super::{
    faults::{Fault, ScheduledFault},
    queue::Ms,
    rng::SimRng,
};

/// The parameters of a run.
#[derive(Debug, Clone)]
pub(crate) struct RunConfig {
    pub(crate) agents: usize,
    pub(crate) gateways: usize,
    pub(crate) policies: Vec<Policy>,
    /// How many faults and edits are drawn at random.
    pub(crate) faults: usize,
    pub(crate) edits: usize,
    /// Faults that a test adds.
    pub(crate) scheduled_faults: Vec<ScheduledFault>,
    /// Faults and edits happen between these times.
    pub(crate) fault_window: (Ms, Ms),
    /// By this time, everything must work again.
    pub(crate) recovered_at: Ms,
    /// From then until this time, every caller must be served.
    pub(crate) end: Ms,
    /// Mean time between two callers.
    pub(crate) session_interval: Ms,
    /// The longest session.
    pub(crate) max_session_duration: Ms,
}

impl RunConfig {
    /// A random run.
    pub(crate) fn random(rng: &mut SimRng) -> Self {
        let resources = rng.between(1, 2);
        Self {
            agents: rng.pick_index(4) + 2,
            gateways: rng.pick_index(2) + 1,
            policies: (0..resources)
                .map(|_| Policy::BALANCING[rng.pick_index(Policy::BALANCING.len())])
                .collect(),
            faults: rng.pick_index(12) + 2,
            edits: rng.pick_index(6),
            scheduled_faults: Vec::new(),
            fault_window: (4_000, 40_000),
            recovered_at: RECOVERED_AT,
            end: RECOVERED_AT + 6_000,
            session_interval: 350,
            max_session_duration: 5_000,
        }
    }

    /// Three agents, one gateway, one resource, and no faults.
    pub(crate) fn without_faults() -> Self {
        Self {
            agents: 3,
            gateways: 1,
            policies: vec![Policy::P2c],
            faults: 0,
            edits: 0,
            scheduled_faults: Vec::new(),
            fault_window: (4_000, 4_000),
            recovered_at: 1_000_000,
            end: 20_000,
            session_interval: 100,
            max_session_duration: 1_000,
        }
    }

    pub(crate) fn with_fault(mut self, at: Ms, duration: Ms, fault: Fault) -> Self {
        self.scheduled_faults.push(ScheduledFault {
            at,
            duration,
            fault,
        });
        self
    }
}

/// Faults end at 40 s. Recovery must be complete 60 s later: the longest dial delay is 30 s, and a
/// flapping target needs up to 16 checks at 2.4 s intervals.
pub(crate) const RECOVERED_AT: Ms = 100_000;
