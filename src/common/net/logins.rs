//! Runs this process's [`CredentialState`] machines: one for each account at each server.
//!
//! Whatever presents a credential finds its [`Account`], and calls [`Account::log_in`] or
//! [`Account::begin`]. An agent also [shares](share_with) the states with its group, and stores
//! them with [`snapshot`] and [`restore`].
//!
//! [`CredentialState`]: warren_core::credential::CredentialState

use std::{
    any::Any,
    fmt,
    sync::{Arc, LazyLock},
    time::SystemTime,
};

use aws_lc_rs::digest::{Context, SHA256};
use tokio::time::Instant;
use warren_core::credential::{CredentialValue, Moment};
pub use warren_core::credential::{FailureKind, Lockout, Login, Outcome, Route, ValueChange};
use zeroize::Zeroizing;

mod account;
mod ledger;
#[cfg(test)]
mod tests;

pub use account::{Account, LoginAttempt, LoginSuspended, Pacing};
pub use ledger::{
    AccountKind, AccountName, PeerExchange, answer_peer, describe_suspension,
    forget_deleted_secrets, request_attempts, reset, restore, share_with, snapshot,
    wait_for_change,
};

/// One value of a password or a token. See [`CredentialValue`] for the methods.
pub trait Credential: Any + Send + Sync {
    /// `earlier` is another value of the same account.
    fn compare(&self, earlier: &dyn Any) -> ValueChange;
    fn version(&self) -> Option<u64>;
    fn digest(&self) -> u16;
    fn lockout(&self) -> Lockout;

    /// Called each time that this value has worked in place of a newer one.
    fn report_use_as_previous(&self) {}
}

/// A password from this process's own configuration.
#[derive(Clone, PartialEq, Eq)]
pub struct LocalPassword(pub Zeroizing<String>);

/// The secrets that decide whether a handshake can succeed. A change ends a pause.
#[derive(Clone, Default)]
pub struct HandshakeSettings {
    pub secrets: Vec<Arc<dyn Credential>>,
}

/// A [`Credential`] of any type.
#[derive(Clone)]
struct AnyCredential(Arc<dyn Credential>);

impl CredentialValue for AnyCredential {
    fn compare(&self, earlier: &Self) -> ValueChange {
        self.0.compare(&*earlier.0)
    }

    fn version(&self) -> Option<u64> {
        self.0.version()
    }

    fn digest(&self) -> u16 {
        self.0.digest()
    }

    fn lockout(&self) -> Lockout {
        self.0.lockout()
    }
}

impl fmt::Debug for AnyCredential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credential(…)")
    }
}

impl fmt::Debug for LocalPassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LocalPassword(…)")
    }
}

impl Credential for LocalPassword {
    fn compare(&self, earlier: &dyn Any) -> ValueChange {
        match earlier.downcast_ref::<Self>() {
            Some(earlier) if earlier == self => ValueChange::None,
            Some(_) => ValueChange::Rotated,
            None => ValueChange::Unrelated,
        }
    }

    fn version(&self) -> Option<u64> {
        None
    }

    fn digest(&self) -> u16 {
        short_digest(&[self.0.as_bytes()])
    }

    fn lockout(&self) -> Lockout {
        Lockout::DEFAULT
    }
}

impl fmt::Debug for HandshakeSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HandshakeSettings").finish_non_exhaustive()
    }
}

impl Credential for HandshakeSettings {
    fn compare(&self, earlier: &dyn Any) -> ValueChange {
        let Some(earlier) = earlier.downcast_ref::<Self>() else {
            return ValueChange::Unrelated;
        };

        let mut secrets = self.secrets.iter().zip(&earlier.secrets);
        if secrets.all(|(new, old)| new.compare(&**old) == ValueChange::None) {
            ValueChange::None
        } else {
            ValueChange::Unrelated
        }
    }

    fn version(&self) -> Option<u64> {
        None
    }

    fn digest(&self) -> u16 {
        let mut parts = Vec::new();
        for secret in &self.secrets {
            parts.extend(secret.version().unwrap_or_default().to_be_bytes());
            parts.extend(secret.digest().to_be_bytes());
        }
        short_digest(&[&parts])
    }

    fn lockout(&self) -> Lockout {
        Lockout::Host
    }
}

/// Returns 16 bits of the SHA-256 hash of `parts`, for [`Credential::digest`].
pub fn short_digest(parts: &[&[u8]]) -> u16 {
    u16::from_be_bytes(hash_prefix(parts))
}

fn hash_prefix<const N: usize>(parts: &[&[u8]]) -> [u8; N] {
    let mut context = Context::new(&SHA256);
    for part in parts {
        context.update(&(part.len() as u64).to_be_bytes());
        context.update(part);
    }
    let digest = context.finish();
    std::array::from_fn(|index| digest.as_ref()[index])
}

/// Returns the system time at this process's first login, plus the monotonic time since. Setting
/// the clock therefore neither ends nor extends a pause.
fn now() -> Moment {
    static START: LazyLock<(Moment, Instant)> =
        LazyLock::new(|| (Moment::from_system_time(SystemTime::now()), Instant::now()));
    let (moment, instant) = *START;
    moment + instant.elapsed()
}
