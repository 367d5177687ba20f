//! Checks whether concurrent calls fit one order (linearizability), with the search of Wing and Gong and
//! Lowe's memory of dead ends.
//!
//! The search walks along the history and places a call when the object could give the call's answer. When it
//! reaches the answer of a call without a place, it goes back and tries another order. Each tried state is a
//! set of placed calls with the object's state after them. The search never visits such a state twice.
//!
//! Existing crates do not fit: one needs a benchmark suite at run time, one remembers every dead end and
//! recurses, and one is unmaintained. The search is short, and the tests compare it with trying every order.

use std::{collections::HashSet, hash::Hash, mem};

use crate::load::Random;

/// One call on the object.
#[derive(Debug, Clone)]
pub(super) struct Call<O> {
    pub(super) op: O,
    pub(super) invoked: u64,
    /// `None` if the call may take effect at any later time, or never.
    pub(super) returned: Option<u64>,
}

/// The error when no order fits.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Stuck<S> {
    /// The longest order found, as positions among the calls, and the object's state after it.
    pub(super) order: Vec<usize>,
    pub(super) state: S,
    /// The call whose answer was reached while the call had no place in that order.
    pub(super) call: usize,
    /// The search was not complete.
    pub(super) gave_up: bool,
}

/// The largest number of states that are tried. They need about 100 MB of memory.
const TRIED_MAX: usize = 1_000_000;

/// Finds an order that explains all answers. `step` returns the state after a call with this answer, or
/// `None` if the object could not give this answer in its current state.
pub(super) fn linearize<S: Clone + Eq + Hash, O>(
    initial: S,
    calls: &[Call<O>],
    step: impl Fn(&S, &O) -> Option<S>,
) -> Result<Vec<usize>, Stuck<S>> {
    let mut line = Line::new(calls);
    let marks = marks(calls.len());
    let mut left = calls.iter().filter(|call| call.returned.is_some()).count();
    let (mut state, mut done) = (initial, 0_u128);
    let mut tried = HashSet::new();
    let mut order: Vec<(usize, S)> = Vec::new();
    let mut stuck: Option<Stuck<S>> = None;
    let mut at = line.first();
    while left > 0 {
        let event = line.events[at];
        let place = if at == line.first()
            && let Some(call) =
                line.front().find(|call| step(&state, &calls[*call].op).as_ref() == Some(&state))
        {
            // A call that changes nothing is placed as soon as possible. If an order exists with a later
            // place for the call, one with this place exists, too.
            Some((call, state.clone()))
        } else if event.is_return {
            None
        } else {
            // Two sets with the same fingerprint could hide an order, but never invent one. With 128 bits
            // this is practically impossible.
            let next = step(&state, &calls[event.call].op)
                .filter(|next| *next != state && tried.insert((done ^ marks[event.call], next.clone())));
            let Some(next) = next else {
                at = line.next[at];
                continue;
            };
            Some((event.call, next))
        };
        if let Some((call, next)) = place {
            order.push((call, mem::replace(&mut state, next)));
            done ^= marks[call];
            left -= usize::from(calls[call].returned.is_some());
            line.lift(call);
            at = line.first();
            continue;
        }
        if stuck.as_ref().is_none_or(|stuck| stuck.order.len() < order.len()) {
            let order = order.iter().map(|(call, _)| *call).collect();
            stuck = Some(Stuck { order, state: state.clone(), call: event.call, gave_up: false });
        }
        let gave_up = tried.len() > TRIED_MAX;
        // Goes back to the last call that changed the state.
        loop {
            let Some((call, before)) = order.pop().filter(|_| !gave_up) else {
                let here = Stuck { order: Vec::new(), state, call: event.call, gave_up };
                return Err(stuck.map_or(here, |stuck| Stuck { gave_up, ..stuck }));
            };
            let changed = before != state;
            state = before;
            done ^= marks[call];
            left += usize::from(calls[call].returned.is_some());
            line.put_back(call);
            if changed {
                at = line.next[line.invocation[call]];
                break;
            }
        }
    }
    Ok(order.into_iter().map(|(call, _)| call).collect())
}

/// A random number for each call. The XOR of its calls' numbers identifies a set.
fn marks(count: usize) -> Vec<u128> {
    let mut random = Random::new(0);
    let mut half = move || u128::from(random.bits());
    (0..count).map(|_| half() << 64 | half()).collect()
}

#[derive(Debug, Clone, Copy)]
struct Event {
    call: usize,
    is_return: bool,
}

/// Invocations and answers in order of time, as a linked list. Calls are removed from the list and put back.
struct Line {
    events: Vec<Event>,
    next: Vec<usize>,
    previous: Vec<usize>,
    /// The positions of each call's two events.
    invocation: Vec<usize>,
    answer: Vec<Option<usize>>,
}

impl Line {
    /// Position 0 is the head, and also marks the end of the list.
    fn new<O>(calls: &[Call<O>]) -> Self {
        let mut timed: Vec<(u64, bool, usize)> = Vec::new();
        for (number, call) in calls.iter().enumerate() {
            timed.push((call.invoked, false, number));
            timed.extend(call.returned.map(|returned| (returned, true, number)));
        }
        // At the same time, invocations come before answers, because the calls are concurrent.
        timed.sort_unstable();
        let mut events = vec![Event { call: usize::MAX, is_return: false }];
        let (mut invocation, mut answer) = (vec![0; calls.len()], vec![None; calls.len()]);
        for (_, is_return, call) in timed {
            if is_return {
                answer[call] = Some(events.len());
            } else {
                invocation[call] = events.len();
            }
            events.push(Event { call, is_return });
        }
        let count = events.len();
        let next = (0..count).map(|at| (at + 1) % count).collect();
        let previous = (0..count).map(|at| (at + count - 1) % count).collect();
        Self { events, next, previous, invocation, answer }
    }

    fn first(&self) -> usize {
        self.next[0]
    }

    /// Calls that no earlier answer precedes.
    fn front(&self) -> impl Iterator<Item = usize> {
        let walk = std::iter::successors(Some(self.first()), |at| Some(self.next[*at]));
        walk.take_while(|at| *at != 0 && !self.events[*at].is_return).map(|at| self.events[at].call)
    }

    fn lift(&mut self, call: usize) {
        for at in [Some(self.invocation[call]), self.answer[call]].into_iter().flatten() {
            let (before, after) = (self.previous[at], self.next[at]);
            self.next[before] = after;
            self.previous[after] = before;
        }
    }

    /// Must be called in the reverse order of `lift`.
    fn put_back(&mut self, call: usize) {
        for at in [self.answer[call], Some(self.invocation[call])].into_iter().flatten() {
            let (before, after) = (self.previous[at], self.next[at]);
            self.next[before] = at;
            self.previous[after] = at;
        }
    }
}
