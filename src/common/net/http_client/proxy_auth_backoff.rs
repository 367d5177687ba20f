//! Pauses requests after a proxy rejects their credentials, so that retries do not lock the proxy
//! account.

use std::{collections::BTreeMap, time::Instant};

use aws_lc_rs::digest;
use parking_lot::Mutex;
use warren_core::limits::backoff::Backoff;

/// A hash of a server, a proxy and the proxy's credentials, used as the key for backoff.
///
/// Correcting the password changes the key, so the next request is sent at once. The server is
/// included because a proxy may require authentication for only some destinations.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ProxyRoute(Vec<u8>);

impl ProxyRoute {
    pub(super) fn new(server: &str, proxy_url: &str) -> Self {
        Self(
            digest::digest(&digest::SHA256, format!("{server} {proxy_url}").as_bytes())
                .as_ref()
                .to_vec(),
        )
    }
}

/// Pauses requests through a proxy after it has rejected their credentials.
pub(super) struct ProxyBackoff(Mutex<BTreeMap<ProxyRoute, RoutePause>>);

struct RoutePause {
    until: Instant,
    backoff: Backoff,
}

impl RoutePause {
    fn start(mut backoff: Backoff, now: Instant) -> Self {
        // No jitter: a shorter pause would only add failed logins.
        Self {
            until: now + backoff.next_delay(u64::MAX),
            backoff,
        }
    }
}

impl ProxyBackoff {
    pub(super) const fn new() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }

    /// Returns whether a request may be sent. The first request after a pause starts the next
    /// pause, so that only one request tries the credentials again.
    pub(super) fn admit(&self, route: &ProxyRoute, now: Instant) -> bool {
        let mut pauses = self.0.lock();
        let Some(pause) = pauses.get_mut(route) else {
            return true;
        };
        let has_ended = now >= pause.until;
        if has_ended {
            *pause = RoutePause::start(pause.backoff, now);
        }
        has_ended
    }

    pub(super) fn record_rejection(&self, route: ProxyRoute, now: Instant) {
        self.0
            .lock()
            .entry(route)
            .or_insert_with(|| RoutePause::start(Backoff::REJECTED, now));
    }

    pub(super) fn reset(&self, route: &ProxyRoute) {
        self.0.lock().remove(route);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn one_request_is_admitted_per_doubling_pause_until_reset() {
        let backoff = ProxyBackoff::new();
        let start = Instant::now();
        let route = ProxyRoute::new("vault:443", "http://user:wrong@proxy:3128");
        let mut admitted = Vec::new();
        for second in (0..1_000).flat_map(|second| [second; 3]) {
            let now = start + Duration::from_secs(second);
            if backoff.admit(&route, now) {
                admitted.push(second);
                backoff.record_rejection(route.clone(), now);
            }
        }
        assert_eq!(admitted, [0, 10, 30, 70, 150, 310, 610, 910]);
        assert!(backoff.admit(
            &ProxyRoute::new("vault:443", "http://user:right@proxy:3128"),
            start
        ));
        backoff.reset(&route);
        assert!(backoff.admit(&route, start));
    }
}
