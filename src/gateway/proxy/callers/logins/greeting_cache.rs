//! The latest greeting of each resource whose server speaks first.
//!
//! Drivers choose their behavior by the version and capabilities in the greeting. The gateway
//! answers unauthenticated clients from this cache, so that they never cause a connection to the
//! server. Agents fill it from memory, with the greeting of their last health check.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{io::AsyncReadExt, sync::watch, time::timeout};
use tokio_util::task::TaskTracker;
use tracing::debug;
use warren_access::AccessRequest;
use warren_core::group::state::Revision;
use warren_fleet::resource_key::ResourceKey;

use crate::{
    callers::CallerServices,
    dispatch::{Dispatcher, SessionPurpose},
    timeouts::GreetingTimeouts,
};

/// Maximum size of a greeting, in bytes.
const MAX_GREETING_LEN: u64 = 64 << 10;

/// Fetches greetings from agents and caches them.
#[derive(Debug)]
pub(super) struct GreetingCache {
    table: GreetingTable,
    dispatcher: Arc<Dispatcher>,
    tasks: TaskTracker,
}

/// The cached greetings, at most one per resource.
#[derive(Debug, Default)]
struct GreetingTable {
    entries: Mutex<BTreeMap<ResourceKey, GreetingEntry>>,
    timeouts: GreetingTimeouts,
}

#[derive(Debug)]
struct GreetingEntry {
    revision: Revision,
    requested_at: Instant,
    state: watch::Sender<GreetingState>,
}

#[derive(Debug)]
enum GreetingState {
    Fetching,
    Unavailable,
    Cached(Bytes),
}

impl GreetingCache {
    pub(super) fn new(services: &CallerServices) -> Self {
        Self {
            table: GreetingTable::default(),
            dispatcher: services.dispatcher.clone(),
            tasks: services.tasks.clone(),
        }
    }

    /// Records the greeting of an authenticated caller's connection.
    pub(super) fn update(&self, key: &ResourceKey, greeting: Bytes) {
        self.table.update(key, greeting);
    }

    /// Returns the greeting for an unauthenticated client.
    ///
    /// Waits while the first one is being fetched, or if this call causes a refresh.
    pub(super) async fn get(&self, key: &ResourceKey, remote_addr: SocketAddr) -> Option<Bytes> {
        let (revision, _) = self.dispatcher.watch_resource(key)?;
        let (state, must_fetch) = self.table.lookup(key, revision, Instant::now());
        let mut current = state.subscribe();
        let is_fetching = matches!(*current.borrow_and_update(), GreetingState::Fetching);

        if must_fetch {
            // In its own task, because other clients wait for the result even if this one is
            // evicted.
            let dispatcher = self.dispatcher.clone();
            let key = key.clone();
            let limit = self.table.timeouts.read;
            self.tasks.spawn(async move {
                let fetched = Box::pin(fetch_greeting(&dispatcher, key, remote_addr, limit)).await;
                state.send_modify(|state| match fetched {
                    Some(greeting) => *state = GreetingState::Cached(greeting),
                    None if matches!(state, GreetingState::Cached(_)) => {}
                    None => *state = GreetingState::Unavailable,
                });
            });
        }

        if is_fetching {
            // This fails only if the resource changed and the task ended.
            let _ = current.changed().await;
        } else if must_fetch {
            // The cached greeting may be hours old, and from before an upgrade of the server.
            let _ = timeout(self.table.timeouts.refresh, current.changed()).await;
        }

        match &*current.borrow() {
            GreetingState::Cached(greeting) => Some(greeting.clone()),
            GreetingState::Fetching | GreetingState::Unavailable => None,
        }
    }
}

impl GreetingTable {
    fn update(&self, key: &ResourceKey, greeting: Bytes) {
        if let Some(entry) = self.entries.lock().get(key) {
            entry.state.send_replace(GreetingState::Cached(greeting));
        }
    }

    /// Returns the state of the resource's cached greeting, and whether a fetch is due. If it is,
    /// the calling code must fetch the greeting and update the state.
    fn lookup(
        &self,
        key: &ResourceKey,
        revision: Revision,
        now: Instant,
    ) -> (watch::Sender<GreetingState>, bool) {
        let mut entries = self.entries.lock();
        if let Some(entry) = entries.get_mut(key)
            && entry.revision == revision
        {
            let has_failed = matches!(*entry.state.borrow(), GreetingState::Unavailable);
            let interval = if has_failed {
                self.timeouts.retry_interval
            } else {
                self.timeouts.refresh_interval
            };

            let is_due = now.duration_since(entry.requested_at) >= interval;
            if is_due {
                entry.requested_at = now;
                if has_failed {
                    entry.state.send_replace(GreetingState::Fetching);
                }
            }
            return (entry.state.clone(), is_due);
        }

        entries.retain(|_, entry| now.duration_since(entry.requested_at) < self.timeouts.retention);
        let state = watch::Sender::new(GreetingState::Fetching);
        entries.insert(
            key.clone(),
            GreetingEntry {
                revision,
                requested_at: now,
                state: state.clone(),
            },
        );
        (state, true)
    }
}

async fn fetch_greeting(
    dispatcher: &Dispatcher,
    key: ResourceKey,
    remote_addr: SocketAddr,
    read_timeout: Duration,
) -> Option<Bytes> {
    let resource = key.resource.clone();
    let access = dispatcher.access(AccessRequest::internal(key, remote_addr), None);
    let mut session = match dispatcher
        .open_session(access, SessionPurpose::CachedGreeting)
        .await
    {
        Ok(session) => session,
        Err(error) => {
            debug!(%resource, detail = error.detail, "failed to fetch the server's greeting from an agent");
            return None;
        }
    };

    let mut greeting = Vec::new();
    let mut reader = AsyncReadExt::take(session.agent_stream(), MAX_GREETING_LEN);
    let read = timeout(read_timeout, reader.read_to_end(&mut greeting)).await;
    session.finish();

    match read {
        Ok(Ok(1..)) => Some(greeting.into()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use warren_core::id::GroupId;

    use super::*;

    const TIMEOUTS: GreetingTimeouts = GreetingTimeouts::DEFAULT;

    #[test]
    fn greeting_is_fetched_once_per_interval_for_any_number_of_clients() {
        let table = GreetingTable::default();
        let start = Instant::now();
        let resource_key = ResourceKey {
            group: GroupId::from_random(1),
            resource: "shop".parse().unwrap(),
        };
        let fetches = |revision, after| {
            (0..100)
                .filter(|_| table.lookup(&resource_key, revision, start + after).1)
                .count()
        };
        assert_eq!(fetches(1, Duration::ZERO), 1);
        assert_eq!(
            fetches(1, TIMEOUTS.retry_interval),
            0,
            "the first request is still running"
        );
        table
            .lookup(&resource_key, 1, start)
            .0
            .send_replace(GreetingState::Unavailable);
        assert_eq!(fetches(1, Duration::ZERO), 0);
        assert_eq!(fetches(1, TIMEOUTS.retry_interval), 1);
        table.update(&resource_key, Bytes::from_static(b"greeting"));
        assert_eq!(fetches(1, TIMEOUTS.refresh_interval), 0);
        assert_eq!(fetches(1, TIMEOUTS.refresh_interval * 2), 1);
        let state = |revision| table.lookup(&resource_key, revision, start).0;
        assert!(
            matches!(*state(1).borrow(), GreetingState::Cached(_)),
            "kept during a refresh"
        );
        assert!(
            matches!(*state(2).borrow(), GreetingState::Fetching),
            "the target might have changed"
        );
    }
}
