//! Remembers which passwords a server has rejected, to avoid locking the site's account.
//!
//! Servers lock an account after a few failed logins, which health checks and callers would cause within seconds.
//! A rejected password is therefore not retried for a while. A new password is tried at once.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::sync::Mutex as AsyncMutex;
use warren_core::config::MAX_RESOURCES;
use warren_protocols::site_account::ServerError;
use warren_secrets::Secret;

/// How long a rejected password is not retried, if the server does not lock accounts.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(60);
/// Maximum number of records: an old and a new password per resource. The oldest record is evicted first.
const MAX_RECORDS: usize = 2 * MAX_RESOURCES;

/// The rejected passwords of each account. Cheap to clone.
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

/// The latest rejection of one password.
#[derive(Debug)]
struct PasswordRecord {
    account: AccountKey,
    password: Secret,
    error: ServerError,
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
        let mut records = self.records.lock();
        records.retain(|record| record.expires_at.is_none_or(|expires_at| now < expires_at));
        let record = records.iter().find(|record| record.account == *account && record.password == *password);
        record.map(|record| record.error.clone())
    }

    /// Blocks the password until `retry_at`, or permanently if that is `None`.
    pub(super) fn record_rejected(
        &self,
        account: AccountKey,
        password: Secret,
        error: ServerError,
        retry_at: Option<Instant>,
    ) {
        self.insert(PasswordRecord { account, password, error, expires_at: retry_at });
    }

    /// Returns the lock that serializes the logins to `account`, so that a burst of callers sends a wrong
    /// password only once. A recent success is no exemption: the server's password can change at any time.
    pub(super) fn attempt_lock(&self, account: &AccountKey) -> Arc<AsyncMutex<()>> {
        let mut locks = self.attempt_locks.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(account).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(account.clone(), Arc::downgrade(&lock));
        lock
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
        assert_eq!(
            refusals.cached_rejection(&account, &secret("old"), Instant::now() + RETRY_DELAY * 10_000),
            Some(error())
        );
    }

    #[test]
    fn every_login_to_an_account_waits_for_the_previous_one() {
        let passwords = RejectedPasswords::default();
        let try_lock = |target: &str| passwords.attempt_lock(&account(target)).try_lock_owned();
        for _ in 0..2 {
            let _permit = try_lock("dc1:636").unwrap();
            assert!(try_lock("dc1:636").is_err());
            assert!(try_lock("dc2:636").is_ok());
        }
    }
}
