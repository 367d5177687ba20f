//! The latest greeting of each server that speaks first. Gateways send it to unauthenticated clients.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use tokio::{sync::watch, time::timeout};
use warren_core::destination::Target;

/// How long a request waits for the first health check of a new resource.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_SERVERS: usize = 4_096;

/// The latest greeting that each database server sent on a new connection, recorded during health checks and
/// logins. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct GreetingCache(watch::Sender<BTreeMap<String, Bytes>>);

impl GreetingCache {
    pub(super) fn insert(&self, target: &Target, greeting: Bytes) {
        self.0.send_modify(|greetings| {
            // Drops the entries of deleted resources. Health checks restore the others.
            if greetings.len() >= MAX_SERVERS {
                greetings.clear();
            }
            greetings.insert(target.to_string(), greeting);
        });
    }

    /// Returns the server's latest greeting without connecting to it.
    pub(crate) async fn get(&self, target: &Target) -> Option<Bytes> {
        let (mut greetings, key) = (self.0.subscribe(), target.to_string());
        let cached = greetings.wait_for(|greetings| greetings.contains_key(&key));
        let greetings = timeout(FIRST_CHECK_TIMEOUT, cached).await.ok()?.ok()?;
        greetings.get(&key).cloned()
    }
}
