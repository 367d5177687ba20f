//! Limits concurrent sessions, so that no group or source address can take them all.

use std::net::IpAddr;

use warren_core::{id::GroupId, preauth_admission::client_source_address};
use warren_net::keyed_limiter::{KeyedLimiter, Permit};

/// The factor for the fair-share limiter. A value of 4 lets one group or source address use at most four
/// fifths of the session limit.
const FAIR_SHARE_FACTOR: usize = 4;

#[derive(Debug)]
pub(super) struct SessionLimiter {
    groups: KeyedLimiter<GroupId>,
    callers: KeyedLimiter<IpAddr>,
    max_sessions: usize,
}

/// Counts one session against its group and its source address until it is dropped.
#[derive(Debug)]
pub(super) struct SessionPermit {
    _group: Permit<GroupId>,
    _caller: Permit<IpAddr>,
}

impl SessionLimiter {
    pub(super) fn new(max_sessions: usize) -> Self {
        Self {
            groups: KeyedLimiter::fair_share(max_sessions, FAIR_SHARE_FACTOR),
            callers: KeyedLimiter::fair_share(max_sessions, FAIR_SHARE_FACTOR),
            max_sessions,
        }
    }

    /// Acquires a permit for one session, unless the source address or the group has used up its share.
    pub(super) fn try_acquire(
        &self,
        group: GroupId,
        caller: IpAddr,
    ) -> Result<SessionPermit, SessionLimitError> {
        let full = |holder, held| SessionLimitError { holder, held, limit: self.max_sessions };
        let caller = self
            .callers
            .try_acquire(client_source_address(caller))
            .map_err(|held| full("this source address", held))?;
        let group = self.groups.try_acquire(group).map_err(|held| full("this group", held))?;
        Ok(SessionPermit { _group: group, _caller: caller })
    }
}

/// A group or source address has used up its share of the gateway's sessions.
#[derive(Debug, thiserror::Error)]
#[error(
    "session limit reached: {holder} is using {held} of this gateway's {limit} session slots, and the rest \
     are reserved for others"
)]
pub(super) struct SessionLimitError {
    holder: &'static str,
    held: usize,
    limit: usize,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_source_or_group_cannot_take_all_sessions() {
        let limiter = SessionLimiter::new(100);
        let group = GroupId::from_random;
        let take = |number, last| limiter.try_acquire(group(number), IpAddr::from([10, 0, 0, last]));
        let greedy: Vec<_> = std::iter::from_fn(|| take(1, 1).ok()).collect();
        assert_eq!(greedy.len(), 80);
        let message = take(2, 1).unwrap_err().to_string();
        assert!(message.contains("this source address is using 80 of this gateway's 100"), "{message}");
        assert!(take(1, 2).unwrap_err().to_string().contains("this group is using 80"));
        take(2, 2).unwrap();
        drop(greedy);
        take(1, 1).unwrap();
    }
}
