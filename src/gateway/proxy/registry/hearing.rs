//! Limits how much of its time a gateway spends on the reports of one group's agents.

use std::{collections::BTreeMap, time::Duration};

use tokio::{
    sync::{Mutex, MutexGuard},
    time::{Instant, sleep},
};
use warren_core::id::AgentId;

/// Work up to this needs no rest: short reports are not worth one each, and several members report the same
/// news at once.
const RESTS_FROM: Duration = Duration::from_millis(50);
/// One part in this many of a gateway's time is for the reports of one group's agents.
const PARTS: u32 = 10;
/// How often the store may be written to on behalf of one agent.
const NOTED_EVERY: Duration = Duration::from_secs(60);

/// Each group has one, which outlives its agents' tunnels. Reports of the group's agents are handled one
/// after the other, for a tenth of the time at most. The rest is for other work on the same thread.
#[derive(Debug, Default)]
pub(crate) struct Hearing {
    /// Time spent since the last rest.
    spent: Mutex<Duration>,
    noted: parking_lot::Mutex<BTreeMap<AgentId, Instant>>,
}

/// The right to have one report handled.
#[derive(Debug)]
pub(crate) struct Turn<'a>(MutexGuard<'a, Duration>);

impl Hearing {
    /// Waits until earlier reports are handled, then for the time that they owe to other work.
    pub(crate) async fn turn(&self) -> Turn<'_> {
        let mut spent = self.spent.lock().await;
        if *spent >= RESTS_FROM {
            sleep(*spent * (PARTS - 1)).await;
            *spent = Duration::ZERO;
        }
        Turn(spent)
    }

    /// Returns how long to wait before the store may be written to for this agent. `None` means now, and then
    /// not again for a minute.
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
    /// Ends the turn, and counts the time that the report took.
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
        assert_eq!(start.elapsed(), Duration::from_millis(900), "it has rested");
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
        assert_eq!(hearing.noted.lock().len(), 1, "the other one is forgotten");
    }
}
