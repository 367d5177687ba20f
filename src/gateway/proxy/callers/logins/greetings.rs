//! The latest greeting of each MySQL resource's server.
//!
//! MySQL servers speak first, and drivers choose their behavior by the version and capabilities in the greeting. The
//! gateway answers unauthenticated clients from this cache, so that they never cause a connection to the server. Agents fill
//! it from memory, with the greeting of their last health check.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use tokio::{sync::watch, time::timeout};
use tracing::debug;
use warren_core::{
    id::{GroupId, Name},
    state::Revision,
};
use warren_protocols::mysql::{self, Greeting, PACKET_MAX};

use super::Shared;
use crate::{
    dispatch::{Calling, Kind},
    sessions::Wanted,
};

/// Minimum time between two requests to the agents for one resource.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// The same, after a request that returned no greeting.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long the entry of an unused or deleted resource is kept.
const RETENTION: Duration = Duration::from_secs(3_600);
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Holds at most one entry per resource.
#[derive(Debug, Default)]
pub(in crate::callers) struct Greetings(Mutex<BTreeMap<(GroupId, Name), Entry>>);

#[derive(Debug)]
struct Entry {
    revision: Revision,
    requested_at: Instant,
    state: watch::Sender<State>,
}

#[derive(Debug)]
enum State {
    Fetching,
    Unavailable,
    Known(Greeting),
}

impl Greetings {
    /// Records the greeting of an authenticated caller's connection.
    pub(super) fn update(&self, wanted: &Wanted, greeting: &Greeting) {
        if let Some(entry) = self.lock().get(&(wanted.group, wanted.resource.clone())) {
            entry.state.send_replace(State::Known(greeting.clone()));
        }
    }

    /// Returns the resource's state, and whether the caller must fetch the greeting and send the result to that state.
    fn lookup(&self, wanted: &Wanted, revision: Revision, now: Instant) -> (watch::Sender<State>, bool) {
        let (mut entries, key) = (self.lock(), (wanted.group, wanted.resource.clone()));
        if let Some(entry) = entries.get_mut(&key).filter(|entry| entry.revision == revision) {
            let has_failed = matches!(*entry.state.borrow(), State::Unavailable);
            let interval = if has_failed { RETRY_INTERVAL } else { REFRESH_INTERVAL };
            let is_due = now.duration_since(entry.requested_at) >= interval;
            if is_due {
                entry.requested_at = now;
                if has_failed {
                    entry.state.send_replace(State::Fetching);
                }
            }
            return (entry.state.clone(), is_due);
        }
        entries.retain(|_, entry| now.duration_since(entry.requested_at) < RETENTION);
        let state = watch::Sender::new(State::Fetching);
        entries.insert(key, Entry { revision, requested_at: now, state: state.clone() });
        (state, true)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(GroupId, Name), Entry>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Shared {
    /// Returns the greeting for an unauthenticated client. Waits only while the first one is being fetched.
    pub(super) async fn cached_greeting(self: &Arc<Self>, wanted: &Wanted, calling: Calling) -> Greeting {
        let Some((revision, _)) = self.dispatcher.follow(wanted) else { return Greeting::fallback() };
        let (state, must_fetch) = self.greetings.lookup(wanted, revision, Instant::now());
        let mut current = state.subscribe();
        if must_fetch {
            // In its own task, because other clients wait for the result even if this one is evicted.
            let (shared, wanted) = (self.clone(), wanted.clone());
            self.tasks.spawn(async move {
                let fetched = Box::pin(shared.fetch_greeting(wanted, calling)).await;
                state.send_modify(|state| match fetched {
                    Some(greeting) => *state = State::Known(greeting),
                    None if matches!(state, State::Known(_)) => {}
                    None => *state = State::Unavailable,
                });
            });
        }
        let is_fetching = matches!(*current.borrow_and_update(), State::Fetching);
        if is_fetching {
            // This fails only if the resource changed and the task ended.
            let _ = current.changed().await;
        }
        match &*current.borrow() {
            State::Known(greeting) => greeting.clone(),
            State::Fetching | State::Unavailable => Greeting::fallback(),
        }
    }

    async fn fetch_greeting(&self, wanted: Wanted, calling: Calling) -> Option<Greeting> {
        let resource = wanted.resource.clone();
        let mut call = match self.dispatcher.call(wanted, calling, Kind::CachedGreeting).await {
            Ok(call) => call,
            Err(not_opened) => {
                debug!(%resource, detail = not_opened.detail, "failed to fetch the MySQL greeting from an agent");
                return None;
            }
        };
        let read = timeout(READ_TIMEOUT, mysql::read(call.agent(), PACKET_MAX)).await;
        call.finish();
        Greeting::parse(&read.ok()?.ok()?.1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agents_are_asked_once_per_interval_regardless_of_the_number_of_clients() {
        let (greetings, start) = (Greetings::default(), Instant::now());
        let wanted = Wanted { group: GroupId::from_random(1), resource: "shop".parse().unwrap() };
        let fetches = |revision, after| {
            (0..100).filter(|_| greetings.lookup(&wanted, revision, start + after).1).count()
        };
        assert_eq!(fetches(1, Duration::ZERO), 1);
        assert_eq!(fetches(1, RETRY_INTERVAL), 0, "the first request is still running");
        greetings.lookup(&wanted, 1, start).0.send_replace(State::Unavailable);
        assert_eq!(fetches(1, Duration::ZERO), 0);
        assert_eq!(fetches(1, RETRY_INTERVAL), 1);
        greetings.update(&wanted, &Greeting::fallback());
        assert_eq!(fetches(1, REFRESH_INTERVAL), 0);
        assert_eq!(fetches(1, REFRESH_INTERVAL * 2), 1);
        let state = |revision| greetings.lookup(&wanted, revision, start).0;
        assert!(matches!(*state(1).borrow(), State::Known(_)), "clients do not wait for a refresh");
        assert!(matches!(*state(2).borrow(), State::Fetching), "the target might have changed");
    }
}
