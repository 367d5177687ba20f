//! Looks up secrets by name, and caches their values.

use std::{collections::BTreeMap, fmt, sync::Arc};

use parking_lot::Mutex;
use thiserror::Error;
use tokio::sync::watch;
use warren_core::{
    group::{signed_config::StoredSecret, view::GroupView},
    id::{GroupId, Name},
    secret_policy::{SecretPolicy, sealed_secret_format::SealedSecret},
};
use warren_identity::{SiteKey, SiteKeyError};

use crate::{
    command_cache::{CommandCache, Freshness, warn_of_fallback},
    config::{CurrentConfig, LocalSecret, SecretSource, SecretsConfig},
    local_sources::SourceError,
    release::{SealedOrigin, Secret, SecretEvent, SecretObserver, SecretValue},
    sealed_counters::{CounterRefusal, MAX_NAMES, SealedCounters, counter_of},
    vault::VaultClient,
};

/// A secret is unavailable.
#[derive(Debug, Clone, Error)]
pub enum SecretError {
    #[error(
        "secret `{0}` not found; set it for the group, or define it under `secrets` in the agent's config file"
    )]
    NotFound(Name),
    #[error(
        "cannot decrypt secret `{0}`: this agent has no site key; set `site_key` in the agent's config file and reload the agent"
    )]
    NoSiteKey(Name),
    #[error(
        "secret `{0}` was sealed before a value that this agent has already seen; set it again, from a machine whose clock is correct"
    )]
    RolledBack(Name),
    #[error(
        "cannot check that secret `{0}` is current: `secrets.counters` in the agent's data directory is unreadable; repair or delete it, and restart the agent"
    )]
    CountersUnreadable(Name),
    #[error(
        "cannot check that secret `{0}` is current: `secrets.counters` in the agent's data directory has reached its limit of {MAX_NAMES} names; remove the names of deleted secrets from it while the agent is stopped"
    )]
    CountersFull(Name),
    #[error("failed to decrypt secret `{name}`: {source}")]
    Decrypt { name: Name, source: SiteKeyError },
    #[error("failed to read secret `{name}` from {source_kind}: {cause}")]
    Unreadable {
        name: Name,
        source_kind: &'static str,
        cause: SourceError,
    },
}

/// Looks up secrets by name. Cheap to clone.
#[derive(Clone)]
pub struct SecretStore {
    config: CurrentConfig,
    sealed: SealedSecrets,
    /// The last value of each file or variable, for an outage of its source.
    last_good: Arc<Mutex<BTreeMap<Name, CachedValue>>>,
    commands: Arc<Mutex<BTreeMap<Name, Arc<CommandCache>>>>,
    /// A cache of sealed secrets that have been decrypted. Decryption costs about as much as 100
    /// cache lookups.
    decrypted: Arc<Mutex<BTreeMap<Name, Decrypted>>>,
    observer: SecretObserver,
    pub vault_client: VaultClient,
}

/// The secrets stored in the group's replicated state, encrypted for the site key.
#[derive(Debug, Clone)]
pub struct SealedSecrets {
    pub group: GroupId,
    pub view: watch::Receiver<Arc<GroupView>>,
    pub counters: SealedCounters,
}

impl SealedSecrets {
    fn get(&self, name: &Name) -> Result<Arc<StoredSecret>, SecretError> {
        let sealed = self.view.borrow().state.secrets.get(name).cloned();
        sealed.ok_or_else(|| SecretError::NotFound(name.clone()))
    }

    fn decrypt(
        &self,
        name: &Name,
        sealed: Arc<StoredSecret>,
        key: &SiteKey,
    ) -> Result<Secret, SecretError> {
        let decrypted = key.open(&format!("{}/{name}", self.group), &sealed.text);
        let decrypted = decrypted.map_err(|source| SecretError::Decrypt {
            name: name.clone(),
            source,
        })?;
        let origin = Some(SealedOrigin {
            stored: sealed,
            key: key.public().clone(),
        });
        Ok(Secret::new(
            name.clone(),
            decrypted.value.into(),
            decrypted.policy,
            origin,
        ))
    }
}

#[derive(Clone)]
struct CachedValue {
    value: SecretValue,
    source: SecretSource,
}

struct Decrypted {
    secret: Secret,
    /// The counter of the sealed value that `secret` came from.
    counter: u64,
}

