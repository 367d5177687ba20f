//! The site's current egress policy, with the resolved addresses of the hostnames that it denies.

use std::{io, sync::Arc, time::Duration};

use tokio::{
    sync::watch,
    task::JoinSet,
    time::{sleep_until, timeout},
};
use tokio_util::task::AbortOnDropHandle;
use warren_core::destination::{NameBook, Names};

use super::resolve::Resolver;
use crate::config::Live;

/// Maximum number of concurrent lookups of denied hostnames.
const LOOKING_MAX: usize = 8;
/// Timeout for one DNS lookup.
const LOOK_WITHIN: Duration = Duration::from_secs(3);

/// A handle to the egress policy. A background task re-resolves denied hostnames while any clone exists.
/// Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Veto {
    live: watch::Receiver<Arc<Live>>,
    names: watch::Receiver<Arc<Names>>,
    _looking: Arc<AbortOnDropHandle<()>>,
}

impl Veto {
    pub(crate) fn new(live: watch::Receiver<Arc<Live>>) -> Self {
        let (tell, names) = watch::channel(Arc::default());
        let looking = tokio::spawn(look_up(live.clone(), tell));
        Self { live, names, _looking: Arc::new(AbortOnDropHandle::new(looking)) }
    }

    /// Returns the current config.
    pub(crate) fn live(&self) -> Arc<Live> {
        self.live.borrow().clone()
    }

    /// Returns the current config and the addresses of its denied hostnames. Waits until each hostname has
    /// been looked up once.
    pub(crate) async fn now(&self) -> (Arc<Live>, Arc<Names>) {
        let live = self.live.borrow().clone();
        let mut names = self.names.clone();
        let known = names.wait_for(|names| names.cover(&live.egress)).await.map(|known| known.clone());
        let known = known.unwrap_or_else(|_| self.names.borrow().clone());
        (live, known)
    }
}

async fn look_up(mut live: watch::Receiver<Arc<Live>>, tell: watch::Sender<Arc<Names>>) {
    let (resolver, mut book, mut looking) = (Resolver::new(LOOKING_MAX), NameBook::default(), JoinSet::new());
    loop {
        let now = std::time::Instant::now();
        book.follow(&live.borrow_and_update().egress, now);
        let known = book.names();
        tell.send_if_modified(|told| {
            let differs = **told != known;
            if differs {
                *told = Arc::new(known);
            }
            differs
        });
        while looking.len() < LOOKING_MAX
            && let Some(name) = book.take_due(now)
        {
            let resolver = resolver.clone();
            looking.spawn(async move {
                let found = timeout(LOOK_WITHIN, resolver.addresses(&name)).await;
                (name, found.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())))
            });
        }
        // At the concurrency limit, wait for a lookup to finish instead.
        let due = book.next_due().filter(|_| looking.len() < LOOKING_MAX);
        tokio::select! {
            Ok(()) = live.changed() => {}
            Some(Ok((name, found))) = looking.join_next() => note(&mut book, &name, found),
            () = sleep_until(due.unwrap_or(now).into()), if due.is_some() => {}
            // The config channel has closed, so the agent has stopped.
            else => return,
        }
    }
}

fn note(book: &mut NameBook, name: &str, found: io::Result<Vec<std::net::IpAddr>>) {
    let now = std::time::Instant::now();
    let error = match found {
        Ok(addresses) => return book.found(name, addresses, now),
        Err(error) => error,
    };
    match book.failed(name, now) {
        Some(0) => {
            tracing::warn!(host = name, %error, "failed to resolve a host in `egress.deny`; the host is blocked by name but not by IP address")
        }
        Some(kept) => {
            tracing::warn!(host = name, %error, addresses = kept, "failed to resolve a host in `egress.deny`; its last known addresses remain blocked");
        }
        None => {}
    }
}
