//! Static and dynamic secrets from HashiCorp Vault or OpenBao.
//!
//! ```text
//! lookup ─▶ cached? ── yes ─▶ the password, and its username if there is one
//!              └ no, or just rejected by the target ─▶ one shared request ─▶ Vault
//! every second ─▶ refresh static secrets, renew the token and leases, replace expiring credentials
//! ```
//! A cached secret never waits for Vault, so a Vault outage does not stop logins. A request continues even if
//! the login that caused it is canceled. Otherwise Vault might create a database user that nobody receives,
//! and then another for the next login.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::{
    sync::{Notify, OwnedMutexGuard},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{
    config::{CurrentConfig, Place, SecretsConfig, VaultAccess, VaultPlace},
    release::SecretValue,
    source::SourceError,
};

mod cache;
mod client;
mod lease;
#[cfg(test)]
mod tests;
mod token;

use cache::{Known, Who};
use client::{Answer, AskError, Question};
use lease::Due;
use token::Desk;

/// How long a lookup waits for an uncached secret. It is shorter than the default health check timeout of 3
/// s.
const LOGIN_WAITS: Duration = Duration::from_millis(if cfg!(test) { 100 } else { 2_000 });
/// Interval between checks for due refreshes and renewals.
const LOOKS: Duration = Duration::from_secs(1);
/// Timeout for revoking the token and leases at shutdown.
const END_WITHIN: Duration = Duration::from_secs(2);

/// A caching Vault client that renews its token and leases. Cheap to clone.
#[derive(Clone)]
pub struct VaultServer(Arc<Shared>);

struct Shared {
    config: CurrentConfig,
    /// Keyed by Vault path, because two secrets can be fields of the same dynamic credential.
    slots: Mutex<BTreeMap<String, Arc<Slot>>>,
    is_used: Notify,
    desk: tokio::sync::Mutex<Desk>,
}

