//! A wrapper around the system resolver that tolerates an unresponsive name server.
//!
//! The system resolver waits 5 s for its first name server before it tries the second. A caller
//! with a shorter timeout would restart the lookup each time and never succeed. A lookup therefore
//! continues after its caller gives up, later callers join it, and meanwhile they get the last
//! good answer. So do the callers of a lookup that fails for lack of a name server (RFC 8767).

use std::{
    collections::HashMap,
    fmt, io,
    net::{IpAddr, ToSocketAddrs},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, watch},
    time::{Instant, sleep, timeout},
};
use warren_core::condition::ConditionKind;

use crate::{conditions::ProcessConditions, timeouts::DnsTimeouts};

/// Beyond this many hosts, the oldest answer is forgotten.
const MAX_HOSTS: usize = 4_096;

/// A cloneable form of `io::Result<Vec<IpAddr>>`.
type LookupResult = Result<Vec<IpAddr>, (io::ErrorKind, String)>;
type LookupFn = dyn Fn(&str) -> io::Result<Vec<IpAddr>> + Send + Sync;

/// Resolves host names. Concurrency is limited because each lookup blocks a thread. Cheap to clone.
#[derive(Clone)]
pub struct Resolver {
    lookup_fn: Arc<LookupFn>,
    hosts: Arc<Mutex<HashMap<String, HostState>>>,
    permits: Arc<Semaphore>,
    conditions: Option<ProcessConditions>,
    timeouts: DnsTimeouts,
}

/// The lookup in flight and the last good answer for one host. It is removed when the host has
/// neither.
#[derive(Debug, Default)]
struct HostState {
    in_flight: Option<watch::Receiver<Option<LookupResult>>>,
    last_good: Option<(Vec<IpAddr>, Instant)>,
    /// When a lookup was last found to be slow or failing.
    troubled_at: Option<Instant>,
    has_failed: bool,
}

impl HostState {
    fn last_good(&self, max_stale_age: Duration) -> Option<Vec<IpAddr>> {
        let (addresses, at) = self.last_good.as_ref()?;
        (at.elapsed() < max_stale_age).then(|| addresses.clone())
    }

    fn was_troubled_within(&self, period: Duration) -> bool {
        self.troubled_at.is_some_and(|at| at.elapsed() < period)
    }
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
            conditions: None,
            timeouts: DnsTimeouts::DEFAULT,
        }
    }

    /// Raises `dns_failing` in `conditions` while lookups fail and stale answers are served.
    pub fn report_to(&mut self, conditions: ProcessConditions) {
        self.conditions = Some(conditions);
    }

    /// Resolves a host name or IP address to at least one address, in the system's order.
    ///
    /// Has no timeout. A new name takes 5 s or more while a name server is down. Dropping the future
    /// does not cancel the lookup.
    ///
    /// # Errors
    ///
    /// Fails if the name has no address, or if the lookup fails and none has succeeded for a day.
    pub async fn resolve(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        if let Ok(literal) = host.parse() {
            return Ok(vec![literal]);
        }
        let (mut in_flight, last_good) = {
            let mut hosts = self.hosts.lock();
            let state = hosts.entry(host.to_owned()).or_default();
            let last_good = state.last_good(self.timeouts.max_stale_age);
            if state.was_troubled_within(self.timeouts.retry_interval)
                && let Some(addresses) = last_good
            {
                return Ok(addresses);
            }
            // The lookup task is gone if its runtime has shut down.
            state
                .in_flight
                .take_if(|in_flight| in_flight.has_changed().is_err());
            let in_flight = state
                .in_flight
                .get_or_insert_with(|| self.spawn_lookup(host.to_owned()))
                .clone();
            if state.was_troubled_within(self.timeouts.trouble_period)
                && let Some(addresses) = last_good
            {
                return Ok(addresses);
            }
            (in_flight, last_good)
        };
        if let Some(addresses) = last_good
            && timeout(self.timeouts.slow_lookup_threshold, in_flight.changed())
                .await
                .is_err()
        {
            return Ok(addresses);
        }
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
            let mut lookup = pin!(this.run_lookup(host.clone()));
            let result = loop {
                match timeout(this.timeouts.stalled_lookup_threshold, &mut lookup).await {
                    Ok(result) => break result,
                    Err(_) => this.record_stall(&host),
                }
            };
            let is_error = result.is_err();
            let (result, was_failing) = this.record_result(&host, result, started.elapsed());
            let is_stale = is_error && result.is_ok();
            if is_stale || was_failing {
                this.update_condition();
            }
            sender.send_replace(Some(result));
            if is_stale {
                // The host may never be looked up again.
                sleep(this.timeouts.trouble_period).await;
                this.update_condition();
            }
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

    fn record_stall(&self, host: &str) {
        if let Some(state) = self.hosts.lock().get_mut(host) {
            state.has_failed = state.last_good(self.timeouts.max_stale_age).is_some();
            state.troubled_at = Some(Instant::now());
        }
        self.update_condition();
    }

    /// Returns the result for the callers, and whether the host's previous lookup had failed.
    fn record_result(
        &self,
        host: &str,
        result: LookupResult,
        elapsed: Duration,
    ) -> (LookupResult, bool) {
        let mut hosts = self.hosts.lock();
        let before = hosts.remove(host).unwrap_or_default();
        let now = Instant::now();
        let has_failed = result.is_err();
        let last_good = match (result, before.last_good) {
            (Ok(addresses), _) => (addresses, now),
            (Err((_, error)), Some(last))
                if is_temporary(&error) && now < last.1 + self.timeouts.max_stale_age =>
            {
                if !before.has_failed {
                    tracing::warn!(host, error, "DNS lookup failed, using the last good answer");
                }
                last
            }
            (failed, _) => return (failed, before.has_failed),
        };
        if hosts.len() >= MAX_HOSTS {
            let answered_at = |state: &HostState| state.last_good.as_ref().map(|(_, at)| *at);
            let oldest = hosts
                .values()
                .filter(|state| state.in_flight.is_none())
                .filter_map(answered_at)
                .min();
            hosts.retain(|_, state| state.in_flight.is_some() || answered_at(state) != oldest);
        }
        let addresses = last_good.0.clone();
        let state = HostState {
            in_flight: None,
            last_good: Some(last_good),
            troubled_at: (has_failed || elapsed > self.timeouts.slow_lookup_threshold)
                .then_some(now),
            has_failed,
        };
        hosts.insert(host.to_owned(), state);
        (Ok(addresses), before.has_failed)
    }

    fn update_condition(&self) {
        if let Some(conditions) = &self.conditions {
            let hosts = self.hosts.lock();
            let failing = hosts.iter().filter(|(_, state)| {
                state.has_failed && state.was_troubled_within(self.timeouts.trouble_period)
            });
            conditions.set(
                ConditionKind::DnsFailing,
                failing.map(|(host, _)| host.as_str()).min(),
            );
        }
    }
}

