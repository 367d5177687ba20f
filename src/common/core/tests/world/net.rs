//! The network between all processes: delays, loss, and cuts that may affect one direction only.
//!
//! A tunnel is a stream: lost data is sent again and arrives late, but always in order. Data sent while the
//! path is cut arrives once it is open again, if the tunnel still exists then.

use std::collections::{BTreeMap, BTreeSet};

use super::{chance::Chance, queue::Ms};

/// A process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Node {
    Agent(usize),
    Gateway(usize),
}

/// How long a lost message waits to be sent again.
const AGAIN: Ms = 200;

#[derive(Debug, Default)]
pub(crate) struct Net {
    cut: BTreeMap<(Node, Node), u32>,
    /// Paths that are slow and lose a fifth.
    poor: BTreeSet<(Node, Node)>,
}

impl Net {
    /// Cuts may overlap: a path is open once each cut was mended.
    pub(crate) fn cut(&mut self, from: Node, to: Node) {
        *self.cut.entry((from, to)).or_default() += 1;
    }

    pub(crate) fn mend(&mut self, from: Node, to: Node) {
        if let Some(cuts) = self.cut.get_mut(&(from, to)) {
            *cuts = cuts.saturating_sub(1);
        }
    }

    pub(crate) fn spoil(&mut self, from: Node, to: Node, poor: bool) {
        if poor {
            self.poor.insert((from, to));
        } else {
            self.poor.remove(&(from, to));
        }
    }

    pub(crate) fn is_open(&self, from: Node, to: Node) -> bool {
        self.cut.get(&(from, to)).is_none_or(|cuts| *cuts == 0)
    }

    /// How long the next message takes.
    pub(crate) fn delay(&self, from: Node, to: Node, chance: &mut Chance) -> Ms {
        let is_poor = self.poor.contains(&(from, to));
        let mut delay = if is_poor { chance.between(150, 400) } else { chance.between(2, 12) };
        let loss = if is_poor { 20 } else { 1 };
        let mut again = AGAIN;
        while chance.percent(loss) {
            delay += again;
            again *= 2;
        }
        delay
    }
}
