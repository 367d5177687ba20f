//! The site's current egress policy, with the resolved addresses of the hostnames that it denies.

use std::{collections::HashMap, io, net::IpAddr, sync::Arc, time::Duration};

use tokio::{
    sync::watch,
    task::{JoinHandle, JoinSet},
    time::{sleep_until, timeout},
};
use tokio_util::task::AbortOnDropHandle;
use warren_agent_config::ReloadableConfig;
use warren_core::net::destination::{DeniedNameCache, ResolvedNames};
use warren_net::dial::system_lookup;

use super::{SiteDenials, resolve::canonical_destination};

/// Timeout for one DNS lookup.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

type Lookup = JoinHandle<io::Result<Vec<IpAddr>>>;

/// A handle to the egress policy. While any clone exists, a background task keeps resolving the
/// hostnames on the deny list. Cheap to clone.
#[derive(Debug, Clone)]
pub struct EgressPolicy {
    config: watch::Receiver<Arc<ReloadableConfig>>,
    names: watch::Receiver<Arc<ResolvedNames>>,
    pub denials: SiteDenials,
    _lookup_task: Arc<AbortOnDropHandle<()>>,
}

impl EgressPolicy {
    pub fn new(config: watch::Receiver<Arc<ReloadableConfig>>) -> Self {
        Self::inherit(config, ResolvedNames::default())
    }

    /// Like [`Self::new`], and blocks the `known` addresses of a name until it resolves again.
    pub fn inherit(config: watch::Receiver<Arc<ReloadableConfig>>, known: ResolvedNames) -> Self {
        let (names_tx, names) = watch::channel(Arc::new(known));
        let task = tokio::spawn(resolve_denied_names(
            config.clone(),
            names_tx,
            system_lookup,
        ));
        Self {
            config,
            names,
            denials: SiteDenials::default(),
            _lookup_task: Arc::new(AbortOnDropHandle::new(task)),
        }
    }

    /// Returns the current config.
    pub fn config(&self) -> Arc<ReloadableConfig> {
        self.config.borrow().clone()
    }

    /// Subscribes to the addresses of the denied hostnames.
    pub fn watch_denied_names(&self) -> watch::Receiver<Arc<ResolvedNames>> {
        self.names.clone()
    }

    /// Returns the current config and the addresses of its denied hostnames. Waits until each
    /// hostname has been looked up once.
    pub async fn config_with_resolved_denied_names(
        &self,
    ) -> (Arc<ReloadableConfig>, Arc<ResolvedNames>) {
        let config = self.config.borrow().clone();
        let mut names = self.names.clone();
        let resolved = names
            .wait_for(|names| names.has_all_denied_names(&config.egress))
            .await
            .map(|resolved| resolved.clone());
        let resolved = resolved.unwrap_or_else(|_| self.names.borrow().clone());
        (config, resolved)
    }
}

async fn resolve_denied_names<F>(
    mut config: watch::Receiver<Arc<ReloadableConfig>>,
    names_tx: watch::Sender<Arc<ResolvedNames>>,
    resolve: impl Fn(String) -> F,
) where
    F: Future<Output = io::Result<Vec<IpAddr>>> + Send + 'static,
{
    // A retry waits for the lookup that timed out. A new one would never reach the second name
    // server, which the system resolver tries only after 5 s.
    let mut unfinished: HashMap<String, Lookup> = HashMap::new();
    let known = ResolvedNames::clone(&names_tx.borrow());
    let mut cache = DeniedNameCache::inherit(known, std::time::Instant::now());
    let mut lookups = JoinSet::new();

    loop {
        let now = std::time::Instant::now();
        cache.sync_with_rules(&config.borrow_and_update().egress, now);
        let resolved = cache.snapshot();
        names_tx.send_if_modified(|published| {
            let is_changed = **published != resolved;
            if is_changed {
                *published = Arc::new(resolved);
            }
            is_changed
        });

        // No name waits for another, whose zone may be silent. `MAX_DENIED_NAMES` is the limit.
        while let Some(name) = cache.take_due_name(now) {
            let mut lookup = unfinished
                .remove(&name)
                .unwrap_or_else(|| tokio::spawn(resolve(name.clone())));
            lookups.spawn(async move {
                let result = timeout(LOOKUP_TIMEOUT, &mut lookup).await;
                (name, result.map_err(|_| lookup))
            });
        }

        let due = cache.next_due();
        tokio::select! {
            Ok(()) = config.changed() => unfinished.clear(),
            Some(Ok((name, result))) = lookups.join_next() => {
                let result = match result {
                    Ok(joined) => joined.map_err(io::Error::other).flatten(),
                    Err(lookup) => {
                        unfinished.insert(name.clone(), lookup);
                        Err(io::ErrorKind::TimedOut.into())
                    }
                };
                cache_denied_host_lookup(&mut cache, &name, result);
            }
            () = sleep_until(due.unwrap_or(now).into()), if due.is_some() => {}
            // The config channel has closed, so the agent has stopped.
            else => return,
        }
    }
}

fn cache_denied_host_lookup(
    cache: &mut DeniedNameCache,
    name: &str,
    result: io::Result<Vec<IpAddr>>,
) {
    let now = std::time::Instant::now();
    let error = match result {
        Ok(addresses) => {
            let addresses = addresses.into_iter().map(canonical_destination);
            return cache.record_addresses(name, addresses, now);
        }
        Err(error) => error,
    };

    match cache.record_failure(name, now) {
        Some(0) => {
            tracing::warn!(host = name, %error, "failed to resolve a host in `egress.deny`; the host is blocked by name but not by IP address")
        }
        Some(retained) => {
            tracing::warn!(host = name, %error, addresses = retained, "failed to resolve a host in `egress.deny`; its last known addresses remain blocked");
        }
        None => {}
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn silent_zone_does_not_delay_other_denied_names() {
        let mut config = ReloadableConfig::default();
        let silent = (0..100).map(|number| format!("host-{number}.branch.corp"));
        let names = silent.chain(["vault.corp".to_owned()]);
        config.egress.deny = names.map(|name| name.parse().unwrap()).collect();
        let config = watch::Sender::new(Arc::new(config));

        let (started_tx, mut started) = mpsc::unbounded_channel();
        let resolve = move |name: String| {
            started_tx.send(name).unwrap();
            pending()
        };
        let names = watch::Sender::default();
        tokio::spawn(resolve_denied_names(config.subscribe(), names, resolve));

        let looked_up = async { while started.recv().await.unwrap() != "vault.corp" {} };
        timeout(LOOKUP_TIMEOUT / 2, looked_up).await.unwrap();
    }
}
