//! A linearizability checker: the Wing and Gong search with Lowe's memoization.
//!
//! The search walks the history and linearizes a call if the model could return the call's response
//! in its current state. When it reaches the response of a call that is not linearized yet, it
//! backtracks. Each pair of linearized calls and model state is visited at most once.
//!
//! Existing crates do not fit: one needs a benchmark suite at run time, one recurses and keeps
//! every dead end, and one is unmaintained. The tests compare this search with brute force.

use std::{collections::HashSet, hash::Hash, mem};

use crate::load::SeededRng;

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
pub(super) struct NoLinearization<S> {
    /// The longest valid prefix found, as call indices. `state` is the model's state after it.
    pub(super) order: Vec<usize>,
    pub(super) state: S,
    /// The call that could not be linearized after that prefix.
    pub(super) call: usize,
    /// Whether the search stopped at the state limit.
    pub(super) gave_up: bool,
}

/// Maximum number of states to visit, which take about 100 MB of memory.
const MAX_VISITED_STATES: usize = 1_000_000;

/// Finds an order of the calls that explains all responses. `step` returns the state after a call,
/// or `None` if the call's response is impossible in the given state.
pub(super) fn linearize<S: Clone + Eq + Hash, O>(
    initial: S,
    calls: &[Call<O>],
    step: impl Fn(&S, &O) -> Option<S>,
) -> Result<Vec<usize>, NoLinearization<S>> {
    let mut timeline = Timeline::new(calls);
    let fingerprints = call_fingerprints(calls.len());
    let mut remaining = calls.iter().filter(|call| call.returned.is_some()).count();
    let mut state = initial;
    let mut fingerprint = 0_u128;
    let mut visited = HashSet::new();
    let mut order: Vec<(usize, S)> = Vec::new();
    let mut best_failure: Option<NoLinearization<S>> = None;
    let mut position = timeline.first();
    while remaining > 0 {
        let event = timeline.events[position];
        let candidate = if position == timeline.first()
            && let Some(call) = timeline
                .minimal_calls()
                .find(|call| step(&state, &calls[*call].op).as_ref() == Some(&state))
        {
            // Linearize a call that leaves the state unchanged as early as possible. If a later
            // position is valid, so is this one.
            Some((call, state.clone()))
        } else if event.is_return {
            None
        } else {
            // A fingerprint collision could hide a valid order, but never accept an invalid one.
            // With 128 bits it is practically impossible.
            let next = step(&state, &calls[event.call].op).filter(|next| {
                *next != state
                    && visited.insert((fingerprint ^ fingerprints[event.call], next.clone()))
            });
            let Some(next) = next else {
                position = timeline.next[position];
                continue;
            };
            Some((event.call, next))
        };
        if let Some((call, next)) = candidate {
            order.push((call, mem::replace(&mut state, next)));
            fingerprint ^= fingerprints[call];
            remaining -= usize::from(calls[call].returned.is_some());
            timeline.unlink(call);
            position = timeline.first();
            continue;
        }
        if best_failure
            .as_ref()
            .is_none_or(|best_failure| best_failure.order.len() < order.len())
        {
            let order = order.iter().map(|(call, _)| *call).collect();
            best_failure = Some(NoLinearization {
                order,
                state: state.clone(),
                call: event.call,
                gave_up: false,
            });
        }
        let gave_up = visited.len() > MAX_VISITED_STATES;
        // Backtrack to the last call that changed the state.
        loop {
            let Some((call, before)) = order.pop().filter(|_| !gave_up) else {
                let failure = NoLinearization {
                    order: Vec::new(),
                    state,
                    call: event.call,
                    gave_up,
                };
                return Err(
                    best_failure.map_or(failure, |best_failure| NoLinearization {
                        gave_up,
                        ..best_failure
                    }),
                );
            };
            let changed = before != state;
            state = before;
            fingerprint ^= fingerprints[call];
            remaining += usize::from(calls[call].returned.is_some());
            timeline.relink(call);
            if changed {
                position = timeline.next[timeline.invocation[call]];
                break;
            }
        }
    }
    Ok(order.into_iter().map(|(call, _)| call).collect())
}

/// Returns a random value for each call. The XOR of these values identifies a set of calls (Zobrist
/// hashing).
fn call_fingerprints(count: usize) -> Vec<u128> {
    let mut random = SeededRng::new(0);
    let mut half = move || u128::from(random.next_u64());
    (0..count).map(|_| half() << 64 | half()).collect()
}

#[derive(Debug, Clone, Copy)]
struct TimelineEvent {
    call: usize,
    is_return: bool,
}

/// Invocations and responses in time order, as a doubly linked list from which calls can be
/// unlinked and relinked.
struct Timeline {
    events: Vec<TimelineEvent>,
    next: Vec<usize>,
    previous: Vec<usize>,
    /// The positions of each call's two events.
    invocation: Vec<usize>,
    completion: Vec<Option<usize>>,
}

impl Timeline {
    /// Position 0 is the head, and also marks the end of the list.
    fn new<O>(calls: &[Call<O>]) -> Self {
        let mut timed: Vec<(u64, bool, usize)> = Vec::new();
        for (number, call) in calls.iter().enumerate() {
            timed.push((call.invoked, false, number));
            timed.extend(call.returned.map(|returned| (returned, true, number)));
        }
        // On a tie, invocations sort before responses, so that the calls count as concurrent.
        timed.sort_unstable();
        let mut events = vec![TimelineEvent {
            call: usize::MAX,
            is_return: false,
        }];
        let mut invocation = vec![0; calls.len()];
        let mut completion = vec![None; calls.len()];
        for (_, is_return, call) in timed {
            if is_return {
                completion[call] = Some(events.len());
            } else {
                invocation[call] = events.len();
            }
            events.push(TimelineEvent { call, is_return });
        }
        let count = events.len();
        let next = (0..count).map(|position| (position + 1) % count).collect();
        let previous = (0..count)
            .map(|position| (position + count - 1) % count)
            .collect();
        Self {
            events,
            next,
            previous,
            invocation,
            completion,
        }
    }

    fn first(&self) -> usize {
        self.next[0]
    }

    /// Returns the calls that were invoked before the first remaining response.
    fn minimal_calls(&self) -> impl Iterator<Item = usize> {
        let walk = std::iter::successors(Some(self.first()), |position| Some(self.next[*position]));
        walk.take_while(|position| *position != 0 && !self.events[*position].is_return)
            .map(|position| self.events[position].call)
    }

    fn unlink(&mut self, call: usize) {
        for position in [Some(self.invocation[call]), self.completion[call]]
            .into_iter()
            .flatten()
        {
            let before = self.previous[position];
            let after = self.next[position];
            self.next[before] = after;
            self.previous[after] = before;
        }
    }

    /// Undoes `unlink`. Calls must be relinked in reverse order.
    fn relink(&mut self, call: usize) {
        for position in [self.completion[call], Some(self.invocation[call])]
            .into_iter()
            .flatten()
        {
            let before = self.previous[position];
            let after = self.next[position];
            self.next[before] = position;
            self.previous[after] = position;
        }
    }
}
