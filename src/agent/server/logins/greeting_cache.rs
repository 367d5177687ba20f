//! The latest greeting of each MySQL server, which gateways show to clients that have not authenticated yet.

use std::{collections::BTreeMap, time::Duration};

use tokio::{sync::watch, time::timeout};
use warren_core::destination::Target;
use warren_protocols::mysql::Greeting;

/// How long a request waits for the first health check of a new resource.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
const SERVERS_MAX: usize = 4_096;

/// Filled by health checks and logins. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct GreetingCache(watch::Sender<BTreeMap<String, Greeting>>);

impl Default for GreetingCache {
    fn default() -> Self {
        Self(watch::Sender::new(BTreeMap::new()))
    }
}

impl GreetingCache {
    pub(super) fn insert(&self, target: &Target, greeting: &Greeting) {
        self.0.send_modify(|greetings| {
            // Drops the entries of deleted resources. Health checks restore the others.
            if greetings.len() >= SERVERS_MAX {
                greetings.clear();
            }
            greetings.insert(target.to_string(), greeting.clone());
        });
    }

    /// Returns the server's latest greeting without connecting to it.
    pub(crate) async fn get(&self, target: &Target) -> Option<Greeting> {
        let (mut greetings, key) = (self.0.subscribe(), target.to_string());
        let cached = greetings.wait_for(|greetings| greetings.contains_key(&key));
        let greetings = timeout(FIRST_CHECK_TIMEOUT, cached).await.ok()?.ok()?;
        greetings.get(&key).cloned()
    }
}
