//! Loads and caches the system trust store.

use std::{
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use rustls::RootCertStore;

/// Minimum time between reads of the system trust store. Reading it is expensive, and
/// unauthenticated clients can trigger it by starting a single sign-on.
const MIN_RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the system trust store. The first nonempty result is cached for the life of the process.
pub(super) fn system_roots() -> Arc<RootCertStore> {
    static CACHE: OnceLock<Arc<RootCertStore>> = OnceLock::new();
    CACHE.get().cloned().unwrap_or_else(|| {
        let roots = crate::block_in_place!(current_system_roots());
        if !roots.is_empty() {
            CACHE.get_or_init(|| roots.clone());
        }
        roots
    })
}

/// Returns the system trust store as it was at most a second ago. Blocks while reading it.
pub(super) fn current_system_roots() -> Arc<RootCertStore> {
    static CACHE: RootCache = RootCache::new(MIN_RELOAD_INTERVAL);
    CACHE.get(Instant::now(), load)
}

#[allow(clippy::disallowed_methods, reason = "blocking API")]
fn load() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots
}

struct RootCache {
    max_age: Duration,
    loaded: Mutex<Option<(Instant, Arc<RootCertStore>)>>,
}

impl RootCache {
    const fn new(max_age: Duration) -> Self {
        Self {
            max_age,
            loaded: Mutex::new(None),
        }
    }

    /// Returns the cached CA certificates, or calls `load` if they are too old. An empty result is
    /// never reused, because the read may have failed.
    fn get(&self, now: Instant, load: impl FnOnce() -> RootCertStore) -> Arc<RootCertStore> {
        let mut loaded = self.loaded.lock();
        if let Some((at, roots)) = &*loaded
            && !roots.is_empty()
            && now.saturating_duration_since(*at) < self.max_age
        {
            return roots.clone();
        }
        let roots = Arc::new(load());
        *loaded = Some((now, roots.clone()));
        roots
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_is_reread_when_empty_or_stale() {
        let certified = rcgen::generate_simple_self_signed(["ca.example".to_owned()]).unwrap();
        let store = |count: usize| {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(vec![certified.cert.der().clone(); count]);
            roots
        };
        let cache = RootCache::new(MIN_RELOAD_INTERVAL);
        let start = Instant::now();
        assert_eq!(cache.get(start, || store(0)).len(), 0);
        assert_eq!(cache.get(start, || store(1)).len(), 1);
        assert_eq!(cache.get(start, || store(2)).len(), 1);
        assert_eq!(cache.get(start + MIN_RELOAD_INTERVAL, || store(2)).len(), 2);
    }
}