/// The cache entry for one Vault path.
struct Slot {
    access: Arc<VaultAccess>,
    path: String,
    known: Mutex<Known>,
    /// Allows only one request for this path at a time.
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl VaultServer {
    /// `config` returns the current settings.
    pub fn new(config: impl Fn() -> Arc<SecretsConfig> + Send + Sync + 'static) -> Self {
        let (slots, is_used, desk) = (Mutex::default(), Notify::new(), tokio::sync::Mutex::default());
        Self(Arc::new(Shared { config: Arc::new(config), slots, is_used, desk }))
    }

    /// Returns the cached secret, fetching it first if necessary. `refresh` requests a new read, subject to a
    /// rate limit.
    pub(crate) async fn get(&self, place: &VaultPlace, again: bool) -> Result<SecretValue, SourceError> {
        let slot = self.slot(place)?;
        let who = Who::Login { again };
        if slot.known.lock().due(who, Instant::now()) != Due::Nothing {
            // The result does not matter, because the cache records both success and failure.
            let _ = match slot.turn.clone().try_lock_owned() {
                Ok(turn) => {
                    let asking = tokio::spawn(self.clone().work(slot.clone(), who, turn));
                    timeout(LOGIN_WAITS, asking).await.is_ok()
                }
                // Another request is in flight, so wait for that one.
                Err(_) => timeout(LOGIN_WAITS, slot.turn.lock()).await.is_ok(),
            };
        }
        slot.known.lock().secret(place)
    }

    /// Checks that `source`, which may be of any kind, is readable. It neither returns the value nor makes
    /// Vault create dynamic credentials.
    ///
    /// # Errors
    ///
    /// Returns why the source cannot be read. The error may list the secret's field names, so it must not be
    /// logged or sent to a gateway.
    pub async fn check_readable(&self, source: &Place) -> Result<(), SourceError> {
        let Place::Vault(place) = source else { return source.read().await.map(drop) };
        let slot = self.slot(place)?;
        let told = |error: AskError| SourceError::VaultRequest(error.to_string());
        let path = format!("sys/internal/ui/mounts/{}", place.path);
        let mount = self.ask(&slot.access, &Question::read(&path)).await.map_err(told)?.0;
        let engine = mount.data.unwrap_or_default().remove("type");
        if engine.as_ref().and_then(Value::as_str).is_some_and(|engine| ["kv", "generic"].contains(&engine)) {
            let turn = slot.turn.clone().lock_owned().await;
            self.clone().work(slot.clone(), Who::Login { again: false }, turn).await;
            return slot.known.lock().diagnose(place);
        }
        let question = Question::write("sys/capabilities-self", json!({ "paths": [place.path] }));
        let answer = self.ask(&slot.access, &question).await.map_err(told)?.0;
        let can = answer.data.unwrap_or_default().remove("capabilities").unwrap_or_default();
        let is_enough = |can: &Value| ["read", "root"].iter().any(|enough| can == enough);
        let may_read = can.as_array().is_some_and(|can| can.iter().any(is_enough));
        if may_read { Ok(()) } else { Err(told(AskError::Forbidden)) }
    }

    /// Keeps cached secrets and leases fresh until `stop` is canceled, then calls [`Self::shutdown`].
    pub async fn run(self, stop: CancellationToken) {
        while stop.run_until_cancelled(self.keep_up()).await.is_some() {}
        self.end().await;
    }

    /// Revokes the agent's token and, with it, its leases. If the token was provided externally, revokes only
    /// the leases.
    pub async fn end(&self) {
        let ending = async {
            let Some((access, token)) = self.0.desk.lock().await.close() else { return Ok(()) };
            if token.is_own {
                let question = Question::write("auth/token/revoke-self", Value::Null);
                return token.ask(&access, &question).await.map(drop);
            }
            for lease in self.slots().iter().filter_map(|slot| slot.known.lock().lease()) {
                let question = Question::write("sys/leases/revoke", json!({ "lease_id": &*lease.id }));
                token.ask(&access, &question).await?;
            }
            Ok(())
        };
        match timeout(END_WITHIN, ending).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::warn!(%error, "failed to revoke Vault credentials; they will remain valid until they expire");
            }
            Err(_) => {
                tracing::warn!("timed out revoking Vault credentials; they will expire on their own")
            }
        }
    }

    async fn keep_up(&self) {
        if self.0.slots.lock().is_empty() {
            return self.0.is_used.notified().await;
        }
        sleep(LOOKS).await;
        let token = {
            let mut desk = self.0.desk.lock().await;
            desk.keep_up().await;
            desk.number()
        };
        self.forget_unnamed();
        let who = Who::Upkeep { token };
        for slot in self.slots() {
            if slot.known.lock().due(who, Instant::now()) != Due::Nothing
                && let Ok(turn) = slot.turn.clone().try_lock_owned()
            {
                tokio::spawn(self.clone().work(slot, who, turn));
            }
        }
    }

    /// Performs the renewal or read that is due for one path, while holding that path's request lock.
    async fn work(self, slot: Arc<Slot>, who: Who, _turn: OwnedMutexGuard<()>) {
        let due = slot.known.lock().due(who, Instant::now());
        let lease = slot.known.lock().lease();
        if let (Due::Renewal, Some(lease)) = (due, lease) {
            let body = json!({ "lease_id": &*lease.id, "increment": lease.life.seconds() });
            match self.ask(&slot.access, &Question::write("sys/leases/renew", body)).await {
                Ok((answer, _)) => return slot.known.lock().renewed(answer.lease_duration, Instant::now()),
                // The lease has been revoked, so fetch a new one now.
                Err(
                    AskError::Invalid(_) | AskError::Forbidden | AskError::Unknown | AskError::Missing(_),
                ) => {}
                Err(error) => return slot.tell(&error),
            }
        }
        if due == Due::Nothing {
            return;
        }
        match self.ask(&slot.access, &Question::read(&slot.path)).await {
            Ok((answer, token)) => {
                if !answer.lease_id.is_empty() {
                    tracing::info!(
                        path = slot.path,
                        lease = answer.lease_id,
                        "Vault issued dynamic credentials"
                    );
                }
                if slot.known.lock().learn(answer, token, who, Instant::now()) {
                    tracing::info!(path = slot.path, "Vault secret is readable again");
                }
            }
            Err(error) => slot.tell(&error),
        }
    }

    /// Sends an authenticated request, and returns the response with the token's generation. Logs in again
    /// and retries once if the token is no longer valid.
    async fn ask(
        &self,
        access: &Arc<VaultAccess>,
        question: &Question<'_>,
    ) -> Result<(Answer, u64), AskError> {
        let token = self.0.desk.lock().await.token(access).await?;
        match token.ask(access, question).await {
            Err(AskError::Forbidden) => {
                let mut desk = self.0.desk.lock().await;
                desk.check(access, &token).await;
                let newer = desk.token(access).await?;
                drop(desk);
                if newer.number == token.number {
                    return Err(AskError::Forbidden);
                }
                Ok((newer.ask(access, question).await?, newer.number))
            }
            asked => Ok((asked?, token.number)),
        }
    }

    fn slot(&self, place: &VaultPlace) -> Result<Arc<Slot>, SourceError> {
        let access = (self.0.config)().vault.clone();
        let access = access.ok_or(SourceError::VaultNotConfigured)?;
        let mut slots = self.0.slots.lock();
        if let Some(slot) = slots.get(&place.path).filter(|slot| slot.access == access) {
            return Ok(slot.clone());
        }
        let (path, known, turn) = (place.path.clone(), Mutex::default(), Arc::default());
        let slot = Arc::new(Slot { access, path, known, turn });
        slots.insert(place.path.clone(), slot.clone());
        self.0.is_used.notify_one();
        Ok(slot)
    }

    /// Evicts paths that the config no longer refers to. Their leases are left to expire.
    fn forget_unnamed(&self) {
        let config = (self.0.config)();
        let is_named = |path: &String| {
            config
                .local
                .values()
                .any(|secret| matches!(&secret.source, Place::Vault(place) if place.path == *path))
        };
        self.0.slots.lock().retain(|path, _| is_named(path));
    }

    fn slots(&self) -> Vec<Arc<Slot>> {
        self.0.slots.lock().values().cloned().collect()
    }
}

impl Slot {
    fn tell(&self, error: &AskError) {
        if self.known.lock().fail(error.to_string(), Instant::now()) {
            tracing::warn!(path = self.path, %error, "Vault request failed, using the cached value if available");
        }
    }
}

impl std::fmt::Debug for VaultServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("VaultServer").finish_non_exhaustive()
    }
}
