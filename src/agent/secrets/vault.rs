//! Static and dynamic secrets from HashiCorp Vault or OpenBao.
//!
//! ```text
//! lookup ─▶ cached? ── yes ─▶ the password, and its username if there is one
//!              └ no, or just rejected by the target ─▶ one shared request ─▶ Vault
//! every second ─▶ refresh static secrets, renew the token and leases, replace expiring credentials
//! ```
//! A cached secret never waits for Vault, so a Vault outage does not stop logins. A request
//! continues even if the login that caused it is canceled. Otherwise Vault might create a database
//! user that nobody receives, and then another for the next login.

use std::{collections::BTreeMap, ops::ControlFlow, sync::Arc, time::Instant};

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::{
    sync::{Notify, OwnedMutexGuard},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{
    command_cache::Freshness,
    config::{CurrentConfig, SecretSource, SecretsConfig, VaultConfig, VaultSecretRef},
    local_sources::SourceError,
    release::SecretValue,
    timeouts::VaultTimeouts,
};

mod cache;
mod client;
mod renewal_schedule;
#[cfg(test)]
mod tests;
mod token;

use cache::{PathCache, RefreshTrigger};
use client::{VaultError, VaultRequest, VaultResponse};
use renewal_schedule::DueAction;
use token::TokenManager;

/// A caching Vault client that renews its token and leases. Cheap to clone.
#[derive(Clone)]
pub struct VaultClient(Arc<VaultClientInner>);

struct VaultClientInner {
    config: CurrentConfig,
    /// Keyed by Vault path, because two secrets can be fields of the same dynamic credential.
    entries: Mutex<BTreeMap<String, Arc<VaultPathEntry>>>,
    entry_added: Notify,
    tokens: tokio::sync::Mutex<TokenManager>,
    timeouts: VaultTimeouts,
}

/// The cache entry for one Vault path.
struct VaultPathEntry {
    config: Arc<VaultConfig>,
    path: String,
    cache: Mutex<PathCache>,
    /// Allows only one request for this path at a time.
    request_lock: Arc<tokio::sync::Mutex<()>>,
}

/// A response, with the generation of the token that obtained it.
struct AuthenticatedResponse {
    response: VaultResponse,
    token_generation: u64,
}

impl VaultClient {
    /// Creates a client that calls `config` for the current settings.
    pub fn new(config: impl Fn() -> Arc<SecretsConfig> + Send + Sync + 'static) -> Self {
        let entries = Mutex::default();
        let entry_added = Notify::new();
        let tokens = tokio::sync::Mutex::default();
        Self(Arc::new(VaultClientInner {
            config: Arc::new(config),
            entries,
            entry_added,
            tokens,
            timeouts: VaultTimeouts::DEFAULT,
        }))
    }

    /// Returns the cached secret, fetching it first if necessary. A new read for
    /// [`Freshness::Refreshed`] is subject to a rate limit.
    pub(crate) async fn get(
        &self,
        reference: &VaultSecretRef,
        freshness: Freshness,
    ) -> Result<SecretValue, SourceError> {
        let started = Instant::now();
        let entry = self.entry_for(reference)?;

        let trigger = RefreshTrigger::Login(freshness);
        if entry.cache.lock().due_action(trigger, Instant::now()) != DueAction::Wait {
            // The results do not matter, because the cache records both success and failure.
            let limit = self.0.timeouts.lookup;
            match entry.request_lock.clone().try_lock_owned() {
                Ok(guard) => {
                    let task =
                        tokio::spawn(self.clone().refresh_entry(entry.clone(), trigger, guard));
                    drop(timeout(limit, task).await);
                }
                // Another request is in flight, so wait for that one.
                Err(_) => drop(timeout(limit, entry.request_lock.lock()).await),
            }
        }

        entry.cache.lock().secret_value(reference, started)
    }

    /// Checks that `source`, which may be of any kind, is readable. It neither returns the value
    /// nor makes Vault create dynamic credentials.
    ///
    /// # Errors
    ///
    /// Returns why the source cannot be read. The error may list the secret's field names, so it
    /// must not be logged or sent to a gateway.
    pub async fn check_readable(&self, source: &SecretSource) -> Result<(), SourceError> {
        let SecretSource::Vault(reference) = source else {
            return source.read().await.map(drop);
        };
        let entry = self.entry_for(reference)?;

        if !self
            .is_in_kv_engine(&entry.config, &reference.path)
            .await
            .map_err(request_error)?
        {
            return self
                .check_read_capability(&entry.config, &reference.path)
                .await
                .map_err(request_error);
        }

        let started = Instant::now();
        let guard = entry.request_lock.clone().lock_owned().await;
        let trigger = RefreshTrigger::Login(Freshness::Cached);
        self.clone()
            .refresh_entry(entry.clone(), trigger, guard)
            .await;
        entry
            .cache
            .lock()
            .check_readable_listing_fields(reference, started)
    }

    /// Whether `path` belongs to a key/value engine, where a read creates no credentials.
    async fn is_in_kv_engine(
        &self,
        config: &Arc<VaultConfig>,
        path: &str,
    ) -> Result<bool, VaultError> {
        let mount_path = format!("sys/internal/ui/mounts/{path}");
        let request = VaultRequest::get(&mount_path);
        let mount = self.send_authenticated(config, &request).await?.response;

        let engine = mount.data.unwrap_or_default().remove("type");
        Ok(matches!(
            engine.as_ref().and_then(Value::as_str),
            Some("kv" | "generic")
        ))
    }

    /// Checks that the token's policies allow reading `path`, without reading it.
    async fn check_read_capability(
        &self,
        config: &Arc<VaultConfig>,
        path: &str,
    ) -> Result<(), VaultError> {
        let request = VaultRequest::post("sys/capabilities-self", json!({ "paths": [path] }));
        let response = self.send_authenticated(config, &request).await?.response;

        let capabilities = response
            .data
            .unwrap_or_default()
            .remove("capabilities")
            .unwrap_or_default();
        let may_read = capabilities.as_array().is_some_and(|all| {
            all.iter()
                .any(|capability| capability == "read" || capability == "root")
        });
        if may_read {
            Ok(())
        } else {
            Err(VaultError::Forbidden)
        }
    }

    /// Keeps cached secrets and leases fresh until `stop` is canceled, then calls
    /// [`Self::shutdown`].
    pub async fn run(self, stop: CancellationToken) {
        while stop
            .run_until_cancelled(self.run_maintenance())
            .await
            .is_some()
        {}
        self.shutdown().await;
    }

    /// Revokes the agent's Vault token, which also revokes its leases. If the token was provided
    /// externally, revokes only the leases.
    pub async fn shutdown(&self) {
        let revoke = async {
            let Some((config, token)) = self.0.tokens.lock().await.close_and_take_token() else {
                return Ok(());
            };
            if token.is_from_login {
                let request = VaultRequest::post("auth/token/revoke-self", Value::Null);
                return token.send(&config, &request).await.map(drop);
            }

            // One lease that cannot be revoked must not keep the others alive.
            let mut result = Ok(());
            for lease in self
                .entries()
                .iter()
                .filter_map(|entry| entry.cache.lock().lease())
            {
                let request =
                    VaultRequest::post("sys/leases/revoke", json!({ "lease_id": &*lease.id }));
                result = result.and(token.send(&config, &request).await.map(drop));
            }
            result
        };

        match timeout(self.0.timeouts.revoke, revoke).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::warn!(%error, "failed to revoke Vault credentials; they will remain valid until they expire");
            }
            Err(_) => {
                tracing::warn!(
                    "timed out revoking Vault credentials; they will expire on their own"
                )
            }
        }
    }

    async fn run_maintenance(&self) {
        if self.0.entries.lock().is_empty() {
            return self.0.entry_added.notified().await;
        }

        sleep(self.0.timeouts.maintenance_interval).await;
        let token = {
            let mut tokens = self.0.tokens.lock().await;
            tokens.renew_if_due().await;
            tokens.generation()
        };

        self.evict_unconfigured_paths();
        let trigger = RefreshTrigger::Maintenance { token };
        for entry in self.entries() {
            if entry.cache.lock().due_action(trigger, Instant::now()) != DueAction::Wait
                && let Ok(guard) = entry.request_lock.clone().try_lock_owned()
            {
                tokio::spawn(self.clone().refresh_entry(entry, trigger, guard));
            }
        }
    }

    /// Performs the renewal or read that is due for one path, while holding that path's request
    /// lock.
    async fn refresh_entry(
        self,
        entry: Arc<VaultPathEntry>,
        trigger: RefreshTrigger,
        _guard: OwnedMutexGuard<()>,
    ) {
        let due = entry.cache.lock().due_action(trigger, Instant::now());
        let flow = match due {
            DueAction::Wait => ControlFlow::Break(()),
            DueAction::Renew => self.renew_lease(&entry).await,
            DueAction::Replace => ControlFlow::Continue(()),
        };

        if flow.is_continue() {
            self.read_path(&entry, trigger).await;
        }
    }

    /// Renews the lease of one path. Continues if the path must be read again instead.
    async fn renew_lease(&self, entry: &VaultPathEntry) -> ControlFlow<()> {
        let Some(lease) = entry.cache.lock().lease() else {
            return ControlFlow::Continue(());
        };

        let body = json!({ "lease_id": &*lease.id, "increment": lease.ttl.renewal_increment() });
        let request = VaultRequest::post("sys/leases/renew", body);
        match self.send_authenticated(&entry.config, &request).await {
            Ok(AuthenticatedResponse { response, .. }) => {
                entry
                    .cache
                    .lock()
                    .record_renewal(response.lease_duration, Instant::now());
            }
            // The lease has been revoked, so fetch a new one now.
            Err(
                VaultError::BadRequest(_)
                | VaultError::Forbidden
                | VaultError::ForbiddenOrExpired
                | VaultError::NotFound(_),
            ) => return ControlFlow::Continue(()),
            Err(error) => entry.record_failure(&error),
        }

        ControlFlow::Break(())
    }

    async fn read_path(&self, entry: &VaultPathEntry, trigger: RefreshTrigger) {
        let request = VaultRequest::get(&entry.path);
        match self.send_authenticated(&entry.config, &request).await {
            Ok(AuthenticatedResponse {
                response,
                token_generation,
            }) => {
                if !response.lease_id.is_empty() {
                    tracing::info!(
                        path = entry.path,
                        lease = response.lease_id,
                        "Vault issued dynamic credentials"
                    );
                }

                if entry.cache.lock().record_response(
                    response,
                    token_generation,
                    trigger,
                    Instant::now(),
                ) {
                    tracing::info!(path = entry.path, "Vault secret is readable again");
                }
            }
            Err(error) => entry.record_failure(&error),
        }
    }

    /// Sends an authenticated request. Logs in again and retries once if the token is no longer valid.
    async fn send_authenticated(
        &self,
        config: &Arc<VaultConfig>,
        request: &VaultRequest<'_>,
    ) -> Result<AuthenticatedResponse, VaultError> {
        let token = self.0.tokens.lock().await.get_or_log_in(config).await?;
        match token.send(config, request).await {
            Err(VaultError::Forbidden) => {
                let mut tokens = self.0.tokens.lock().await;
                tokens.discard_if_invalid(config, &token).await;
                let newer = tokens.get_or_log_in(config).await?;
                drop(tokens);
                if newer.generation == token.generation {
                    return Err(VaultError::Forbidden);
                }

                Ok(AuthenticatedResponse {
                    response: newer.send(config, request).await?,
                    token_generation: newer.generation,
                })
            }
            result => Ok(AuthenticatedResponse {
                response: result?,
                token_generation: token.generation,
            }),
        }
    }

    fn entry_for(&self, reference: &VaultSecretRef) -> Result<Arc<VaultPathEntry>, SourceError> {
        let config = (self.0.config)()
            .vault
            .clone()
            .ok_or(SourceError::VaultNotConfigured)?;
        let mut entries = self.0.entries.lock();
        if let Some(entry) = entries.get(&reference.path)
            && entry.config == config
        {
            return Ok(entry.clone());
        }

        let entry = Arc::new(VaultPathEntry {
            config,
            path: reference.path.clone(),
            cache: Mutex::default(),
            request_lock: Arc::default(),
        });
        entries.insert(reference.path.clone(), entry.clone());
        self.0.entry_added.notify_one();
        Ok(entry)
    }

    /// Evicts the paths that the config no longer refers to, and those read with earlier Vault
    /// settings. Refreshing one of those would log in with them again, and so replace the token and
    /// leases of all other paths. Their leases are left to expire.
    fn evict_unconfigured_paths(&self) {
        let config = (self.0.config)();
        let mut entries = self.0.entries.lock();
        entries.retain(|path, entry| {
            let is_referenced = config.local.values().any(|secret| match &secret.source {
                SecretSource::Vault(reference) => reference.path == *path,
                _ => false,
            });
            is_referenced && config.vault.as_ref() == Some(&entry.config)
        });
    }

    fn entries(&self) -> Vec<Arc<VaultPathEntry>> {
        self.0.entries.lock().values().cloned().collect()
    }
}

fn request_error(error: VaultError) -> SourceError {
    SourceError::VaultRequest(error.to_string())
}

impl VaultPathEntry {
    fn record_failure(&self, error: &VaultError) {
        if self
            .cache
            .lock()
            .record_failure(error.to_string(), Instant::now())
        {
            tracing::warn!(path = self.path, %error, "Vault request failed, using the cached value if available");
        }
    }
}

impl std::fmt::Debug for VaultClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("VaultClient").finish_non_exhaustive()
    }
}
