//! Looks up secrets by name, and caches their values.

use std::{
    collections::BTreeMap,
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use thiserror::Error;
use tokio::sync::watch;
use warren_core::{
    id::{GroupId, Name},
    state::Sealed,
    view::GroupView,
};
use warren_identity::{EnvelopeError, SiteKey, SitePublicKey};

use crate::{
    config::{CurrentConfig, LocalSecret, Place, SecretsConfig},
    release::{Secret, SecretValue},
    source::SourceError,
    vault::VaultServer,
};

/// How long the output of an `exec:` source is cached.
const PROGRAM_AGAIN: Duration = Duration::from_secs(60);
/// Minimum interval between runs of an `exec:` source after a rejected login, which callers can cause at any
/// time.
const PROGRAM_REST: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 5 });

/// A secret is unavailable.
#[derive(Debug, Clone, Error)]
pub enum SecretError {
    #[error(
        "secret `{0}` not found; set it for the group, or define it under `secrets` in the agent's config file"
    )]
    Unknown(Name),
    #[error(
        "cannot decrypt secret `{0}`: this agent has no site key; set `site_key` in the agent's config file and reload the agent"
    )]
    NoSiteKey(Name),
    #[error("failed to decrypt secret `{name}`: {source}")]
    Sealed { name: Name, source: EnvelopeError },
    #[error("failed to read secret `{name}` from {from}: {why}")]
    Unreadable { name: Name, from: &'static str, why: SourceError },
}

/// Looks up secrets by name. Cheap to clone.
#[derive(Clone)]
pub struct Secrets {
    config: CurrentConfig,
    sealed: Vault,
    kept: Arc<Mutex<BTreeMap<Name, Kept>>>,
    /// Decrypted sealed secrets. Decryption costs about as much as 100 cache lookups.
    opened: Arc<Mutex<BTreeMap<Name, Opened>>>,
    pub vault_server: VaultServer,
}

/// The secrets stored in the group's replicated state, encrypted for the site key.
#[derive(Debug, Clone)]
pub struct Vault {
    pub group: GroupId,
    pub view: watch::Receiver<Arc<GroupView>>,
}

/// A cached, decrypted sealed secret.
#[derive(Clone)]
struct Opened {
    sealed: Arc<Sealed>,
    /// The site key that decrypted it.
    key: SitePublicKey,
    secret: Secret,
}

impl Vault {
    fn sealed(&self, name: &Name) -> Result<Arc<Sealed>, SecretError> {
        let sealed = self.view.borrow().state.secrets.get(name).cloned();
        sealed.ok_or_else(|| SecretError::Unknown(name.clone()))
    }

    fn open(&self, name: &Name, sealed: Arc<Sealed>, key: &SiteKey) -> Result<Opened, SecretError> {
        let opened = key.open(&format!("{}/{name}", self.group), &sealed.text);
        let opened = opened.map_err(|source| SecretError::Sealed { name: name.clone(), source })?;
        let secret = Secret::new(name.clone(), opened.value.into(), opened.policy, Some(sealed.clone()));
        Ok(Opened { sealed, key: key.public().clone(), secret })
    }
}

struct Kept {
    value: SecretValue,
    source: Place,
    at: Instant,
}

impl Secrets {
    /// `config` returns the current settings. It is called on every lookup, so that a reload applies at once.
    pub fn new(
        config: impl Fn() -> Arc<SecretsConfig> + Clone + Send + Sync + 'static,
        sealed: Vault,
    ) -> Self {
        let vault_server = VaultServer::new(config.clone());
        Self { config: Arc::new(config), sealed, kept: Arc::default(), opened: Arc::default(), vault_server }
    }

    /// Returns the secret called `name`. If its source fails, returns the last value that was read.
    ///
    /// Set `refresh` after a target has rejected the secret. It bypasses the caches of `exec:` and `vault:`
    /// sources, subject to a rate limit.
    ///
    /// # Errors
    ///
    /// Fails if the secret is not defined, cannot be decrypted, or has never been read successfully.
    pub async fn get(&self, name: &Name, again: bool) -> Result<Secret, SecretError> {
        let local = (self.config)().local.get(name).cloned();
        // The config file takes precedence over the group's sealed secrets.
        let Some(LocalSecret { source, policy, .. }) = local else {
            return self.open(name).map(|opened| opened.secret);
        };
        Ok(Secret::new(name.clone(), self.read(name, source, again).await?, policy, None))
    }

    async fn read(&self, name: &Name, source: Place, again: bool) -> Result<SecretValue, SecretError> {
        if let Place::Vault(place) = &source {
            let unreadable = |why| SecretError::Unreadable { name: name.clone(), from: source.kind(), why };
            return self.vault_server.get(place, again).await.map_err(unreadable);
        }
        let kept = self.kept(name, &source);
        let is_fresh = if again { PROGRAM_REST } else { PROGRAM_AGAIN };
        if let (Some((value, age)), Place::Exec(_)) = (&kept, &source)
            && *age < is_fresh
        {
            return Ok(value.clone());
        }
        match (source.read().await, kept) {
            (Ok(value), _) => {
                let value = SecretValue::from(value);
                let kept = Kept { value: value.clone(), source, at: Instant::now() };
                self.kept.lock().insert(name.clone(), kept);
                Ok(value)
            }
            (Err(why), Some((value, _))) => {
                tracing::warn!(secret = %name, error = %why, "failed to read secret, using the cached value");
                Ok(value)
            }
            (Err(why), None) => Err(SecretError::Unreadable { name: name.clone(), from: source.kind(), why }),
        }
    }

