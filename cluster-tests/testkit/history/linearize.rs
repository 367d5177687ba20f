//! A linearizability checker: the Wing and Gong search with Lowe's memoization.
//!
//! The search walks the history and linearizes a call if the model could return the call's response in its
//! current state. When it reaches the response of a call that is not linearized yet, it backtracks. Each pair
//! of linearized calls and model state is visited at most once.
//!
//! Existing crates do not fit: one needs a benchmark suite at run time, one recurses and keeps every dead
//! end, and one is unmaintained. The tests compare this search with brute force.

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

/// The error when no valid order was found.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Stuck<S> {
    /// The longest valid prefix found, as call indices. `state` is the model's state after it.
    pub(super) order: Vec<usize>,
    pub(super) state: S,
    /// The call that could not be linearized after that prefix.
    pub(super) call: usize,
    /// Whether the search stopped at the state limit.
    pub(super) gave_up: bool,
}

/// Maximum number of states to visit, which take about 100 MB of memory.
const TRIED_MAX: usize = 1_000_000;

/// Finds an order of the calls that explains all responses. `step` returns the state after a call, or `None`
/// if the call's response is impossible in the given state.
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
            // Linearize a call that leaves the state unchanged as early as possible. If a later position is
            // valid, so is this one.
            Some((call, state.clone()))
        } else if event.is_return {
            None
        } else {
            // A fingerprint collision could hide a valid order, but never accept an invalid one. With 128
            // bits it is practically impossible.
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
        // Backtrack to the last call that changed the state.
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

/// Returns a random value for each call. The XOR of these values identifies a set of calls (Zobrist hashing).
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

/// Invocations and responses in time order, as a doubly linked list from which calls can be unlinked and
/// relinked.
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
        // On a tie, invocations sort before responses, so that the calls count as concurrent.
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

    /// Returns the calls that were invoked before the first remaining response.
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

    /// Undoes `unlink`. Calls must be relinked in reverse order.
    fn put_back(&mut self, call: usize) {
        for at in [self.answer[call], Some(self.invocation[call])].into_iter().flatten() {
            let (before, after) = (self.previous[at], self.next[at]);
            self.next[before] = at;
            self.previous[after] = at;
        }
    }
}
