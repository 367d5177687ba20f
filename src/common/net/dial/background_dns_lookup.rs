//! A wrapper around the system resolver that tolerates an unresponsive name server.
//!
//! The system resolver waits 5 s for its first name server before it tries the second. A caller
//! with a shorter timeout would restart the lookup each time and never succeed. A lookup therefore
//! continues after its caller gives up, later callers join it, and a slow result is cached.

use std::{
    collections::HashMap,
    fmt, io,
    net::{IpAddr, ToSocketAddrs},
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

/// Only lookups slower than this are cached, because they may have outlasted a caller's timeout.
const SLOW_LOOKUP_THRESHOLD: Duration = Duration::from_millis(800);
/// How long the result of a slow lookup is cached.
const CACHE_TTL: Duration = Duration::from_secs(60);
/// A cached result older than this is still returned, but triggers a new lookup in the background.
const REFRESH_AGE: Duration = Duration::from_secs(10);

/// A cloneable form of `io::Result<Vec<IpAddr>>`.
type LookupResult = Result<Vec<IpAddr>, (io::ErrorKind, String)>;
type LookupFn = dyn Fn(&str) -> io::Result<Vec<IpAddr>> + Send + Sync;

/// Resolves host names. Concurrency is limited because each lookup blocks a thread. Cheap to clone.
#[derive(Clone)]
pub struct Resolver {
    lookup_fn: Arc<LookupFn>,
    hosts: Arc<Mutex<HashMap<String, HostState>>>,
    permits: Arc<Semaphore>,
}

/// The lookup in flight and the cached result for one host. It is removed when the host has
/// neither.
#[derive(Debug, Default)]
struct HostState {
    in_flight: Option<watch::Receiver<Option<LookupResult>>>,
    cached: Option<(Vec<IpAddr>, Instant)>,
}

impl Resolver {
    /// Creates a resolver that runs at most `max_concurrency` lookups at once.
    pub fn new(max_concurrency: usize) -> Self {
        Self::with_lookup_fn(max_concurrency, |host| {
            Ok((host, 0)
                .to_socket_addrs()?
                .map(|address| address.ip())
                .collect())
        })
    }

    fn with_lookup_fn(
        max_concurrency: usize,
        lookup_fn: impl Fn(&str) -> io::Result<Vec<IpAddr>> + Send + Sync + 'static,
    ) -> Self {
        Self {
            lookup_fn: Arc::new(lookup_fn),
            hosts: Arc::default(),
            permits: Arc::new(Semaphore::new(max_concurrency)),
        }
    }

    /// Resolves a host name or IP address to at least one address, in the system's order.
    ///
    /// Has no timeout, and takes 5 s or more while a name server is down. Dropping the future does
    /// not cancel the lookup.
    ///
    /// # Errors
    ///
    /// Fails if the lookup fails or returns no address.
    pub async fn resolve(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        if let Ok(literal) = host.parse() {
            return Ok(vec![literal]);
        }
        let mut in_flight = {
            let mut hosts = self.hosts.lock();
            let state = hosts.entry(host.to_owned()).or_default();
            let cached = state
                .cached
                .as_ref()
                .filter(|(_, at)| at.elapsed() < CACHE_TTL);
            if let Some((addresses, _)) = cached.filter(|(_, at)| at.elapsed() < REFRESH_AGE) {
                return Ok(addresses.clone());
            }
            // The lookup task is gone if its runtime has shut down.
            state
                .in_flight
                .take_if(|in_flight| in_flight.has_changed().is_err());
            let in_flight = state
                .in_flight
                .get_or_insert_with(|| self.spawn_lookup(host.to_owned()));
            if let Some((addresses, _)) = cached {
                return Ok(addresses.clone());
            }
            in_flight.clone()
        };
        let stopped = |_| io::Error::other("the DNS lookup was canceled");
        let result = in_flight
            .wait_for(Option::is_some)
            .await
            .map_err(stopped)?
            .clone();
        result
            .unwrap_or_else(no_addresses_error)
            .map_err(|(kind, message)| io::Error::new(kind, message))
    }

    fn spawn_lookup(&self, host: String) -> watch::Receiver<Option<LookupResult>> {
        let (sender, in_flight) = watch::channel(None);
        let this = self.clone();
        tokio::spawn(async move {
            let started = Instant::now();
            let result = this.run_lookup(host.clone()).await;
            this.record_result(&host, &result, started.elapsed());
            sender.send_replace(Some(result));
        });
        in_flight
    }

    async fn run_lookup(&self, host: String) -> LookupResult {
        let permit = self.permits.clone().acquire_owned().await;
        let lookup_fn = self.lookup_fn.clone();
        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            lookup_fn(&host)
        });
        let result = task.await.map_err(io::Error::other).flatten();
        let addresses = result.map_err(|error| (error.kind(), error.to_string()))?;
        if addresses.is_empty() {
            no_addresses_error()
        } else {
            Ok(addresses)
        }
    }

    fn record_result(&self, host: &str, result: &LookupResult, elapsed: Duration) {
        let mut hosts = self.hosts.lock();
        if let Some(state) = hosts.get_mut(host) {
            state.in_flight = None;
            match result {
                Ok(addresses) if elapsed > SLOW_LOOKUP_THRESHOLD => {
                    state.cached = Some((addresses.clone(), Instant::now()))
                }
                Ok(_) => state.cached = None,
                // Keep serving the cached result until it expires.
                Err(_) => {}
            }
        }
        let is_cached = |state: &HostState| {
            state
                .cached
                .as_ref()
                .is_some_and(|(_, at)| at.elapsed() < CACHE_TTL)
        };
        hosts.retain(|_, state| state.in_flight.is_some() || is_cached(state));
    }
}

