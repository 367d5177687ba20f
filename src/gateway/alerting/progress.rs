//! Notices that events are not being recorded although the store works, whatever the cause.

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use warren_core::{condition::ConditionKind, group::timing::Timing};
use warren_store::StoreHealth;

use crate::EventContext;

/// How the recorder on this gateway is getting on.
#[derive(Debug, Default)]
pub(crate) struct Progress(Mutex<ProgressState>);

#[derive(Debug, Default)]
struct ProgressState {
    /// Since when the next round has been due. `None` if another gateway records.
    round_due: Option<Instant>,
    /// The first and the latest attempt to save events, unless one has succeeded since. Rounds
    /// complete between the attempts, because each failure restarts the delays of all changes.
    attempts: Option<(Instant, Instant)>,
    /// Since when the oldest change has waited for its turn.
    backlog_since: Option<Instant>,
}

impl Progress {
    /// Getting the lease again is no progress, because a round that takes too long loses it.
    pub(crate) fn take_over(&self) {
        self.0.lock().round_due.get_or_insert_with(Instant::now);
    }

    pub(crate) fn hand_over(&self) {
        *self.0.lock() = ProgressState::default();
    }

    pub(crate) fn complete_round(&self, backlog_since: Option<Instant>) {
        let mut state = self.0.lock();
        state.round_due = Some(Instant::now());
        state.backlog_since = backlog_since;
    }

    pub(crate) fn begin_save(&self) {
        let now = Instant::now();
        let mut state = self.0.lock();
        let (_, latest) = state.attempts.get_or_insert((now, now));
        *latest = now;
    }

    pub(crate) fn complete_save(&self) {
        let mut state = self.0.lock();
        state.attempts = None;
        state.round_due = Some(Instant::now());
    }

    /// Keeps the condition `events_delayed` up to date. Never returns, and never waits for the
    /// store.
    pub(crate) async fn watch(&self, context: &EventContext) {
        let conditions = context.registry.health().gateway_conditions();
        loop {
            let is_store_available = context.store.health() == StoreHealth::Available;
            let is_delayed = self.0.lock().check(is_store_available, Instant::now());
            conditions.set(ConditionKind::EventsDelayed, is_delayed.then_some(""));
            sleep(context.timeouts.tick_interval).await;
        }
    }
}

impl ProgressState {
    /// Returns whether events are overdue.
    fn check(&mut self, is_store_available: bool, now: Instant) -> bool {
        // The store's own condition says that nothing can be recorded.
        if !is_store_available {
            self.round_due = self.round_due.and(Some(now));
            self.attempts = None;
            self.backlog_since = None;
        }

        // The attempts stop if the change has been undone, and then nothing is waiting.
        let limit = Timing::current().lasting_failure;
        self.attempts
            .take_if(|(_, latest)| now > *latest + limit * 3);

        self.round_due.is_some_and(|due| now > due + limit)
            || self.backlog_since.is_some_and(|since| now > since + limit)
            || self
                .attempts
                .is_some_and(|(first, latest)| latest > first + limit)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn events_are_delayed_by_a_stalled_round_or_by_saves_that_keep_failing() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        for (case, round_due, attempts, is_store_available, is_delayed) in [
            ("rounds complete", Some(299), None, true, false),
            ("another gateway records", None, None, true, false),
            ("a round has stalled", Some(200), None, true, true),
            (
                "so has the store",
                Some(200),
                Some((200, 290)),
                false,
                false,
            ),
            (
                "one save has failed",
                Some(299),
                Some((200, 200)),
                true,
                false,
            ),
            (
                "saves keep failing",
                Some(299),
                Some((200, 290)),
                true,
                true,
            ),
            (
                "nothing is left to save",
                Some(299),
                Some((0, 90)),
                true,
                false,
            ),
        ] {
            let mut state = ProgressState {
                round_due: round_due.map(at),
                attempts: attempts.map(|(first, latest)| (at(first), at(latest))),
                backlog_since: None,
            };
            assert_eq!(
                state.check(is_store_available, at(300)),
                is_delayed,
                "{case}"
            );
        }
    }
}
