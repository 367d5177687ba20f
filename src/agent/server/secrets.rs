//! Passwords and certificates that only this site knows.
//!
//! The agent's own file says where a secret is: `file:PATH`, `env:NAME`, `exec:PROGRAM ARG…` or `vault:PATH#FIELD`. Other
//! secrets are kept by the group, sealed for the site's key. The last good value of a source is kept, so that a login still works while
//! the source is away.
//!
//! Every secret comes with the policy that the site wrote for it. Its bytes are available only from `Secret::release`.

use std::{
    collections::BTreeMap,
    fmt,
    path::{Path, PathBuf},
    process::Stdio,
    str::FromStr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use thiserror::Error;
use tokio::{process::Command, sync::watch, time::timeout};
use warren_core::{
    id::{GroupId, Name},
    secret_policy::SecretPolicy,
    state::Sealed,
    view::GroupView,
};
use warren_identity::{EnvelopeError, SiteKey, SitePublicKey, owner};
use zeroize::Zeroizing;

use crate::{
    config::Live,
    vault_server::{VaultPlace, VaultServer},
};

mod release;

pub(crate) use release::{Channel, Purpose, Secret, SecretValue};

/// Longest secret, bytes: a bundle of certificates fits.
const SECRET_MAX: usize = 64 * 1024;
/// How long a source may take.
const READ_WITHIN: Duration = Duration::from_secs(3);
/// How long the output of a program is used before the program runs again.
const PROGRAM_AGAIN: Duration = Duration::from_secs(60);
/// The same after a refused login. Callers can cause one at any time.
const PROGRAM_REST: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 5 });

/// A secret that the agent's config file defines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalSecret {
    pub source: Place,
    /// If `uses` is empty, the value's kind decides them each time it is read.
    pub policy: SecretPolicy,
    /// The file from which the policy's `server_ca` was read.
    pub server_ca_path: Option<PathBuf>,
}

/// Where a secret is kept.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Place {
    File(PathBuf),
    /// A variable of the agent's environment.
    Env(String),
    /// A program and its arguments, run without a shell. It prints the secret.
    Exec(Vec<String>),
    /// A server of Vault or OpenBao, which the section `vault` names.
    Vault(VaultPlace),
}

#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("invalid secret source: expected file:PATH, env:NAME, exec:COMMAND or vault:PATH#FIELD")]
pub struct PlaceError;

/// Why there is no secret.
#[derive(Debug, Clone, Error)]
pub(crate) enum SecretError {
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
    Unreadable { name: Name, from: &'static str, why: String },
}

/// Reads secrets. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Secrets {
    live: watch::Receiver<Arc<Live>>,
    sealed: Vault,
    kept: Arc<Mutex<BTreeMap<Name, Kept>>>,
    /// Opening one takes as long as a hundred look-ups.
    opened: Arc<Mutex<BTreeMap<Name, Opened>>>,
    pub(crate) vault_server: VaultServer,
}

/// The secrets that the group keeps. Has nothing to do with HashiCorp's Vault.
#[derive(Clone)]
pub(crate) struct Vault {
    pub(crate) group: GroupId,
    pub(crate) view: watch::Receiver<Arc<GroupView>>,
}

/// A secret of the group that this agent has opened.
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

/// Reads the site's key. Refuses a file that everybody on the machine can read. Its group may read it, as in volumes of
/// Kubernetes.
pub(crate) fn site_key(path: &Path) -> Result<SiteKey, String> {
    let told = |why: &dyn fmt::Display| format!("`{}`: {why}", path.display());
    let text = std::fs::read_to_string(path).map(Zeroizing::new).map_err(|error| told(&error))?;
    let loose = std::fs::metadata(path).ok().and_then(|found| owner::loose(&found));
    if loose.is_some_and(|mode| mode & 0o007 != 0) {
        return Err(told(&"the file is world-readable; restrict it with `chmod o=`"));
    }
    SiteKey::from_text(&text).map_err(|error| told(&error))
}

