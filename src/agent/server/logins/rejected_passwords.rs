//! Remembers which passwords a server has rejected or accepted, to avoid locking the site's account.
//!
//! Servers lock an account after a few failed logins, which health checks and callers would cause within seconds.
//! A rejected password is therefore not retried for a while. A new password is tried at once.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use warren_core::config::MAX_RESOURCES;
use warren_protocols::site_account::ServerError;
use warren_secrets::Secret;

/// How long a rejected password is not retried, if the server does not lock accounts.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(60);
/// How long a password is assumed to be correct after a successful login.
const CONFIRMATION_TTL: Duration = Duration::from_secs(30);
/// Maximum number of records: an old and a new password per resource. The oldest record is evicted first.
const MAX_RECORDS: usize = 2 * MAX_RESOURCES;

/// The recent login result of each account and password. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct RejectedPasswords {
    records: Arc<Mutex<VecDeque<PasswordRecord>>>,
    attempt_locks: Arc<Mutex<BTreeMap<AccountKey, Weak<AsyncMutex<()>>>>>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AccountKey {
    pub(super) target: String,
    pub(super) user: String,
}

/// The result of the latest login with one password.
#[derive(Debug)]
struct PasswordRecord {
    account: AccountKey,
    password: Secret,
    result: Result<(), ServerError>,
    expires_at: Option<Instant>,
}

impl RejectedPasswords {
    /// Returns the server's error if it has rejected this password and no retry is due.
    pub(super) fn cached_rejection(
        &self,
        account: &AccountKey,
        password: &Secret,
        now: Instant,
    ) -> Option<ServerError> {
        self.last_result(account, password, now)?.err()
    }

    /// Blocks the password until `retry_at`, or permanently if that is `None`.
    pub(super) fn record_rejected(
        &self,
        account: AccountKey,
        password: Secret,
        error: ServerError,
        retry_at: Option<Instant>,
    ) {
        self.insert(PasswordRecord { account, password, result: Err(error), expires_at: retry_at });
    }

    pub(super) fn record_accepted(&self, account: AccountKey, password: Secret, now: Instant) {
        let expires_at = Some(now + CONFIRMATION_TTL);
        self.insert(PasswordRecord { account, password, result: Ok(()), expires_at });
    }

    /// Serializes the logins to `account` while `password` is unconfirmed, so that a burst of callers sends a
    /// wrong password only once. Returns `None` if the password is confirmed.
    pub(super) async fn acquire_attempt_permit(
        &self,
        account: &AccountKey,
        password: &Secret,
    ) -> Option<OwnedMutexGuard<()>> {
        let is_confirmed = || self.last_result(account, password, Instant::now()) == Some(Ok(()));
        if is_confirmed() {
            return None;
        }
        let permit = self.attempt_lock(account).lock_owned().await;
        (!is_confirmed()).then_some(permit)
    }

    fn attempt_lock(&self, account: &AccountKey) -> Arc<AsyncMutex<()>> {
        let mut locks = self.attempt_locks.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(account).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(account.clone(), Arc::downgrade(&lock));
        lock
    }

    fn last_result(
        &self,
        account: &AccountKey,
        password: &Secret,
        now: Instant,
    ) -> Option<Result<(), ServerError>> {
        let mut records = self.records.lock();
        records.retain(|record| record.expires_at.is_none_or(|expires_at| now < expires_at));
        let record = records.iter().find(|record| record.account == *account && record.password == *password);
        record.map(|record| record.result.clone())
    }

    fn insert(&self, new: PasswordRecord) {
        let mut records = self.records.lock();
        records.retain(|old| old.account != new.account || old.password != new.password);
        if records.len() == MAX_RECORDS {
            records.pop_front();
        }
        records.push_back(new);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;
    use warren_protocols::site_account::ErrorCause;

    use super::*;

    fn account(target: &str) -> AccountKey {
        AccountKey { target: target.to_owned(), user: "orders".to_owned() }
    }

    fn error() -> ServerError {
        ServerError {
            cause: ErrorCause::Password,
            code: "28P01".into(),
            message: "no".into(),
            encoded: bytes::Bytes::new(),
        }
    }

    #[test]
    fn only_the_rejected_password_is_blocked_until_the_delay_expires() {
        let secret = Secret::for_test;
        let (rejected, now) = (RejectedPasswords::default(), Instant::now());
        rejected.record_rejected(account("db:5432"), secret("old"), error(), Some(now + RETRY_DELAY));
        assert_eq!(rejected.cached_rejection(&account("db:5432"), &secret("old"), now), Some(error()));
        assert_eq!(rejected.cached_rejection(&account("db:5432"), &secret("new"), now), None);
        assert_eq!(rejected.cached_rejection(&account("db:5433"), &secret("old"), now), None);
        assert_eq!(rejected.cached_rejection(&account("db:5432"), &secret("old"), now + RETRY_DELAY), None);
    }

    #[test]
    fn permanent_rejection_outlasts_the_delay_and_other_passwords() {
        let (refusals, account, secret) = (RejectedPasswords::default(), account("dc:636"), Secret::for_test);
        refusals.record_rejected(account.clone(), secret("old"), error(), None);
        refusals.record_rejected(account.clone(), secret("typo"), error(), None);
        refusals.record_accepted(account.clone(), secret("new"), Instant::now());
        assert_eq!(
            refusals.cached_rejection(&account, &secret("old"), Instant::now() + RETRY_DELAY * 10_000),
            Some(error())
        );
    }

    #[tokio::test]
    async fn logins_are_serialized_until_the_password_is_confirmed() {
        let (refusals, account, password) =
            (RejectedPasswords::default(), account("dc:636"), Secret::for_test("a"));
        let first = refusals.acquire_attempt_permit(&account, &password).await.unwrap();
        let mut second = pin!(refusals.acquire_attempt_permit(&account, &password));
        assert!(second.as_mut().now_or_never().is_none());
        refusals.record_accepted(account.clone(), password.clone(), Instant::now());
        drop(first);
        assert!(second.await.is_none());
    }
}
