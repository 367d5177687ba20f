//! Remembers passwords that a server has recently rejected.
//!
//! Servers lock an account after a few failed logins, which health checks and callers would cause within seconds.
//! A rejected password is therefore not retried for a while. A new password is tried at once.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use warren_protocols::account::ServerError;
use warren_secrets::Secret;

/// How long a rejected password is not retried.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Holds at most one entry per account. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct Refusals(Arc<Mutex<BTreeMap<AccountKey, RejectedPassword>>>);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AccountKey {
    pub(super) target: String,
    pub(super) user: String,
}

#[derive(Debug)]
struct RejectedPassword {
    password: Secret,
    error: ServerError,
    rejected_at: Instant,
}

impl Refusals {
    /// Returns the server's error if it rejected this password less than [`RETRY_DELAY`] ago.
    pub(super) fn get(&self, account: &AccountKey, password: &Secret, now: Instant) -> Option<ServerError> {
        let mut entries = self.0.lock();
        entries.retain(|_, entry| now.duration_since(entry.rejected_at) < RETRY_DELAY);
        entries.get(account).filter(|entry| entry.password == *password).map(|entry| entry.error.clone())
    }

    pub(super) fn record(&self, account: AccountKey, password: Secret, error: ServerError, now: Instant) {
        self.0.lock().insert(account, RejectedPassword { password, error, rejected_at: now });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_rejected_password_is_blocked_until_the_delay_expires() {
        let secret = Secret::for_test;
        let fault = warren_protocols::account::Fault::Password;
        let error =
            ServerError { fault, code: "28P01".into(), message: "no".into(), raw: bytes::Bytes::new() };
        let account = |target: &str| AccountKey { target: target.to_owned(), user: "orders".to_owned() };
        let (rejected, now) = (Refusals::default(), Instant::now());
        rejected.record(account("db:5432"), secret("old"), error.clone(), now);
        assert_eq!(rejected.get(&account("db:5432"), &secret("old"), now), Some(error));
        assert_eq!(rejected.get(&account("db:5432"), &secret("new"), now), None);
        assert_eq!(rejected.get(&account("db:5433"), &secret("old"), now), None);
        assert_eq!(rejected.get(&account("db:5432"), &secret("old"), now + RETRY_DELAY), None);
    }
}