struct Kept {
    value: SecretValue,
    source: Place,
    at: Instant,
}

impl Secrets {
    pub(crate) fn new(live: watch::Receiver<Arc<Live>>, sealed: Vault) -> Self {
        let vault_server = VaultServer::new(live.clone());
        Self { live, sealed, kept: Arc::default(), opened: Arc::default(), vault_server }
    }

    /// The agent's own file, as it is now.
    pub(crate) fn live(&self) -> watch::Receiver<Arc<Live>> {
        self.live.clone()
    }

    /// The secret as its source has it now; if the source fails, as it was last. `again` runs a program that has
    /// run a moment ago.
    pub(crate) async fn get(&self, name: &Name, again: bool) -> Result<Secret, SecretError> {
        let local = self.live.borrow().secrets.get(name).cloned();
        // The site's own word comes first.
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
                self.lock().insert(name.clone(), kept);
                Ok(value)
            }
            (Err(why), Some((value, _))) => {
                tracing::warn!(secret = %name, error = why, "failed to read secret, using the cached value");
                Ok(value)
            }
            (Err(why), None) => Err(SecretError::Unreadable { name: name.clone(), from: source.kind(), why }),
        }
    }

    fn open(&self, name: &Name) -> Result<Opened, SecretError> {
        let sealed = self.sealed.sealed(name)?;
        let key = self.live.borrow().site_key.clone().ok_or_else(|| SecretError::NoSiteKey(name.clone()))?;
        let mut all = self.opened.lock().unwrap_or_else(PoisonError::into_inner);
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
        let kept = self.lock();
        let kept = kept.get(name).filter(|kept| kept.source == *source)?;
        Some((kept.value.clone(), kept.at.elapsed()))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Name, Kept>> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Secrets").finish_non_exhaustive()
    }
}

impl Place {
    pub(crate) const fn kind(&self) -> &'static str {
        match self {
            Self::File(_) => "file",
            Self::Env(_) => "the environment",
            Self::Exec(_) => "command output",
            Self::Vault(_) => "Vault",
        }
    }

    pub(crate) async fn read(&self) -> Result<Zeroizing<Vec<u8>>, String> {
        timeout(READ_WITHIN, self.fetch()).await.unwrap_or_else(|_| Err("timed out".to_owned()))
    }

    async fn fetch(&self) -> Result<Zeroizing<Vec<u8>>, String> {
        let read = match self {
            Self::File(path) => {
                let read = tokio::fs::read(path).await;
                read.map_err(|error| format!("{}: {error}", path.display()))?
            }
            Self::Env(name) => std::env::var(name).map_err(|_| format!("{name} is not set"))?.into_bytes(),
            Self::Exec(words) => run(words).await?,
            Self::Vault(_) => return Err("this value cannot be read from Vault".to_owned()),
        };
        clean(read)
    }
}

/// A value as it is meant.
pub(crate) fn clean(value: Vec<u8>) -> Result<Zeroizing<Vec<u8>>, String> {
    let mut value = Zeroizing::new(value);
    // Editors and programs end a line that nobody means.
    while value.last().is_some_and(|byte| matches!(byte, b'\n' | b'\r')) {
        value.pop();
    }
    match value.len() {
        0 => Err("the value is empty".to_owned()),
        length if length > SECRET_MAX => Err(format!("the value exceeds {SECRET_MAX} bytes")),
        _ => Ok(value),
    }
}

async fn run(words: &[String]) -> Result<Vec<u8>, String> {
    let (program, arguments) = words.split_first().ok_or("no command specified")?;
    let running = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .output();
    let output = running.await.map_err(|error| format!("{program}: {error}"))?;
    if output.status.success() { Ok(output.stdout) } else { Err(format!("{program}: {}", output.status)) }
}