    fn open(&self, name: &Name) -> Result<Opened, SecretError> {
        let sealed = self.sealed.sealed(name)?;
        let key = (self.config)().site_key.clone().ok_or_else(|| SecretError::NoSiteKey(name.clone()))?;
        let mut all = self.opened.lock();
        if let Some(opened) =
            all.get(name).filter(|opened| opened.sealed == sealed && opened.key == *key.public())
        {
            return Ok(opened.clone());
        }
        let opened = self.sealed.open(name, sealed, &key)?;
        all.insert(name.clone(), opened.clone());
        Ok(opened)
    }

    fn kept(&self, name: &Name, source: &Place) -> Option<(SecretValue, Duration)> {
        let kept = self.kept.lock();
        let kept = kept.get(name).filter(|kept| kept.source == *source)?;
        Some((kept.value.clone(), kept.at.elapsed()))
    }
}

impl fmt::Debug for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Secrets").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use warren_core::{
        id::AgentId,
        secret_policy::{AuthMethod, Recipient, SecretPolicy, SecretUse},
        state::{Command, GroupState, Proposal, RequestId},
    };

    use super::*;
    use crate::release::{Channel, Purpose};

    fn vault(key: Option<&SiteKey>) -> Vault {
        let group = GroupId::from_random(7);
        let mut state = GroupState::default();
        if let Some(key) = key {
            for (number, name, secret, server) in
                [(1, "sealed", b"hunter2", "db.corp:5432"), (2, "bound", b"hunter3", "erp.corp:443")]
            {
                let policy = format!(r#"{{"for":["{server}"],"use":["database"]}}"#);
                let policy = SecretPolicy::from_json(policy.as_bytes()).unwrap();
                let sealed = key.public().seal(&format!("{group}/{name}"), secret, &policy).unwrap();
                let command = Command::Secret { name: name.parse().unwrap(), sealed: Some(sealed) };
                let (request, author) = (RequestId(number), "ann".to_owned());
                state.apply(&Proposal { request, author, through: None, at_ms: 1, command }).unwrap();
            }
        }
        let view = GroupView::new(AgentId::from_random(1), Arc::new(state));
        Vault { group, view: watch::channel(Arc::new(view)).1 }
    }

    #[tokio::test]
    async fn what_the_group_keeps_is_opened_by_the_sites_key() {
        let key = Arc::new(SiteKey::from_text(&SiteKey::generate()).unwrap());
        let full = vault(Some(&key));
        let settings =
            watch::channel(Arc::new(SecretsConfig { site_key: Some(key), ..SecretsConfig::default() })).0;
        let receiver = settings.subscribe();
        let config = move || receiver.borrow().clone();
        let name = "sealed".parse().unwrap();
        assert_eq!(
            Secrets::new(config.clone(), full.clone()).get(&name, false).await.unwrap().as_slice(),
            b"hunter2"
        );
        let bound = Secrets::new(config, full);
        let secret = bound.get(&"bound".parse().unwrap(), false).await.unwrap();
        for (target, is_allowed) in [("erp.corp:443", true), ("db.corp:5432", false)] {
            let target = target.parse().unwrap();
            let purpose = Purpose {
                recipient: Recipient::Server(&target),
                usage: SecretUse::Database,
                virtual_hosts: &[],
                method: AuthMethod::ChallengeResponse,
            };
            assert_eq!(secret.release(&purpose, Channel::Plain).is_ok(), is_allowed);
        }
        assert_eq!(bound.get(&"bound".parse().unwrap(), false).await.unwrap().as_slice(), b"hunter3");
        // A reload replaces or removes the key, also for a secret that is already decrypted.
        let name = "bound".parse().unwrap();
        let other = Arc::new(SiteKey::from_text(&SiteKey::generate()).unwrap());
        settings.send_replace(Arc::new(SecretsConfig { site_key: Some(other), ..SecretsConfig::default() }));
        assert!(matches!(bound.get(&name, false).await, Err(SecretError::Sealed { .. })));
        settings.send_replace(Arc::default());
        assert!(matches!(bound.get(&name, false).await, Err(SecretError::NoSiteKey(_))));
    }

    fn secrets(place: &str) -> (Secrets, Name) {
        let name: Name = "db".parse().unwrap();
        let local = BTreeMap::from([(name.clone(), LocalSecret::for_test(place.parse().unwrap()))]);
        let config = Arc::new(SecretsConfig { local, ..SecretsConfig::default() });
        (Secrets::new(move || config.clone(), vault(None)), name)
    }

    #[tokio::test]
    async fn a_file_is_read_each_time_and_its_last_value_outlives_it() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("db");
        let (secrets, name) = secrets(&format!("file:{}", path.display()));
        let told = secrets.get(&name, false).await.unwrap_err().to_string();
        assert!(told.contains("failed to read secret `db` from file"), "{told}");
        for value in ["first\n", "second\r\n"] {
            std::fs::write(&path, value).unwrap();
            assert_eq!(secrets.get(&name, false).await.unwrap().as_slice(), value.trim().as_bytes());
        }
        std::fs::remove_file(&path).unwrap();
        assert_eq!(secrets.get(&name, false).await.unwrap().as_slice(), b"second");
        let other = "other".parse().unwrap();
        assert!(matches!(secrets.get(&other, false).await, Err(SecretError::Unknown(_))));
    }

    #[cfg(unix)]
    #[tokio::test]
    async fn a_program_runs_again_when_its_secret_was_refused() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("db");
        std::fs::write(&path, "first").unwrap();
        let (secrets, name) = secrets(&format!("exec:cat {}", path.display()));
        assert_eq!(secrets.get(&name, false).await.unwrap().as_slice(), b"first");
        std::fs::write(&path, "second").unwrap();
        assert_eq!(secrets.get(&name, false).await.unwrap().as_slice(), b"first");
        assert_eq!(secrets.get(&name, true).await.unwrap().as_slice(), b"second");
    }
}
