//! The latest greeting of each server that speaks first. Gateways send it to unauthenticated
//! clients.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use tokio::{sync::watch, time::timeout};
use warren_core::net::destination::Target;

/// How long a request waits for the first health check of a new resource.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_SERVERS: usize = 4_096;

/// The latest greeting that each database server sent on a new connection, recorded during health
/// checks and logins. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct GreetingCache(watch::Sender<BTreeMap<String, Entry>>);

#[derive(Debug)]
enum Entry {
    Greeting(Bytes),
    /// The first health check has failed.
    CheckFailed,
}

impl GreetingCache {
    pub(super) fn insert(&self, target: &Target, greeting: Bytes) {
        self.insert_entry(target, Entry::Greeting(greeting));
    }

    fn insert_entry(&self, target: &Target, entry: Entry) {
        self.0.send_modify(|greetings| {
            // Drops the entries of deleted resources. Health checks restore the others.
            if greetings.len() >= MAX_SERVERS {
                greetings.clear();
            }
            greetings.insert(target.to_string(), entry);
        });
    }

    /// Records that a health check has failed, so that requests no longer wait for it.
    pub(crate) fn record_failed_check(&self, target: &Target) {
        let is_known = self.0.borrow().contains_key(&target.to_string());
        if !is_known {
            self.insert_entry(target, Entry::CheckFailed);
        }
    }

    /// Returns the server's latest greeting without connecting to it, or `None` if none is known.
    pub async fn get(&self, target: &Target, has_health_checks: bool) -> Option<Bytes> {
        let mut greetings = self.0.subscribe();
        let key = target.to_string();
        let cached =
            greetings.wait_for(|greetings| !has_health_checks || greetings.contains_key(&key));
        let greetings = timeout(FIRST_CHECK_TIMEOUT, cached).await.ok()?.ok()?;

        match greetings.get(&key)? {
            Entry::Greeting(greeting) => Some(greeting.clone()),
            Entry::CheckFailed => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn request_waits_only_for_a_first_health_check() {
        let cache = GreetingCache::default();
        let target = "db:3306".parse::<Target>().unwrap();
        assert_eq!(cache.get(&target, false).now_or_never(), Some(None));
        assert_eq!(cache.get(&target, true).now_or_never(), None);
        cache.record_failed_check(&target);
        assert_eq!(cache.get(&target, true).now_or_never(), Some(None));
        cache.insert(&target, "hello".into());
        cache.record_failed_check(&target);
        assert_eq!(cache.get(&target, true).await.unwrap(), "hello");
    }
}