impl FromStr for Place {
    type Err = PlaceError;

    fn from_str(text: &str) -> Result<Self, PlaceError> {
        let source = match text.split_once(':') {
            Some(("file", path)) if !path.is_empty() => Some(Self::File(path.into())),
            Some(("env", name)) if !name.is_empty() => Some(Self::Env(name.to_owned())),
            Some(("vault", place)) => place.parse().ok().map(Self::Vault),
            Some(("exec", words)) => Some(Self::Exec(words.split_whitespace().map(str::to_owned).collect())),
            _ => None,
        };
        let source = source.filter(|source| !matches!(source, Self::Exec(words) if words.is_empty()));
        // The text may be the secret itself, so the error does not quote it.
        source.ok_or(PlaceError)
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => write!(f, "file:{}", path.display()),
            Self::Env(name) => write!(f, "env:{name}"),
            Self::Exec(words) => write!(f, "exec:{}", words.join(" ")),
            Self::Vault(place) => write!(f, "vault:{place}"),
        }
    }
}

#[cfg(test)]
impl LocalSecret {
    /// With a policy that allows nothing.
    pub(crate) fn for_test(source: Place) -> Self {
        Self { source, policy: SecretPolicy::default(), server_ca_path: None }
    }
}

#[cfg(test)]
mod tests {
    use warren_core::{
        id::AgentId,
        secret_policy::{AuthMethod, Recipient, SecretUse},
        state::{Command, GroupState, Proposal, RequestId},
    };

    use super::*;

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
        let settings = watch::channel(Arc::new(Live { site_key: Some(key), ..Live::default() })).0;
        let live = || settings.subscribe();
        let name = "sealed".parse().unwrap();
        assert_eq!(
            Secrets::new(live(), full.clone()).get(&name, false).await.unwrap().as_slice(),
            b"hunter2"
        );
        let bound = Secrets::new(live(), full);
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
        settings.send_replace(Arc::new(Live { site_key: Some(other), ..Live::default() }));
        assert!(matches!(bound.get(&name, false).await, Err(SecretError::Sealed { .. })));
        settings.send_replace(Arc::default());
        assert!(matches!(bound.get(&name, false).await, Err(SecretError::NoSiteKey(_))));
    }

    fn secrets(place: &str) -> (Secrets, Name, watch::Sender<Arc<Live>>) {
        let name: Name = "db".parse().unwrap();
        let secrets = BTreeMap::from([(name.clone(), LocalSecret::for_test(place.parse().unwrap()))]);
        let (sender, live) = watch::channel(Arc::new(Live { secrets, ..Live::default() }));
        (Secrets::new(live, vault(None)), name, sender)
    }

    #[tokio::test]
    async fn a_file_is_read_each_time_and_its_last_value_outlives_it() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("db");
        let (secrets, name, _live) = secrets(&format!("file:{}", path.display()));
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
        let (secrets, name, _live) = secrets(&format!("exec:cat {}", path.display()));
        assert_eq!(secrets.get(&name, false).await.unwrap().as_slice(), b"first");
        std::fs::write(&path, "second").unwrap();
        assert_eq!(secrets.get(&name, false).await.unwrap().as_slice(), b"first");
        assert_eq!(secrets.get(&name, true).await.unwrap().as_slice(), b"second");
    }

    #[test]
    fn a_place_reads_back_what_it_shows_and_a_secret_is_no_place() {
        for text in ["file:/run/secrets/db", "env:DB", "exec:/usr/bin/pass show db", "vault:kv/data/a#b"] {
            assert_eq!(text.parse::<Place>().unwrap().to_string(), text);
        }
        for text in ["hunter2hunter2", "exec:", "file:", "vault:x"] {
            let told = text.parse::<Place>().unwrap_err().to_string();
            assert!(told.contains("expected file:PATH") && !told.contains("hunter2hunter2"), "{told}");
        }
    }
}
