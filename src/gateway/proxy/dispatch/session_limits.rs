//! Limits concurrent sessions, so that no tenant or source address can take them all.

use std::net::IpAddr;

use warren_core::{
    id::Tenant,
    limits::{
        preauth_admission::client_source_address,
        quota::{Quota, QuotaExceeded},
    },
};
use warren_net::keyed_limiter::{KeyedLimiter, LimitReached, Permit};

/// The factor for the fair-share limiter. A value of 4 lets one tenant or source address use at
/// most four fifths of the session limit.
const FAIR_SHARE_FACTOR: usize = 4;

#[derive(Debug)]
pub(super) struct SessionLimiter {
    tenants: KeyedLimiter<Tenant>,
    callers: KeyedLimiter<IpAddr>,
    max_sessions: usize,
}

/// Counts one session against its tenant and its source address until it is dropped.
#[derive(Debug)]
pub(super) struct SessionPermit {
    _tenant: Permit<Tenant>,
    _caller: Permit<IpAddr>,
}

impl SessionLimiter {
    pub(super) fn new(max_sessions: usize) -> Self {
        Self {
            tenants: KeyedLimiter::fair_share(max_sessions, FAIR_SHARE_FACTOR),
            callers: KeyedLimiter::fair_share(max_sessions, FAIR_SHARE_FACTOR),
            max_sessions,
        }
    }

    /// Acquires a permit for one session, unless the source address or the tenant has used up its
    /// share, or the tenant is a customer and has reached its `quota`.
    pub(super) fn try_acquire(
        &self,
        tenant: Tenant,
        quota: u64,
        caller: IpAddr,
    ) -> Result<SessionPermit, SessionLimitError> {
        let (holder, quota) = match tenant {
            Tenant::Customer(_) => (
                "this customer",
                usize::try_from(quota).unwrap_or(usize::MAX),
            ),
            Tenant::Group(_) => ("this group", usize::MAX),
        };

        let tenant =
            self.tenants
                .try_acquire_up_to(tenant, quota)
                .map_err(|LimitReached { held }| {
                    if held >= quota {
                        QuotaExceeded {
                            quota: Quota::Sessions,
                            limit: quota as u64,
                        }
                        .into()
                    } else {
                        self.share_error(holder, held)
                    }
                })?;

        let caller = self
            .callers
            .try_acquire(client_source_address(caller))
            .map_err(|LimitReached { held }| self.share_error("this source address", held))?;

        Ok(SessionPermit {
            _tenant: tenant,
            _caller: caller,
        })
    }

    /// Returns the error for a `holder` that has used up its share with `held` sessions.
    fn share_error(&self, holder: &'static str, held: usize) -> SessionLimitError {
        SessionLimitError::Share {
            holder,
            held,
            limit: self.max_sessions,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum SessionLimitError {
    #[error(transparent)]
    Quota(#[from] QuotaExceeded),
    #[error(
        "session limit reached: {holder} is using {held} of this gateway's {limit} session slots, and the rest \
         are reserved for others"
    )]
    Share {
        holder: &'static str,
        held: usize,
        limit: usize,
    },
}

#[cfg(test)]
mod tests {
    use warren_core::id::{CustomerId, GroupId};

    use super::*;

    #[test]
    fn one_source_or_group_cannot_take_all_sessions() {
        let limiter = SessionLimiter::new(100);
        let group = |number| Tenant::Group(GroupId::from_random(number));
        let take =
            |number, last| limiter.try_acquire(group(number), 25, IpAddr::from([10, 0, 0, last]));
        let greedy: Vec<_> = std::iter::from_fn(|| take(1, 1).ok()).collect();
        assert_eq!(greedy.len(), 80);
        let message = take(2, 1).unwrap_err().to_string();
        assert!(
            message.contains("this source address is using 80 of this gateway's 100"),
            "{message}"
        );
        assert!(
            take(1, 2)
                .unwrap_err()
                .to_string()
                .contains("this group is using 80")
        );
        take(2, 2).unwrap();
        drop(greedy);
        take(1, 1).unwrap();
    }

    #[test]
    fn customer_is_held_to_its_quota_from_any_address() {
        let limiter = SessionLimiter::new(100);
        let customer = |number| Tenant::Customer(CustomerId::from_random(number));
        let take = |number, last| {
            limiter.try_acquire(customer(number), 25, IpAddr::from([10, 0, 0, last]))
        };
        let greedy: Vec<_> = (0..100).filter_map(|last| take(1, last).ok()).collect();
        assert_eq!(greedy.len(), 25);
        assert!(
            take(1, 200)
                .unwrap_err()
                .to_string()
                .starts_with("quota `sessions` exceeded: the limit is 25 ")
        );
        take(2, 1).unwrap();
    }
}
