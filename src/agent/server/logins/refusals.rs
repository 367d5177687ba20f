//! Passwords that a server has refused a moment ago.
//!
//! Servers lock an account after a few wrong passwords. Probes and callers would cause that within seconds, so a refused
//! password rests, and a new one is tried at once.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use warren_protocols::account::ServerError;
use warren_secrets::Secret;

/// How long a refused password rests.
const REST: Duration = Duration::from_secs(60);

/// Cheap to clone. Holds one entry for each account at most.
#[derive(Clone, Default)]
pub(super) struct Refusals {
    of: Arc<Mutex<BTreeMap<Account, Refused>>>,
}

/// The target, and the user's name there.
pub(super) type Account = (String, String);

struct Refused {
    password: Secret,
    error: ServerError,
    at: Instant,
}

impl Refusals {
    /// What the server said to this password, if it still rests.
    pub(super) fn rests(&self, account: &Account, password: &Secret, now: Instant) -> Option<ServerError> {
        let mut all = self.of.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, refused| now.duration_since(refused.at) < REST);
        all.get(account).filter(|refused| refused.password == *password).map(|refused| refused.error.clone())
    }

    pub(super) fn note(&self, account: Account, password: Secret, error: ServerError, now: Instant) {
        let refused = Refused { password, error, at: now };
        self.of.lock().unwrap_or_else(PoisonError::into_inner).insert(account, refused);
    }
}

impl std::fmt::Debug for Refusals {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Refusals").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_password_rests_and_another_one_does_not() {
        let secret = Secret::for_test;
        let fault = warren_protocols::account::Fault::Password;
        let error =
            ServerError { fault, code: "28P01".into(), message: "no".into(), raw: bytes::Bytes::new() };
        let (refusals, account) = (Refusals::default(), ("db:5432".to_owned(), "orders".to_owned()));
        let now = Instant::now();
        refusals.note(account.clone(), secret("old"), error.clone(), now);
        assert_eq!(refusals.rests(&account, &secret("old"), now), Some(error));
        assert_eq!(refusals.rests(&account, &secret("new"), now), None);
        assert_eq!(refusals.rests(&("db:5433".into(), "orders".into()), &secret("old"), now), None);
        assert_eq!(refusals.rests(&account, &secret("old"), now + REST), None);
    }
}
