//! A wrapper around the system resolver that tolerates an unresponsive name server.
//!
//! The system resolver waits 5 s for its first name server before it tries the second. A caller
//! with a shorter timeout would restart the lookup each time and never succeed. A lookup therefore
//! continues after its caller gives up, and later callers join it. They get the last good answer
//! only if that lookup is slow, or fails for lack of a name server (RFC 8767).

use std::{
    collections::{BTreeMap, HashMap},
    fmt, io,
    net::{IpAddr, ToSocketAddrs},
    pin::pin,
    sync::{Arc, LazyLock},
};

use futures_util::{FutureExt, future::BoxFuture};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout, timeout_at},
};
use warren_core::condition::ConditionKind;

use super::last_good_answers::{ExportedAnswer, LastGoodAnswers};
use crate::{
    conditions::ProcessConditions,
    keyed_limiter::{KeyedLimiter, Permit},
    timeouts::DnsTimeouts,
};

/// All resolvers of a process share their answers, so that a hot restart passes on every one.
static ANSWERS: LazyLock<Arc<Mutex<LastGoodAnswers>>> = LazyLock::new(Arc::default);

type LookupResult = Result<Vec<IpAddr>, LookupError>;
type LookupFn = dyn Fn(String) -> BoxFuture<'static, io::Result<Vec<IpAddr>>> + Send + Sync;

/// A cloneable form of [`io::Error`], for all callers that have joined a lookup.
#[derive(Debug, Clone)]
struct LookupError {
    kind: io::ErrorKind,
    message: String,
}

impl LookupError {
    /// Returns whether the error is `EAI_AGAIN` of glibc, musl or Windows, as opposed to "no such
    /// name". The standard library passes on only its text.
    fn is_temporary(&self) -> bool {
        const SUFFIXES: [&str; 3] = [
            "Temporary failure in name resolution",
            "Try again",
            "(os error 11002)",
        ];

        SUFFIXES.iter().any(|suffix| self.message.ends_with(suffix))
    }
}

impl From<io::Error> for LookupError {
    fn from(error: io::Error) -> Self {
        Self {
            kind: error.kind(),
            message: error.to_string(),
        }
    }
}

/// Resolves host names. Concurrency is limited because each lookup blocks a thread. Cheap to clone.
#[derive(Clone)]
pub struct Resolver {
    lookup_fn: Arc<LookupFn>,
    in_flight: Arc<Mutex<HashMap<String, Lookup>>>,
    answers: Arc<Mutex<LastGoodAnswers>>,
    /// When each host whose last good answer is in use last had a lookup fail.
    failing: Arc<Mutex<BTreeMap<String, Instant>>>,
    /// By parent domain, which is the best guess at the name server that a lookup waits for.
    permits: KeyedLimiter<String>,
    permit_released: Arc<Notify>,
    conditions: Option<ProcessConditions>,
    timeouts: DnsTimeouts,
}

/// A lookup that is queued or running.
#[derive(Debug, Clone)]
struct Lookup {
    started: Instant,
    result: watch::Receiver<Option<LookupResult>>,
}

impl Resolver {
    /// Creates a resolver that runs at most `max_concurrency` lookups at once. One domain can
    /// take only half of what the others leave, so a silent zone does not delay them.
    pub fn new(max_concurrency: usize) -> Self {
        Self {
            answers: ANSWERS.clone(),
            ..Self::with_lookup_fn(max_concurrency, |host| system_lookup(host).boxed())
        }
    }