fn no_addresses_error() -> LookupResult {
    Err((io::ErrorKind::NotFound, "no addresses found".to_owned()))
}

impl fmt::Debug for Resolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Resolver")
            .field("hosts", &self.hosts)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        atomic::{AtomicU8, Ordering::Relaxed},
        mpsc::channel,
    };

    use futures_util::FutureExt;

    use super::*;

    /// A resolver that takes `delay` and returns `10.0.0.N` for its Nth lookup.
    fn resolver(delay: Duration) -> (Resolver, Arc<AtomicU8>) {
        let lookups = Arc::new(AtomicU8::new(0));
        let count = lookups.clone();
        let resolver = Resolver::with_lookup_fn(4, move |_| {
            let number = count.fetch_add(1, Relaxed);
            // Used as a sleep: nothing is ever sent.
            let _ = channel::<()>().1.recv_timeout(delay);
            Ok(vec![[10, 0, 0, number].into()])
        });
        (resolver, lookups)
    }

    #[tokio::test]
    async fn slow_result_is_cached_for_later_callers() {
        let (resolver, lookups) = resolver(SLOW_LOOKUP_THRESHOLD + Duration::from_millis(100));
        for _ in 0..3 {
            assert!(resolver.resolve("db").now_or_never().is_none());
        }
        resolver.resolve("db").await.unwrap();
        let cached = resolver
            .resolve("db")
            .now_or_never()
            .expect("cached")
            .unwrap();
        assert_eq!(
            (cached, lookups.load(Relaxed)),
            (vec![[10, 0, 0, 0].into()], 1)
        );
    }

    #[tokio::test]
    async fn fast_result_is_not_cached() {
        let (resolver, _) = resolver(Duration::ZERO);
        for number in 0..3 {
            assert_eq!(
                resolver.resolve("db").await.unwrap(),
                [IpAddr::from([10, 0, 0, number])]
            );
        }
        assert!(resolver.hosts.lock().is_empty());
    }

    #[tokio::test]
    async fn literal_skips_lookup_and_empty_result_fails() {
        let resolver = Resolver::with_lookup_fn(1, |_| Ok(Vec::new()));
        assert_eq!(
            resolver.resolve("::1").await.unwrap(),
            [IpAddr::from([0, 0, 0, 0, 0, 0, 0, 1])]
        );
        assert_eq!(
            resolver.resolve("db").await.unwrap_err().kind(),
            io::ErrorKind::NotFound
        );
    }
}