/// Returns whether the error is `EAI_AGAIN` of glibc, musl or Windows, as opposed to "no such name".
/// The standard library passes on only its text.
fn is_temporary(error: &str) -> bool {
    [
        "Temporary failure in name resolution",
        "Try again",
        "(os error 11002)",
    ]
    .iter()
    .any(|text| error.ends_with(text))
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

    const TIMEOUTS: DnsTimeouts = DnsTimeouts::DEFAULT;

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
        let (resolver, lookups) =
            resolver(TIMEOUTS.slow_lookup_threshold + Duration::from_millis(100));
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

    #[tokio::test(start_paused = true)]
    async fn fast_result_is_not_cached() {
        let (resolver, _) = resolver(Duration::ZERO);
        for number in 0..3 {
            assert_eq!(
                resolver.resolve("db").await.unwrap(),
                [IpAddr::from([10, 0, 0, number])]
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn last_good_answer_outlasts_an_outage_for_a_day_but_not_a_deleted_name() {
        let error = Arc::new(Mutex::new(None::<&str>));
        let shared = error.clone();
        let mut resolver = Resolver::with_lookup_fn(1, move |_| match *shared.lock() {
            Some(text) => Err(io::Error::other(text)),
            None => Ok(vec![[10, 0, 0, 1].into()]),
        });
        let conditions = ProcessConditions::default();
        resolver.report_to(conditions.clone());
        let is_raised = || conditions.current().contains(ConditionKind::DnsFailing);
        let outage = Some("Temporary failure in name resolution");
        for (pause, next_error, is_resolved) in [
            (TIMEOUTS.trouble_period, None, true),
            (TIMEOUTS.trouble_period, outage, true),
            (TIMEOUTS.max_stale_age, outage, false),
            (TIMEOUTS.trouble_period, None, true),
            (
                TIMEOUTS.trouble_period,
                Some("Name or service not known"),
                false,
            ),
            (TIMEOUTS.trouble_period, outage, false),
        ] {
            sleep(pause).await;
            assert!(!is_raised());
            *error.lock() = next_error;
            assert_eq!(resolver.resolve("db").await.is_ok(), is_resolved);
            assert_eq!(is_raised(), is_resolved && next_error.is_some());
        }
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

    #[tokio::test(start_paused = true)]
    async fn stalled_lookup_raises_the_condition_until_it_returns() {
        let (mut resolver, _) = resolver(Duration::ZERO);
        let conditions = ProcessConditions::default();
        resolver.report_to(conditions.clone());
        let first = resolver.resolve("db").await.unwrap();
        let stalled = resolver.permits.acquire_many(4).await.unwrap();
        assert_eq!(resolver.resolve("db").await.unwrap(), first);
        sleep(2 * TIMEOUTS.trouble_period).await;
        assert!(conditions.current().contains(ConditionKind::DnsFailing));
        drop(stalled);
        sleep(TIMEOUTS.retry_interval).await;
        assert!(!conditions.current().contains(ConditionKind::DnsFailing));
    }
}