    fn with_lookup_fn(
        max_concurrency: usize,
        lookup_fn: impl Fn(String) -> BoxFuture<'static, io::Result<Vec<IpAddr>>>
        + Send
        + Sync
        + 'static,
    ) -> Self {
        Self {
            lookup_fn: Arc::new(lookup_fn),
            in_flight: Arc::default(),
            answers: Arc::default(),
            failing: Arc::default(),
            permits: KeyedLimiter::fair_share(max_concurrency, 1),
            permit_released: Arc::default(),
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
    /// `deadline` is when the caller gives up, which it must enforce itself. A slow lookup yields to
    /// the last good answer halfway there at the latest, which leaves time to connect. A new name
    /// takes 5 s or more while a name server is down. Dropping the future does not cancel the lookup.
    ///
    /// # Errors
    ///
    /// Fails if the name has no address, or if the lookup fails and none has succeeded for a day.
    pub async fn resolve(&self, host: &str, deadline: Instant) -> io::Result<Vec<IpAddr>> {
        if let Ok(literal) = host.parse() {
            return Ok(vec![literal]);
        }

        let mut lookup = self.join_or_start_lookup(host);

        // The time counts from the start of the lookup, so nobody waits for one that is already
        // known to be slow.
        let slow_at = lookup.started + self.timeouts.slow_lookup_threshold;
        let now = Instant::now();
        let halfway = now + deadline.saturating_duration_since(now) / 2;
        let waited = timeout_at(slow_at.min(halfway), lookup.result.changed()).await;
        if waited.is_err()
            && let Some(addresses) = self.last_good(host)
        {
            return Ok(addresses);
        }

        let finished = lookup.result.wait_for(Option::is_some).await;
        match finished.ok().and_then(|result| result.clone()) {
            Some(Ok(addresses)) => Ok(addresses),
            Some(Err(error)) => Err(io::Error::new(error.kind, error.message)),
            None => Err(io::Error::other("the DNS lookup was canceled")),
        }
    }

    fn last_good(&self, host: &str) -> Option<Vec<IpAddr>> {
        self.answers
            .lock()
            .get(host, self.timeouts.max_stale_age, Instant::now())
    }

    fn join_or_start_lookup(&self, host: &str) -> Lookup {
        let mut in_flight = self.in_flight.lock();

        // The lookup's task is gone if its runtime has shut down.
        if let Some(lookup) = in_flight.get(host)
            && lookup.result.has_changed().is_ok()
        {
            return lookup.clone();
        }

        let (sender, result) = watch::channel(None);
        let lookup = Lookup {
            started: Instant::now(),
            result,
        };
        in_flight.insert(host.to_owned(), lookup.clone());
        tokio::spawn(self.clone().drive_lookup(host.to_owned(), sender));
        lookup
    }

    async fn drive_lookup(self, host: String, callers: watch::Sender<Option<LookupResult>>) {
        let mut lookup = pin!(self.run_lookup(&host));
        let result = loop {
            match timeout(self.timeouts.stalled_lookup_threshold, &mut lookup).await {
                Ok(result) => break result,
                Err(_) if self.last_good(&host).is_some() => self.mark_failing(&host, "timed out"),
                Err(_) => {}
            }
        };

        let result = self.record_result(&host, result);
        self.in_flight.lock().remove(&host);
        callers.send_replace(Some(result));
    }

    async fn run_lookup(&self, host: &str) -> LookupResult {
        let permit = self.acquire_permit(host).await;
        let result = (self.lookup_fn)(host.to_owned()).await;
        drop(permit);
        self.permit_released.notify_waiters();

        let addresses = result?;
        if addresses.is_empty() {
            return Err(LookupError {
                kind: io::ErrorKind::NotFound,
                message: "no addresses found".to_owned(),
            });
        }

        Ok(addresses)
    }

    async fn acquire_permit(&self, host: &str) -> Permit<String> {
        let domain = host.split_once('.').map_or("", |(_, parent)| parent);
        loop {
            // This comes first, so that a release right after the attempt is not missed.
            let released = self.permit_released.notified();
            if let Ok(permit) = self.permits.try_acquire(domain.to_owned()) {
                return permit;
            }
            released.await;
        }
    }

    /// Returns the result for the callers.
    fn record_result(&self, host: &str, result: LookupResult) -> LookupResult {
        match &result {
            Ok(addresses) => self.answers.lock().insert(host, addresses, Instant::now()),
            Err(error) => {
                if error.is_temporary()
                    && let Some(addresses) = self.last_good(host)
                {
                    self.mark_failing(host, &error.message);
                    return Ok(addresses);
                }

                // A deleted name must not come back during a later outage.
                self.answers.lock().remove(host);
            }
        }

        let was_failing = self.failing.lock().remove(host).is_some();
        if was_failing {
            self.update_condition();
        }
        result
    }

    fn mark_failing(&self, host: &str, error: &str) {
        let previous = self.failing.lock().insert(host.to_owned(), Instant::now());
        if previous.is_some() {
            return;
        }

        tracing::warn!(host, error, "DNS lookup failed, using the last good answer");
        self.update_condition();
        tokio::spawn(self.clone().expire_failure(host.to_owned()));
    }

    /// Ends the condition for a host that is not looked up again, such as a deleted target.
    async fn expire_failure(self, host: String) {
        loop {
            let Some(failed_at) = self.failing.lock().get(&host).copied() else {
                return;
            };
            let remaining = self
                .timeouts
                .failure_ttl
                .saturating_sub(failed_at.elapsed());
            if remaining.is_zero() {
                break;
            }
            sleep(remaining).await;
        }

        self.failing.lock().remove(&host);
        self.update_condition();
    }

    fn update_condition(&self) {
        if let Some(conditions) = &self.conditions {
            let failing = self.failing.lock();
            let first = failing.keys().next().map(String::as_str);
            conditions.set(ConditionKind::DnsFailing, first);
        }
    }
}

/// Returns this process's last good answers, for its successor in a hot restart.
pub fn export_dns_answers() -> Vec<ExportedAnswer> {
    ANSWERS.lock().export(Instant::now())
}

/// Takes over a predecessor's last good answers. Call this before the first lookup.
pub fn inherit_dns_answers(answers: &[ExportedAnswer]) {
    ANSWERS.lock().inherit(answers, Instant::now());
}

/// Resolves `host` on a blocking thread, without a limit, a timeout or a stale answer.
///
/// # Errors
///
/// Fails if the lookup fails.
pub async fn system_lookup(host: String) -> io::Result<Vec<IpAddr>> {
    let lookup = tokio::task::spawn_blocking(move || (host.as_str(), 0).to_socket_addrs());
    let found = lookup.await.map_err(io::Error::other)??;
    Ok(found.map(|address| address.ip()).collect())
}

impl fmt::Debug for Resolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Resolver")
            .field("in_flight", &self.in_flight)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const TIMEOUTS: DnsTimeouts = DnsTimeouts::DEFAULT;
    const FAST: Duration = Duration::from_millis(20);
    const SLOW: Duration = Duration::from_secs(10);
    const OUTAGE: &str = "Temporary failure in name resolution";
    const OLD: [IpAddr; 1] = [IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1))];
    const NEW: [IpAddr; 1] = [IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 2))];

    type Reply = Result<[IpAddr; 1], &'static str>;

    /// A resolver whose name server gives every name the same reply.
    struct Fixture {
        resolver: Resolver,
        reply: Arc<Mutex<(Duration, Reply)>>,
        conditions: ProcessConditions,
    }

    impl Fixture {
        fn new() -> Self {
            let reply = Arc::new(Mutex::new((FAST, Reply::Ok(OLD))));
            let shared = reply.clone();
            let mut resolver = Resolver::with_lookup_fn(8, move |_| {
                let (delay, reply) = *shared.lock();
                let reply = reply.map(Vec::from).map_err(io::Error::other);
                sleep(delay).map(|()| reply).boxed()
            });
            let conditions = ProcessConditions::default();
            resolver.report_to(conditions.clone());
            Self {
                resolver,
                reply,
                conditions,
            }
        }

        async fn resolve(&self, delay: Duration, reply: Reply) -> io::Result<Vec<IpAddr>> {
            *self.reply.lock() = (delay, reply);
            self.resolver
                .resolve("db.corp", Instant::now() + SLOW)
                .await
        }

        fn is_failing(&self) -> bool {
            self.conditions
                .current()
                .contains(ConditionKind::DnsFailing)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn fresh_answer_is_used_right_after_a_failed_or_slow_lookup() {
        for (delay, reply) in [(FAST, Ok(OLD)), (FAST, Err(OUTAGE)), (SLOW, Ok(OLD))] {
            let dns = Fixture::new();
            dns.resolve(FAST, Ok(OLD)).await.unwrap();
            assert_eq!(dns.resolve(delay, reply).await.unwrap(), OLD);
            sleep(delay).await;

            let sluggish = Duration::from_secs(1);
            assert_eq!(dns.resolve(sluggish, Ok(NEW)).await.unwrap(), NEW);
            assert!(!dns.is_failing());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn caller_with_a_short_deadline_gets_the_last_good_answer_in_time() {
        let dns = Fixture::new();
        dns.resolve(FAST, Ok(OLD)).await.unwrap();

        *dns.reply.lock() = (SLOW, Err(OUTAGE));
        let deadline = Instant::now() + TIMEOUTS.slow_lookup_threshold / 2;
        let resolved = timeout_at(deadline, dns.resolver.resolve("db.corp", deadline)).await;
        assert_eq!(resolved.unwrap().unwrap(), OLD);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_lookup_is_joined_and_its_result_serves_later_callers() {
        let dns = Fixture::new();
        assert_eq!(dns.resolve(SLOW, Ok(OLD)).await.unwrap(), OLD);
        assert_eq!(dns.resolve(SLOW, Ok(NEW)).await.unwrap(), OLD);

        // This caller neither starts a second lookup nor waits for the slow one.
        let joined = timeout(FAST / 2, dns.resolve(Duration::ZERO, Ok(NEW))).await;
        assert_eq!(joined.unwrap().unwrap(), OLD);

        sleep(SLOW).await;
        assert_eq!(dns.resolve(SLOW, Err(OUTAGE)).await.unwrap(), NEW);
    }

    #[tokio::test(start_paused = true)]
    async fn last_good_answer_outlasts_an_outage_for_a_day_but_not_a_deleted_name() {
        let dns = Fixture::new();
        let pause = TIMEOUTS.failure_ttl + FAST;
        for (pause, reply, is_resolved) in [
            (pause, Ok(OLD), true),
            (pause, Err(OUTAGE), true),
            (TIMEOUTS.max_stale_age, Err(OUTAGE), false),
            (pause, Ok(OLD), true),
            (pause, Err("Name or service not known"), false),
            (pause, Err(OUTAGE), false),
        ] {
            sleep(pause).await;
            assert!(!dns.is_failing());
            assert_eq!(dns.resolve(FAST, reply).await.is_ok(), is_resolved);
            assert_eq!(dns.is_failing(), is_resolved && reply.is_err());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn silent_zones_do_not_delay_a_changed_address_in_another() {
        let dns = Fixture::new();
        dns.resolve(FAST, Ok(OLD)).await.unwrap();

        *dns.reply.lock() = (SLOW, Err(OUTAGE));
        for number in 0..200 {
            let host = format!("host-{number}.branch-{}.corp", number % 3);
            assert!(
                dns.resolver
                    .resolve(&host, Instant::now() + SLOW)
                    .now_or_never()
                    .is_none()
            );
        }
        sleep(FAST).await;

        assert_eq!(dns.resolve(FAST, Ok(NEW)).await.unwrap(), NEW);
    }

    #[tokio::test(start_paused = true)]
    async fn names_beyond_the_share_of_a_busy_zone_wait_and_resolve() {
        let dns = Fixture::new();
        let hosts: Vec<_> = (0..200)
            .map(|number| format!("host-{number}.corp"))
            .collect();
        let lookups = hosts
            .iter()
            .map(|host| dns.resolver.resolve(host, Instant::now() + SLOW));

        let results = timeout(SLOW, futures_util::future::join_all(lookups)).await;
        assert!(results.unwrap().iter().all(Result::is_ok));
    }

    #[tokio::test]
    async fn literal_skips_lookup_and_empty_result_fails() {
        let resolver = Resolver::with_lookup_fn(1, |_| async { Ok(Vec::new()) }.boxed());
        assert_eq!(
            resolver
                .resolve("::1", Instant::now() + SLOW)
                .await
                .unwrap(),
            [IpAddr::from([0, 0, 0, 0, 0, 0, 0, 1])]
        );
        assert_eq!(
            resolver
                .resolve("db", Instant::now() + SLOW)
                .await
                .unwrap_err()
                .kind(),
            io::ErrorKind::NotFound
        );
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_lookup_raises_the_condition_until_it_returns() {
        let dns = Fixture::new();
        let stall = 2 * TIMEOUTS.failure_ttl;
        dns.resolve(FAST, Ok(OLD)).await.unwrap();
        assert_eq!(dns.resolve(stall + SLOW, Ok(NEW)).await.unwrap(), OLD);

        sleep(stall).await;
        assert!(dns.is_failing());

        sleep(SLOW).await;
        assert!(!dns.is_failing());
    }
}
