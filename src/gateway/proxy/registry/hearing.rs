//! Limits the CPU time and store writes that one group's snapshots can cause.

use std::{collections::BTreeMap, time::Duration};

use tokio::{
    sync::{Mutex, MutexGuard},
    time::{Instant, sleep},
};
use warren_core::id::AgentId;

/// Work up to this amount needs no pause. Small snapshots do not warrant one, and all members report a change
/// at the same time.
const RESTS_FROM: Duration = Duration::from_millis(50);
/// A group may use one part in this many of a thread's time.
const PARTS: u32 = 10;
/// Minimum time between two store writes for one agent.
const NOTED_EVERY: Duration = Duration::from_secs(60);

/// Serializes the processing of one group's snapshots, and limits it to a tenth of a thread's time. The
/// budget outlives tunnels, so reconnecting does not reset it.
#[derive(Debug, Default)]
pub(crate) struct Hearing {
    /// CPU time spent since the last pause.
    spent: Mutex<Duration>,
    noted: parking_lot::Mutex<BTreeMap<AgentId, Instant>>,
}

/// Permission to process one snapshot.
#[derive(Debug)]
pub(crate) struct Turn<'a>(MutexGuard<'a, Duration>);

impl Hearing {
    /// Waits for earlier snapshots to be processed, and then for any pause that their cost requires.
    pub(crate) async fn turn(&self) -> Turn<'_> {
        let mut spent = self.spent.lock().await;
        if *spent >= RESTS_FROM {
            sleep(*spent * (PARTS - 1)).await;
            *spent = Duration::ZERO;
        }
        Turn(spent)
    }

    /// Returns how long the agent's next store write must wait. `None` allows the write now, and starts a new
    /// interval.
    pub(crate) fn note(&self, agent: AgentId, now: Instant) -> Option<Duration> {
        let mut noted = self.noted.lock();
        noted.retain(|_, at| now.duration_since(*at) < NOTED_EVERY);
        if let Some(at) = noted.get(&agent) {
            return Some(NOTED_EVERY - now.duration_since(*at));
        }
        noted.insert(agent, now);
        None
    }
}

impl Turn<'_> {
    /// Releases the permit and charges the processing time to the budget.
    pub(crate) fn took(mut self, spent: Duration) {
        *self.0 += spent;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_group_that_took_long_leaves_the_time_to_others() {
        let (hearing, start) = (Hearing::default(), Instant::now());
        for _ in 0..4 {
            hearing.turn().await.took(Duration::from_millis(1));
        }
        assert_eq!(start.elapsed(), Duration::ZERO);
        hearing.turn().await.took(Duration::from_millis(96));
        drop(hearing.turn().await);
        assert_eq!(start.elapsed(), Duration::from_millis(900));
        drop(hearing.turn().await);
        assert_eq!(start.elapsed(), Duration::from_millis(900), "the pause is not repeated");
    }

    #[tokio::test(start_paused = true)]
    async fn whoever_goes_away_in_its_turn_leaves_the_rest_to_the_next() {
        let hearing = Hearing::default();
        hearing.turn().await.took(Duration::from_millis(100));
        let gone = tokio::time::timeout(Duration::from_millis(50), hearing.turn()).await;
        let start = Instant::now();
        drop(hearing.turn().await);
        assert!(gone.is_err() && start.elapsed() == Duration::from_millis(900));
    }

    #[test]
    fn an_agent_is_noted_once_a_minute() {
        let (hearing, now, agent) = (Hearing::default(), Instant::now(), AgentId::from_random);
        let at = |seconds| now + Duration::from_secs(seconds);
        assert_eq!((hearing.note(agent(1), now), hearing.note(agent(2), now)), (None, None));
        assert_eq!(hearing.note(agent(1), at(20)), Some(Duration::from_secs(40)));
        assert_eq!(hearing.note(agent(1), at(60)), None);
        assert_eq!(hearing.noted.lock().len(), 1, "the expired entry is evicted");
    }
}
