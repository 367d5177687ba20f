//! Tracks connected callers, and revokes their sessions when their tokens become invalid.

use std::{
    collections::BTreeMap,
    error::Error,
    net::SocketAddr,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};
use warren_store::{Right, Store, clock::now_s};

use super::who::{Rights, Who};
use crate::{dispatch::Calling, sessions::Wanted};

const LOOK_EVERY: Duration = Duration::from_millis(500);
/// How long an expired caller stays in the store, in seconds.
const SHOWN_S: u64 = 86_400;
const FORGET_EVERY: Duration = Duration::from_secs(3_600);

#[derive(Debug, Default)]
pub(super) struct Passes {
    inside: Mutex<BTreeMap<[u8; 32], Inside>>,
}

#[derive(Debug)]
struct Inside {
    who: Who,
    pass: Weak<Pass>,
}

/// Signals the revocation of one token. Every tunnel and session of that token holds a reference.
#[derive(Debug)]
pub(super) struct Pass(CancellationToken);

/// An authenticated caller that is authorized to use a resource.
#[derive(Debug, Clone)]
pub(super) struct ResourceAccess {
    pub(super) who: Who,
    pub(super) pass: Arc<Pass>,
    pub(super) from: SocketAddr,
    pub(super) wanted: Wanted,
}

impl ResourceAccess {
    pub(super) fn calling(&self) -> Calling {
        Calling { from: self.from, name: self.who.name.clone() }
    }
}

impl Pass {
    /// Waits until the token is revoked, expires or loses a permission.
    pub(super) async fn ended(&self) {
        self.0.cancelled().await;
    }

    pub(super) fn has_ended(&self) -> bool {
        self.0.is_cancelled()
    }
}

impl Passes {
    /// Returns the revocation signal of the caller's token, which is revalidated as long as the signal is
    /// held.
    pub(super) fn enter(&self, who: &Who) -> Arc<Pass> {
        let mut inside = self.inside.lock();
        if let Some(pass) = inside.get(&who.token_hash).and_then(|inside| inside.pass.upgrade()) {
            return pass;
        }
        let pass = Arc::new(Pass(CancellationToken::new()));
        inside.insert(who.token_hash, Inside { who: who.clone(), pass: Arc::downgrade(&pass) });
        pass
    }

    /// Returns the caller with this token and its current permissions, if it is connected.
    pub(super) fn who(&self, token_hash: &[u8; 32]) -> Option<Who> {
        self.inside
            .lock()
            .get(token_hash)
            .filter(|inside| inside.pass.strong_count() > 0)
            .map(|inside| inside.who.clone())
    }

    /// Revalidates tokens and deletes expired callers from the store. Never returns.
    pub(super) async fn watch(&self, store: &Store) {
        let (mut looks, mut forgets) = (interval(LOOK_EVERY), interval(FORGET_EVERY));
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        forgets.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = looks.tick() => self.look(store).await,
                _ = forgets.tick() => {
                    if let Err(error) = store.callers().delete_expired(now_s().saturating_sub(SHOWN_S)).await {
                        debug!(error = &error as &dyn Error, "failed to delete expired callers");
                    }
                }
            }
        }
    }

    /// Revalidates all tokens once. During a store outage, only expired tokens are revoked.
    async fn look(&self, store: &Store) {
        let hashes: Vec<_> = {
            let mut inside = self.inside.lock();
            inside.retain(|_, inside| inside.pass.strong_count() > 0);
            inside.keys().copied().collect()
        };
        let (now_s, mut hashes) = (now_s(), hashes);
        // Expiry is known without the store.
        hashes.retain(|hash| {
            let has_ended =
                self.who(hash).and_then(|who| who.expires_s).is_some_and(|ends_s| ends_s <= now_s);
            if has_ended {
                self.end(hash, "closing the caller's sessions because its token expired");
            }
            !has_ended
        });
        if hashes.is_empty() {
            return;
        }
        let good = match store.callers().filter_valid_tokens(&hashes, now_s).await {
            Ok(good) => good,
            Err(error) => return debug!(error = &error as &dyn Error, "failed to revalidate caller tokens"),
        };
        for hash in &hashes {
            match good.get(hash) {
                None => self.end(hash, "caller token is no longer valid, closing the caller's sessions"),
                Some(rights) if self.may_less(hash, rights) => {
                    self.end(hash, "closing the caller's sessions because its permissions were reduced");
                }
                Some(_) => {}
            }
        }
    }

    /// Updates a caller's permissions. Returns whether it has lost any.
    fn may_less(&self, hash: &[u8; 32], now: &[Right]) -> bool {
        let mut inside = self.inside.lock();
        let Some(Rights::Named(rights)) = inside.get_mut(hash).map(|inside| &mut inside.who.may) else {
            return false;
        };
        let covers = |new: &Right, old: &Right| {
            new.group == old.group && (new.resource.is_none() || new.resource == old.resource)
        };
        let is_less = rights.iter().any(|old| !now.iter().any(|new| covers(new, old)));
        if **rights != *now {
            *rights = now.into();
        }
        is_less
    }

    /// Closes a caller's sessions.
    fn end(&self, hash: &[u8; 32], why: &str) {
        let Some(Inside { who, pass }) = self.inside.lock().remove(hash) else { return };
        if let Some(pass) = pass.upgrade() {
            info!(caller = &*who.name, "{why}");
            pass.0.cancel();
        }
    }
}
