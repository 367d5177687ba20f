//! The network between all processes: delays, loss, and cuts that may affect one direction only.
//!
//! A tunnel is a stream: lost data is sent again and arrives late, but always in order. Data sent
//! while the path is cut arrives once it is open again, if the tunnel still exists then.

use std::collections::{BTreeMap, BTreeSet};

use super::{queue::Ms, rng::SimRng};

/// A process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Node {
    Agent(usize),
    Gateway(usize),
}

/// How long a lost message waits to be sent again.
const RETRANSMIT_DELAY: Ms = 200;

#[derive(Debug, Default)]
pub(crate) struct SimNetwork {
    partitions: BTreeMap<(Node, Node), u32>,
    /// Paths that are slow and lose a fifth.
    lossy: BTreeSet<(Node, Node)>,
}

impl SimNetwork {
    /// Cuts may overlap: a path is open once each cut was mended.
    pub(crate) fn partition(&mut self, from: Node, to: Node) {
        *self.partitions.entry((from, to)).or_default() += 1;
    }

    pub(crate) fn heal(&mut self, from: Node, to: Node) {
        if let Some(cuts) = self.partitions.get_mut(&(from, to)) {
            *cuts = cuts.saturating_sub(1);
        }
    }

    pub(crate) fn set_lossy(&mut self, from: Node, to: Node, lossy: bool) {
        if lossy {
            self.lossy.insert((from, to));
        } else {
            self.lossy.remove(&(from, to));
        }
    }

    pub(crate) fn is_open(&self, from: Node, to: Node) -> bool {
        self.partitions
            .get(&(from, to))
            .is_none_or(|cuts| *cuts == 0)
    }

    /// How long the next message takes.
    pub(crate) fn delay(&self, from: Node, to: Node, rng: &mut SimRng) -> Ms {
        let is_poor = self.lossy.contains(&(from, to));
        let mut delay = if is_poor {
            rng.between(150, 400)
        } else {
            rng.between(2, 12)
        };
        let loss = if is_poor { 20 } else { 1 };
        let mut again = RETRANSMIT_DELAY;
        while rng.with_probability_percent(loss) {
            delay += again;
            again *= 2;
        }
        delay
    }
}
