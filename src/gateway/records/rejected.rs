//! Records of connections that the gateway rejected before it opened a session.
//!
//! Anyone can cause these records. They are rate-limited, have a history of their own so that they
//! cannot displace sessions, and are never written to disk.

use std::{
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use warren_core::{
    id::{GroupId, Name},
    limits::{keyed_rate_limit::RateLimit, preauth_admission::client_source_address},
    status::SessionEvent,
};
use warren_fleet::resource_key::ResourceKey;

use super::{RejectionReason, SessionFailure, SessionLog, SessionOutcome, SessionRecord};

/// The placeholder group ID in the record of a rejected connection that named no known resource.
/// Only users with global scope see such records.
pub const NO_GROUP: GroupId = GroupId::from_random(u64::MAX);

/// The reason for rejecting a caller of a resource that an operator has locked.
pub const REASON_LOCKED: &str = "locked";
/// The reason for rejecting a token that is unknown or revoked.
pub const REASON_INVALID_TOKEN: &str = "invalid_token";
/// The reason for rejecting a token that has expired.
pub const REASON_TOKEN_EXPIRED: &str = "token_expired";
/// The reason for rejecting a caller that has no grant for the resource.
pub const REASON_NOT_ALLOWED: &str = "resource_not_allowed";
/// The reason that is recorded when a resource's port is closed.
pub const REASON_PORT_CLOSED: &str = "port_closed";
/// The reason for rejecting a caller that cannot be authenticated without the store.
pub const REASON_STORE_UNAVAILABLE: &str = "store_unavailable";

/// Limits how many rejections are recorded.
#[derive(Debug)]
pub(super) struct RejectionLimits {
    /// Rate limit per resource, source address and reason, so that one retrying client cannot use
    /// up the resource's whole limit.
    per_source: RateLimit<(GroupId, Name, IpAddr, &'static str)>,
    per_resource: RateLimit<(GroupId, Name)>,
}

impl Default for RejectionLimits {
    fn default() -> Self {
        Self {
            per_source: RateLimit::new(Duration::from_secs(10), 5),
            per_resource: RateLimit::new(Duration::from_secs(1), 50),
        }
    }
}

impl RejectionLimits {
    /// Returns whether to keep the record. If so, adds the number of suppressed records to its
    /// detail.
    pub(super) fn admit(&mut self, record: &mut SessionRecord, now: Instant) -> bool {
        let source = client_source_address(record.caller.ip());
        let reason = record.outcome.as_str();
        let key = (record.group, record.resource.clone(), source, reason);
        let Some(similar) = self.per_source.sample(key, now) else {
            return false;
        };
        let Some(others) = self
            .per_resource
            .sample((record.group, record.resource.clone()), now)
        else {
            return false;
        };

        if similar + others > 0 {
            record.detail += &format!(" (earlier rejections not listed: {})", similar + others);
        }
        true
    }
}

/// Returns the event for a caller that was rejected for `reason`, unless the state of the resource
/// or the gateway already says that callers are refused.
pub(super) fn rejection_event(reason: &'static str) -> Option<SessionEvent<'static>> {
    match reason {
        REASON_LOCKED | REASON_PORT_CLOSED | REASON_STORE_UNAVAILABLE => None,
        _ => Some(SessionEvent::Rejected(reason)),
    }
}

/// Returns the placeholder key for a connection that named no known resource.
fn unknown_resource() -> ResourceKey {
    ResourceKey {
        group: NO_GROUP,
        resource: "unknown".parse().expect("`unknown` is a valid name"),
    }
}

impl SessionLog {
    /// Records a rejected connection. The resource's customer can read `detail`, so it must not
    /// name anything of another customer. Returns the record's ID, even if the record is
    /// suppressed.
    pub fn record_rejection(
        &self,
        resource_key: Option<&ResourceKey>,
        from: SocketAddr,
        reason: &'static str,
        detail: &str,
    ) -> String {
        self.record_caller_rejection(resource_key, from, None, reason, detail)
    }

    /// Like [`Self::record_rejection`], with the caller's name if the resource's customer may see
    /// it.
    pub fn record_caller_rejection(
        &self,
        resource_key: Option<&ResourceKey>,
        from: SocketAddr,
        caller_name: Option<&str>,
        reason: &'static str,
        detail: &str,
    ) -> String {
        let key = resource_key.cloned().unwrap_or_else(unknown_resource);
        if let Some(event) = rejection_event(reason) {
            let registry = self.state.lock().registry.clone();
            registry.record_session_event(key.group, &key.resource, event);
        }

        // The record is built before the log is locked, and gets its ID afterward.
        let failure = SessionFailure::Rejected(RejectionReason::Recorded(reason));
        let mut record = Box::new(SessionRecord::new(0, key, from, rand::random()));
        record.closed = Some(record.opened);
        record.outcome = SessionOutcome::NotOpened(failure);
        record.detail = detail.to_owned();
        record.caller_name = caller_name.map(Into::into);

        let mut log = self.state.lock();
        log.last_id += 1;
        record.id = log.last_id;
        let is_listed = log.rejections.admit(&mut record, Instant::now());
        log.sample
            .add_failure(record.group, record.to_recent_failure(is_listed));
        if is_listed {
            log.add_ended(record);
        }

        self.public_id(log.last_id)
    }
}

#[cfg(test)]
mod tests {
    use warren_fleet::{
        registry::session_meters::SessionMeters,
        testing::{name, test_group_id},
    };

    use super::*;
    use crate::{MAX_FAILED, SessionFilter};

    fn failed_records(log: &SessionLog, filter: SessionFilter) -> Vec<SessionRecord> {
        log.list(&SessionFilter {
            failed: true,
            ended: true,
            limit: usize::MAX,
            ..filter
        })
        .0
    }

    fn resource_key(resource: &str) -> ResourceKey {
        ResourceKey {
            group: test_group_id(),
            resource: name(resource),
        }
    }

    fn source(host: u8) -> SocketAddr {
        ([192, 0, 2, host], 9).into()
    }

    #[test]
    fn one_source_cannot_hide_the_rejections_of_another() {
        let log = SessionLog::default();
        log.record_rejection(
            Some(&resource_key("db")),
            source(1),
            "invalid_token",
            "invalid token",
        );
        let record = failed_records(&log, SessionFilter::default()).remove(0);
        let mut limits = RejectionLimits::default();
        let now = Instant::now();
        assert_eq!(
            (0..1_000)
                .filter(|_| limits.admit(&mut record.clone(), now))
                .count(),
            5
        );
        let mut admit = |host| {
            limits.admit(
                &mut SessionRecord {
                    caller: source(host),
                    ..record.clone()
                },
                now,
            )
        };
        assert_eq!(
            (2..200).filter(|host| admit(*host)).count(),
            45,
            "the resource has a limit, too"
        );
        let mut later = record;
        assert!(limits.admit(&mut later, now + Duration::from_secs(10)));
        assert_eq!(
            later.detail,
            "invalid token (earlier rejections not listed: 1148)"
        );
    }

    #[test]
    fn rejections_do_not_displace_failed_sessions() {
        let log = SessionLog::default();
        let meters = SessionMeters::for_group("site".into());
        let end = |resource_key: &ResourceKey, failure| {
            log.begin(resource_key, &meters, source(1), [1; 16])
                .end(SessionOutcome::NotOpened(failure), String::new());
        };
        end(&resource_key("db"), SessionFailure::NoAgent);
        for number in 0..=MAX_FAILED {
            let resource_key = resource_key(&format!("r{number}"));
            log.record_rejection(
                Some(&resource_key),
                source(1),
                "invalid_token",
                "invalid token",
            );
            end(&resource_key, SessionFailure::CallerDenied);
        }
        let oldest = failed_records(&log, SessionFilter::default())
            .pop()
            .unwrap();
        assert_eq!(
            oldest.outcome,
            SessionOutcome::NotOpened(SessionFailure::NoAgent)
        );
    }

    #[test]
    fn rejections_without_a_resource_are_outside_every_scope() {
        let log = SessionLog::default();
        log.record_rejection(None, source(1), "invalid_token", "invalid token");
        assert_eq!(failed_records(&log, SessionFilter::default()).len(), 1);
        assert!(
            failed_records(
                &log,
                SessionFilter {
                    within: Some([test_group_id()].into()),
                    ..Default::default()
                }
            )
            .is_empty()
        );
    }
}
