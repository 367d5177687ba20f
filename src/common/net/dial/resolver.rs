//! Looks up names with the system's resolver, and waits as long as it does.
//!
//! The system waits 5 s for its first name server before it asks the second. A caller with a shorter timeout
//! would start again each time and never get an answer. So a look-up continues after its caller has given up.
//! The next caller for that name joins it, and a slow answer is kept for a while.

use std::{
    collections::HashMap,
    fmt, io,
    net::{IpAddr, ToSocketAddrs},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use tokio::sync::{Semaphore, watch};

/// An answer that took longer was too late for some callers.
const SLOW: Duration = Duration::from_millis(800);
/// How long a slow answer is kept and returned at once.
const KEPT_FOR: Duration = Duration::from_secs(60);
/// After this, a kept answer is still returned, but a new look-up starts.
const FRESH_FOR: Duration = Duration::from_secs(10);

/// The addresses of a name, or why there are none.
type Answer = Result<Vec<IpAddr>, (io::ErrorKind, String)>;
type Ask = dyn Fn(&str) -> io::Result<Vec<IpAddr>> + Send + Sync;

/// Looks up a limited number of names at once: each look-up blocks a thread, for long if a resolver is
/// broken. Cheap to clone.
#[derive(Clone)]
pub struct Resolver {
    ask: Arc<Ask>,
    known: Arc<Mutex<HashMap<String, Name>>>,
    free: Arc<Semaphore>,
}

/// A name that is being looked up, or whose look-up was slow. Others are forgotten at once.
#[derive(Debug, Default)]
struct Name {
    running: Option<watch::Receiver<Option<Answer>>>,
    kept: Option<(Vec<IpAddr>, Instant)>,
}

impl Resolver {
    pub fn new(at_once: usize) -> Self {
        Self::asking(at_once, |host| Ok((host, 0).to_socket_addrs()?.map(|place| place.ip()).collect()))
    }

    fn asking(at_once: usize, ask: impl Fn(&str) -> io::Result<Vec<IpAddr>> + Send + Sync + 'static) -> Self {
        Self { ask: Arc::new(ask), known: Arc::default(), free: Arc::new(Semaphore::new(at_once)) }
    }

    /// The addresses of `host`, which is a name or an address: at least one, in the system's order. Takes as
    /// long as the system does, 5 s and more while a name server is down. When the future is dropped, the
    /// look-up continues.
    pub async fn addresses(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        if let Ok(literal) = host.parse() {
            return Ok(vec![literal]);
        }
        let mut running = {
            let mut known = self.known();
            let name = known.entry(host.to_owned()).or_default();
            let kept = name.kept.as_ref().filter(|(_, at)| at.elapsed() < KEPT_FOR);
            if let Some((addresses, _)) = kept.filter(|(_, at)| at.elapsed() < FRESH_FOR) {
                return Ok(addresses.clone());
            }
            // The look-up may have ended with its runtime.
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
        let mut known = self.known();
        if let Some(name) = known.get_mut(host) {
            name.running = None;
            match answer {
                Ok(addresses) if took > SLOW => name.kept = Some((addresses.clone(), Instant::now())),
                Ok(_) => name.kept = None,
                // The kept answer stays until its time is over.
                Err(_) => {}
            }
        }
        let is_kept = |name: &Name| name.kept.as_ref().is_some_and(|(_, at)| at.elapsed() < KEPT_FOR);
        known.retain(|_, name| name.running.is_some() || is_kept(name));
    }

    fn known(&self) -> MutexGuard<'_, HashMap<String, Name>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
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

    /// Answers with the number of the question, after `takes`.
    fn resolver(takes: Duration) -> (Resolver, Arc<AtomicU8>) {
        let asked = Arc::new(AtomicU8::new(0));
        let count = asked.clone();
        let resolver = Resolver::asking(4, move |_| {
            let number = count.fetch_add(1, Relaxed);
            // Only waits: nothing is ever sent.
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
        let kept = timeout(patience, resolver.addresses("db")).await.expect("kept").unwrap();
        assert_eq!((kept, asked.load(Relaxed)), (vec![[10, 0, 0, 0].into()], 1));
    }

    #[tokio::test]
    async fn a_quick_answer_is_not_kept() {
        let (resolver, _) = resolver(Duration::ZERO);
        for number in 0..3 {
            assert_eq!(resolver.addresses("db").await.unwrap(), [IpAddr::from([10, 0, 0, number])]);
        }
        assert!(resolver.known().is_empty());
    }

    #[tokio::test]
    async fn an_address_is_its_own_and_no_address_is_an_error() {
        let resolver = Resolver::asking(1, |_| Ok(Vec::new()));
        assert_eq!(resolver.addresses("::1").await.unwrap(), [IpAddr::from([0, 0, 0, 0, 0, 0, 0, 1])]);
        assert_eq!(resolver.addresses("db").await.unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
