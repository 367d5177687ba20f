//! A wrapper around the system resolver that tolerates an unresponsive name server.
//!
//! The system resolver waits 5 s for its first name server before it tries the second. A caller with a
//! shorter timeout would restart the lookup each time and never succeed. A lookup therefore continues after
//! its caller gives up, later callers join it, and a slow result is cached.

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
const SLOW: Duration = Duration::from_millis(800);
/// How long the result of a slow lookup is cached.
const KEPT_FOR: Duration = Duration::from_secs(60);
/// A cached result older than this is still returned, but triggers a new lookup in the background.
const FRESH_FOR: Duration = Duration::from_secs(10);

/// A cloneable form of `io::Result<Vec<IpAddr>>`.
type Answer = Result<Vec<IpAddr>, (io::ErrorKind, String)>;
type Ask = dyn Fn(&str) -> io::Result<Vec<IpAddr>> + Send + Sync;

/// Resolves host names. Concurrency is limited because each lookup blocks a thread. Cheap to clone.
#[derive(Clone)]
pub struct Resolver {
    ask: Arc<Ask>,
    known: Arc<Mutex<HashMap<String, Name>>>,
    free: Arc<Semaphore>,
}

/// Exists only while a host has a lookup in flight or a cached result.
#[derive(Debug, Default)]
struct Name {
    running: Option<watch::Receiver<Option<Answer>>>,
    kept: Option<(Vec<IpAddr>, Instant)>,
}

impl Resolver {
    /// Creates a resolver that runs at most `max_concurrency` lookups at once.
    pub fn new(at_once: usize) -> Self {
        Self::asking(at_once, |host| Ok((host, 0).to_socket_addrs()?.map(|place| place.ip()).collect()))
    }

    fn asking(at_once: usize, ask: impl Fn(&str) -> io::Result<Vec<IpAddr>> + Send + Sync + 'static) -> Self {
        Self { ask: Arc::new(ask), known: Arc::default(), free: Arc::new(Semaphore::new(at_once)) }
    }

    /// Resolves a host name or IP address to at least one address, in the system's order.
    ///
    /// Has no timeout, and takes 5 s or more while a name server is down. Dropping the future does not cancel
    /// the lookup.
    ///
    /// # Errors
    ///
    /// Fails if the lookup fails or returns no address.
    pub async fn addresses(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        if let Ok(literal) = host.parse() {
            return Ok(vec![literal]);
        }
        let mut running = {
            let mut known = self.known.lock();
            let name = known.entry(host.to_owned()).or_default();
            let kept = name.kept.as_ref().filter(|(_, at)| at.elapsed() < KEPT_FOR);
            if let Some((addresses, _)) = kept.filter(|(_, at)| at.elapsed() < FRESH_FOR) {
                return Ok(addresses.clone());
            }
            // The lookup task is gone if its runtime has shut down.
            name.running.take_if(|running| running.has_changed().is_err());
            let running = name.running.get_or_insert_with(|| self.start(host.to_owned()));
            if let Some((addresses, _)) = kept {
                return Ok(addresses.clone());
            }
            running.clone()
        };
        let stopped = |_| io::Error::other("the DNS lookup was canceled");
        let answer = running.wait_for(Option::is_some).await.map_err(stopped)?.clone();
        answer.unwrap_or_else(nothing).map_err(|(kind, told)| io::Error::new(kind, told))
    }

    fn start(&self, host: String) -> watch::Receiver<Option<Answer>> {
        let (tell, running) = watch::channel(None);
        let this = self.clone();
        tokio::spawn(async move {
            let begun = Instant::now();
            let answer = this.look_up(host.clone()).await;
            this.note(&host, &answer, begun.elapsed());
            tell.send_replace(Some(answer));
        });
        running
    }

    async fn look_up(&self, host: String) -> Answer {
        let permit = self.free.clone().acquire_owned().await;
        let ask = self.ask.clone();
        let asked = tokio::task::spawn_blocking(move || {
            let _held = permit;
            ask(&host)
        });
        let answer = asked.await.map_err(io::Error::other).flatten();
        let addresses = answer.map_err(|error| (error.kind(), error.to_string()))?;
        if addresses.is_empty() { nothing() } else { Ok(addresses) }
    }

    fn note(&self, host: &str, answer: &Answer, took: Duration) {
        let mut known = self.known.lock();
        if let Some(name) = known.get_mut(host) {
            name.running = None;
            match answer {
                Ok(addresses) if took > SLOW => name.kept = Some((addresses.clone(), Instant::now())),
                Ok(_) => name.kept = None,
                // Keep serving the cached result until it expires.
                Err(_) => {}
            }
        }
        let is_kept = |name: &Name| name.kept.as_ref().is_some_and(|(_, at)| at.elapsed() < KEPT_FOR);
        known.retain(|_, name| name.running.is_some() || is_kept(name));
    }
}

fn nothing() -> Answer {
    Err((io::ErrorKind::NotFound, "no addresses found".to_owned()))
}

impl fmt::Debug for Resolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Resolver").field("known", &self.known).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        atomic::{AtomicU8, Ordering::Relaxed},
        mpsc::channel,
    };

    use tokio::time::timeout;

    use super::*;

    /// A resolver that takes `delay` and returns `10.0.0.N` for its Nth lookup.
    fn resolver(takes: Duration) -> (Resolver, Arc<AtomicU8>) {
        let asked = Arc::new(AtomicU8::new(0));
        let count = asked.clone();
        let resolver = Resolver::asking(4, move |_| {
            let number = count.fetch_add(1, Relaxed);
            // Used as a sleep: nothing is ever sent.
            let _ = channel::<()>().1.recv_timeout(takes);
            Ok(vec![[10, 0, 0, number].into()])
        });
        (resolver, asked)
    }

    #[tokio::test]
    async fn an_answer_that_came_too_late_serves_the_next_one() {
        let (resolver, asked) = resolver(SLOW + Duration::from_millis(100));
        let patience = Duration::from_millis(50);
        for _ in 0..3 {
            timeout(patience, resolver.addresses("db")).await.unwrap_err();
        }
        resolver.addresses("db").await.unwrap();
        let kept = timeout(patience, resolver.addresses("db")).await.expect("cached").unwrap();
        assert_eq!((kept, asked.load(Relaxed)), (vec![[10, 0, 0, 0].into()], 1));
    }

    #[tokio::test]
    async fn a_quick_answer_is_not_kept() {
        let (resolver, _) = resolver(Duration::ZERO);
        for number in 0..3 {
            assert_eq!(resolver.addresses("db").await.unwrap(), [IpAddr::from([10, 0, 0, number])]);
        }
        assert!(resolver.known.lock().is_empty());
    }

    #[tokio::test]
    async fn an_address_is_its_own_and_no_address_is_an_error() {
        let resolver = Resolver::asking(1, |_| Ok(Vec::new()));
        assert_eq!(resolver.addresses("::1").await.unwrap(), [IpAddr::from([0, 0, 0, 0, 0, 0, 0, 1])]);
        assert_eq!(resolver.addresses("db").await.unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