impl SecretStore {
    /// Creates the store. It calls `config` for the settings on every lookup, so a reload applies
    /// at once.
    pub fn new(
        config: impl Fn() -> Arc<SecretsConfig> + Clone + Send + Sync + 'static,
        sealed: SealedSecrets,
    ) -> Self {
        let vault_client = VaultClient::new(config.clone());
        Self {
            config: Arc::new(config),
            sealed,
            last_good: Arc::default(),
            commands: Arc::default(),
            decrypted: Arc::default(),
            observer: SecretObserver::default(),
            vault_client,
        }
    }

    /// Calls `observe` whenever one of this store's secrets is released or refused.
    #[must_use]
    pub fn with_observer(self, observe: impl Fn(SecretEvent<'_>) + Send + Sync + 'static) -> Self {
        Self {
            observer: SecretObserver(Some(Arc::new(observe))),
            ..self
        }
    }

    /// Returns the secret called `name`. If its source fails, returns the last value that was read,
    /// unless its file was deleted.
    ///
    /// # Errors
    ///
    /// Fails if the secret is not defined, cannot be decrypted, or has never been read
    /// successfully.
    pub async fn get(&self, name: &Name) -> Result<Secret, SecretError> {
        self.look_up(name, Freshness::Cached).await
    }

    /// Like [`Self::get`], for use after a target has rejected the secret. Bypasses the caches of
    /// `exec:` and `vault:` sources, subject to a rate limit.
    pub async fn refresh(&self, name: &Name) -> Result<Secret, SecretError> {
        self.look_up(name, Freshness::Refreshed).await
    }

    async fn look_up(&self, name: &Name, freshness: Freshness) -> Result<Secret, SecretError> {
        let local = (self.config)().local.get(name).cloned();
        // The config file takes precedence over the group's sealed secrets.
        let secret = match local {
            Some(LocalSecret { source, policy, .. }) => Secret::new(
                name.clone(),
                self.read_local(name, source, freshness).await?,
                policy,
                None,
            ),
            None => self.get_sealed(name)?,
        };
        Ok(secret.with_observer(self.observer.clone()))
    }

    /// Returns the current policy of the secret called `name`, without reading or authenticating
    /// its value. Use it only to take access away.
    pub fn unverified_policy(&self, name: &Name) -> Option<SecretPolicy> {
        match (self.config)().local.get(name) {
            Some(local) => Some(local.policy.clone()),
            None => Some(
                SealedSecret::parse(&self.sealed.get(name).ok()?.text)
                    .ok()?
                    .policy,
            ),
        }
    }

    async fn read_local(
        &self,
        name: &Name,
        source: SecretSource,
        freshness: Freshness,
    ) -> Result<SecretValue, SecretError> {
        let source_kind = source.description();
        let result = match &source {
            SecretSource::Vault(reference) => self.vault_client.get(reference, freshness).await,
            SecretSource::Exec(_) => {
                let command = self.command_cache(name, source);
                command.get(name.clone(), freshness).await
            }
            _ => self.read_with_fallback(name, source).await,
        };
        result.map_err(|cause| SecretError::Unreadable {
            name: name.clone(),
            source_kind,
            cause,
        })
    }

    /// Returns the secret's cache, which starts over when a reload changes its command.
    fn command_cache(&self, name: &Name, source: SecretSource) -> Arc<CommandCache> {
        let mut commands = self.commands.lock();
        if commands
            .get(name)
            .is_none_or(|known| known.source != source)
        {
            commands.insert(name.clone(), Arc::new(CommandCache::new(source)));
        }
        commands[name].clone()
    }

    /// Reads a source that is cheap enough to read for each lookup.
    async fn read_with_fallback(
        &self,
        name: &Name,
        source: SecretSource,
    ) -> Result<SecretValue, SourceError> {
        let result = source.read().await;
        let mut last_good = self.last_good.lock();
        let cause = match result {
            Ok(value) => {
                let value = SecretValue::from(value);
                let cached = CachedValue {
                    value: value.clone(),
                    source,
                };
                last_good.insert(name.clone(), cached);
                return Ok(value);
            }
            Err(cause) => cause,
        };

        // Deleting the file withdraws the secret. Any other failure is an outage of its source.
        if matches!(&cause, SourceError::Io(_, error) if error.kind() == std::io::ErrorKind::NotFound)
        {
            last_good.remove(name);
        }

        let Some(cached) = last_good.get(name).filter(|cached| cached.source == source) else {
            return Err(cause);
        };
        warn_of_fallback(name, &cause);
        Ok(cached.value.clone())
    }

    fn get_sealed(&self, name: &Name) -> Result<Secret, SecretError> {
        let sealed = self.sealed.get(name)?;
        let key = (self.config)()
            .site_key
            .clone()
            .ok_or_else(|| SecretError::NoSiteKey(name.clone()))?;

        let mut decrypted = self.decrypted.lock();
        let is_current = decrypted
            .get(name)
            .is_some_and(|cached| cached.secret.is_decrypted_from(&sealed, key.public()));
        if !is_current {
            let counter = counter_of(&sealed.text);
            let secret = self.sealed.decrypt(name, sealed, &key)?;
            decrypted.insert(name.clone(), Decrypted { secret, counter });
        }

        let Decrypted { secret, counter } = &decrypted[name];
        match self.sealed.counters.admit(name, *counter) {
            Ok(()) => Ok(secret.clone()),
            Err(CounterRefusal::Unreadable) => Err(SecretError::CountersUnreadable(name.clone())),
            Err(CounterRefusal::Full) => Err(SecretError::CountersFull(name.clone())),
            Err(CounterRefusal::RolledBack) => Err(SecretError::RolledBack(name.clone())),
        }
    }
}

impl fmt::Debug for SecretStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SecretStore").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use warren_core::{
        group::{
            signed_config::{Setting, testing},
            state::GroupState,
        },
        id::AgentId,
        secret_policy::{AuthMethod, Recipient, SecretPolicy, SecretUse},
    };

    use super::*;
    use crate::release::{SecretChannel, SecretPurpose};

    fn sealed_secrets(key: Option<&SiteKey>) -> SealedSecrets {
        let group = GroupId::from_random(7);
        let mut state = GroupState::default();
        if let Some(key) = key {
            for (name, secret, server) in [
                ("sealed", b"hunter2", "db.corp:5432"),
                ("bound", b"hunter3", "erp.corp:443"),
            ] {
                let policy = format!(r#"{{"for":["{server}"],"use":["database"]}}"#);
                let policy = SecretPolicy::from_json(policy.as_bytes()).unwrap();
                let sealed = key
                    .public()
                    .seal(&format!("{group}/{name}"), secret, &policy)
                    .unwrap();
                let stored = StoredSecret {
                    text: sealed,
                    author: "ann".to_owned(),
                    at_ms: 1,
                };
                testing::install(
                    &mut state,
                    vec![Setting::Secret(
                        name.parse().unwrap(),
                        Some(Arc::new(stored)),
                    )],
                );
            }
        }
        let view = GroupView::new(AgentId::from_random(1), Arc::new(state));
        SealedSecrets {
            group,
            view: watch::channel(Arc::new(view)).1,
            counters: SealedCounters::default(),
        }
    }

    #[tokio::test]
    async fn earlier_sealed_value_is_refused_after_a_restart() {
        let key = Arc::new(SiteKey::from_text(&SiteKey::generate()).unwrap());
        let earlier = sealed_secrets(Some(&key));
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
        let later = sealed_secrets(Some(&key));
        let dir = tempfile::tempdir().unwrap();
        let load = || SealedCounters::load(dir.path().join("counters"));
        load().await.save_changes(later.view.clone()).await;
        let config = Arc::new(SecretsConfig {
            site_key: Some(key),
            ..SecretsConfig::default()
        });
        for (mut sealed, is_accepted) in [(earlier, false), (later, true)] {
            sealed.counters = load().await;
            let config = config.clone();
            let store = SecretStore::new(move || config.clone(), sealed);
            let found = store.get(&"sealed".parse().unwrap()).await;
            assert_eq!(found.is_ok(), is_accepted, "{found:?}");
        }
    }

    #[tokio::test]
    async fn damaged_counters_refuse_sealed_secrets_and_are_not_replaced() {
        let key = Arc::new(SiteKey::from_text(&SiteKey::generate()).unwrap());
        let mut sealed = sealed_secrets(Some(&key));
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("counters");
        std::fs::write(&path, "{").unwrap();
        sealed.counters = SealedCounters::load(path.clone()).await;
        sealed
            .counters
            .clone()
            .save_changes(sealed.view.clone())
            .await;
        assert_eq!(std::fs::read(path).unwrap(), b"{");
        let config = Arc::new(SecretsConfig {
            site_key: Some(key),
            ..SecretsConfig::default()
        });
        let store = SecretStore::new(move || config.clone(), sealed);
        let found = store.get(&"sealed".parse().unwrap()).await;
        assert!(matches!(found, Err(SecretError::CountersUnreadable(_))));
    }

    #[tokio::test]
    async fn full_counters_refuse_a_new_name() {
        let key = Arc::new(SiteKey::from_text(&SiteKey::generate()).unwrap());
        let sealed = sealed_secrets(Some(&key));
        for number in 0..MAX_NAMES {
            let name: Name = format!("old{number}").parse().unwrap();
            sealed.counters.admit(&name, 0).unwrap();
        }
        let config = Arc::new(SecretsConfig {
            site_key: Some(key),
            ..SecretsConfig::default()
        });

        let store = SecretStore::new(move || config.clone(), sealed);
        let found = store.get(&"sealed".parse().unwrap()).await;
        assert!(matches!(found, Err(SecretError::CountersFull(_))));
    }

    #[tokio::test]
    async fn sealed_secret_is_decrypted_with_current_site_key() {
        let key = Arc::new(SiteKey::from_text(&SiteKey::generate()).unwrap());
        let sealed_store = sealed_secrets(Some(&key));
        let settings = watch::channel(Arc::new(SecretsConfig {
            site_key: Some(key),
            ..SecretsConfig::default()
        }))
        .0;
        let receiver = settings.subscribe();
        let config = move || receiver.borrow().clone();
        let name = "sealed".parse().unwrap();
        assert_eq!(
            SecretStore::new(config.clone(), sealed_store.clone())
                .get(&name)
                .await
                .unwrap()
                .as_slice(),
            b"hunter2"
        );
        let store = SecretStore::new(config, sealed_store);
        let secret = store.get(&"bound".parse().unwrap()).await.unwrap();
        for (target, is_allowed) in [("erp.corp:443", true), ("db.corp:5432", false)] {
            let target = target.parse().unwrap();
            let purpose = SecretPurpose {
                recipient: Recipient::Server(&target),
                usage: SecretUse::Database,
                virtual_hosts: &[],
                method: AuthMethod::ChallengeResponse,
            };
            assert_eq!(
                secret.release(&purpose, SecretChannel::Plain).is_ok(),
                is_allowed
            );
        }
        assert_eq!(
            store
                .get(&"bound".parse().unwrap())
                .await
                .unwrap()
                .as_slice(),
            b"hunter3"
        );
        // A reload replaces or removes the key, also for a secret that is already decrypted.
        let name = "bound".parse().unwrap();
        let other = Arc::new(SiteKey::from_text(&SiteKey::generate()).unwrap());
        settings.send_replace(Arc::new(SecretsConfig {
            site_key: Some(other),
            ..SecretsConfig::default()
        }));
        assert!(matches!(
            store.get(&name).await,
            Err(SecretError::Decrypt { .. })
        ));
        settings.send_replace(Arc::default());
        assert!(matches!(
            store.get(&name).await,
            Err(SecretError::NoSiteKey(_))
        ));
    }

    fn secrets(reference: &str) -> (SecretStore, Name) {
        let name: Name = "db".parse().unwrap();
        let local = BTreeMap::from([(
            name.clone(),
            LocalSecret::for_test(reference.parse().unwrap()),
        )]);
        let config = Arc::new(SecretsConfig {
            local,
            ..SecretsConfig::default()
        });
        (
            SecretStore::new(move || config.clone(), sealed_secrets(None)),
            name,
        )
    }

    #[tokio::test]
    async fn file_secret_is_reread_and_withdrawn_by_deletion() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("db");
        let (secrets, name) = secrets(&format!("file:{}", path.display()));
        let message = secrets.get(&name).await.unwrap_err().to_string();
        assert!(
            message.contains("failed to read secret `db` from file"),
            "{message}"
        );
        for value in ["first\n", "second\r\n"] {
            std::fs::write(&path, value).unwrap();
            assert_eq!(
                secrets.get(&name).await.unwrap().as_slice(),
                value.trim().as_bytes()
            );
        }
        std::fs::write(&path, "").unwrap();
        assert_eq!(secrets.get(&name).await.unwrap().as_slice(), b"second");
        std::fs::remove_file(&path).unwrap();
        assert!(matches!(
            secrets.get(&name).await,
            Err(SecretError::Unreadable { .. })
        ));
        let other = "other".parse().unwrap();
        assert!(matches!(
            secrets.get(&other).await,
            Err(SecretError::NotFound(_))
        ));
    }

    #[cfg(unix)]
    #[tokio::test]
    async fn exec_secret_is_cached_until_refresh() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("db");
        std::fs::write(&path, "first").unwrap();
        let (secrets, name) = secrets(&format!("exec:cat {}", path.display()));
        assert_eq!(secrets.get(&name).await.unwrap().as_slice(), b"first");
        std::fs::write(&path, "second").unwrap();
        assert_eq!(secrets.get(&name).await.unwrap().as_slice(), b"first");
        assert_eq!(secrets.refresh(&name).await.unwrap().as_slice(), b"second");
    }
}
