//! Filters for listing sessions.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    num::NonZeroU64,
    time::SystemTime,
};

use warren_core::{
    id::{AgentId, GroupId, Name},
    trace::TraceId,
};
use warren_fleet::registry::Registry;

use super::{SessionRecord, TextSearch};

/// Selects sessions. A field that is `None` matches any session.
#[derive(Debug, Clone, Default)]
pub struct SessionFilter {
    pub group: Option<GroupId>,
    pub resource: Option<Name>,
    pub member: Option<AgentId>,
    pub caller: Option<CallerFilter>,
    /// Only sessions with a target that their resource no longer has in this registry.
    pub outdated_in: Option<Registry>,
    /// Only sessions that failed to open or were reset, other than by their caller, and HTTP requests
    /// that the application refused or answered with 5xx.
    pub failed: bool,
    /// Only sessions that started at or after this time.
    pub since: Option<SystemTime>,
    /// Only sessions that started before this time.
    pub until: Option<SystemTime>,
    /// Only sessions with this outcome code.
    pub outcome: Option<String>,
    pub text: TextSearch,
    /// Only the session with this ID.
    pub id: Option<u64>,
    /// Only sessions of this trace.
    pub trace: Option<TraceId>,
    /// Only sessions of these groups.
    pub within: Option<BTreeSet<GroupId>>,
    /// Include sessions that have ended.
    pub ended: bool,
    /// Exclude open sessions.
    pub omit_open: bool,
    /// Count the sessions in intervals of this length, instead of returning them. `limit` does not
    /// apply.
    pub count_interval_s: Option<NonZeroU64>,
    /// Only sessions that come after this position in the list.
    pub after: Option<SessionListPosition>,
    /// Maximum number of sessions to return.
    pub limit: usize,
}

impl SessionFilter {
    pub(super) fn matches(&self, record: &SessionRecord) -> bool {
        self.matches_group(record.group)
            && self.id.is_none_or(|id| id == record.id)
            && self.trace.is_none_or(|trace| trace.0 == record.trace)
            && self
                .resource
                .as_ref()
                .is_none_or(|resource| *resource == record.resource)
            && self
                .member
                .is_none_or(|member| record.member == Some(member))
            && self
                .caller
                .as_ref()
                .is_none_or(|caller| caller.matches(record))
            && self.since.is_none_or(|since| record.opened >= since)
            && (!self.failed || record.is_failure())
            && self.until.is_none_or(|until| record.opened < until)
            && self
                .outcome
                .as_deref()
                .is_none_or(|outcome| outcome == record.outcome.as_str())
            && self.outdated_in.as_ref().is_none_or(|registry| {
                registry.is_outdated(record.group, &record.resource, &record.targets)
            })
            && self.text.matches(record)
    }

    pub(super) fn matches_group(&self, group: GroupId) -> bool {
        self.group.is_none_or(|filtered| filtered == group) && self.is_in_scope(group)
    }

    pub(super) fn is_in_scope(&self, group: GroupId) -> bool {
        self.within
            .as_ref()
            .is_none_or(|groups| groups.contains(&group))
    }
}

/// A position in the session list, for pagination. It stays valid after that session ends or is
/// evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SessionListPosition {
    pub id: u64,
    /// When the session ended, in milliseconds since the Unix epoch; 0 if it was open.
    pub closed_ms: u64,
}

impl SessionListPosition {
    /// Returns whether the session at this position had ended when it was listed.
    pub(crate) const fn is_at_ended_session(self) -> bool {
        self.closed_ms > 0
    }
}

/// Matches a caller by name, by IP address, or by IP address and port.
#[derive(Debug, Clone)]
pub struct CallerFilter {
    name: String,
    ip: Option<IpAddr>,
    address: Option<SocketAddr>,
}

impl CallerFilter {
    pub fn new(text: &str) -> Self {
        Self {
            name: text.to_owned(),
            ip: text.parse().ok(),
            address: text.parse().ok(),
        }
    }

    fn matches(&self, record: &SessionRecord) -> bool {
        record.caller_name.as_deref() == Some(&self.name)
            || self.ip == Some(record.caller.ip())
            || self.address == Some(record.caller)
    }
}
