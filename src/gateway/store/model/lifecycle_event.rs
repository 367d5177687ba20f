//! Lifecycle events, and the state from which the next ones are derived.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};
use thiserror::Error;
use warren_core::{
    id::{CustomerId, GroupId, Name},
    metadata::Metadata,
};

use super::Scope;

const RANDOM_BITS: u32 = 80;

/// An event's ID: `evt_` and 32 hex digits. Like a ULID, it is 48 bits of Unix milliseconds
/// followed by random bits. IDs therefore sort by time without revealing how many events other
/// customers have.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct EventId(u128);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("expected an event ID: `evt_` followed by 32 hex digits")]
pub struct EventIdError;

/// An event that has no ID yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewEvent {
    /// The CloudEvents type, such as `warren.agent.connected`.
    pub kind: &'static str,
    pub subject: String,
    /// JSON, which the store does not interpret.
    pub data: String,
    /// The receivers that get the event, in addition to the subscribed webhooks.
    pub receivers: Vec<Name>,
}

/// A recorded event.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EventRecord {
    pub id: EventId,
    pub kind: String,
    pub subject: String,
    /// The public URL of the gateway that recorded it.
    pub source: String,
    pub created_ms: u64,
    pub data: String,
}

/// What the events so far have said about a group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LifecycleState {
    /// Incremented by each change. 0 if the group has no state yet.
    pub version: u64,
    /// JSON, which the store does not interpret. Empty if the group has had no event.
    pub state: String,
}

/// A group's new events and the state that they lead to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LifecycleChange {
    /// `None` for the gateways, whose events only the global scope includes.
    pub group: Option<GroupId>,
    /// The version of the state that the events were derived from.
    pub version: u64,
    /// `None` after the group's last event.
    pub state: Option<String>,
    pub events: Vec<NewEvent>,
}

/// A customer, group, agent or resource, as it appears in an event's JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventSubject {
    pub id: String,
    pub name: String,
    #[serde(flatten)]
    pub metadata: Metadata,
}

/// Everything in the store that a group's events can refer to.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupSubjects {
    pub customer: Option<EventSubject>,
    pub group: EventSubject,
    pub agents: Vec<EventSubject>,
}

/// Selects events. Each field that is set must match.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventFilter {
    pub scope: Scope,
    pub customer: Option<CustomerId>,
    pub group: Option<GroupId>,
    pub kind: Option<String>,
    pub after: Option<EventId>,
    pub before: Option<EventId>,
    pub newest_first: bool,
    pub limit: u32,
}

impl EventId {
    /// Returns the lowest ID of the millisecond `at_ms`.
    pub const fn first_at(at_ms: u64) -> Self {
        Self((at_ms as u128) << RANDOM_BITS)
    }

    /// Returns an ID for the time `now_ms` that is higher than this one, even if the clock was set
    /// back.
    #[must_use]
    pub fn next(self, now_ms: u64, random: u128) -> Self {
        let by_time = Self::first_at(now_ms).0 | (random >> (u128::BITS - RANDOM_BITS));
        Self(by_time.max(self.0.saturating_add(1 + u128::from(random as u64))))
    }
}

impl fmt::Display for EventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "evt_{:032x}", self.0)
    }
}

impl FromStr for EventId {
    type Err = EventIdError;

    fn from_str(text: &str) -> Result<Self, EventIdError> {
        let number = text
            .strip_prefix("evt_")
            .and_then(|digits| u128::from_str_radix(digits, 16).ok());
        number
            .map(Self)
            .filter(|id| id.to_string() == text)
            .ok_or(EventIdError)
    }
}

impl EventFilter {
    /// Selects the oldest `limit` events.
    pub const fn oldest(limit: u32) -> Self {
        Self {
            scope: Scope::All,
            customer: None,
            group: None,
            kind: None,
            after: None,
            before: None,
            newest_first: false,
            limit,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_increase_even_if_the_clock_goes_back() {
        let mut last = EventId::default();
        for (now_ms, random) in [
            (9_000, u128::MAX),
            (9_000, 0),
            (5, 7),
            (9_001, 0),
            (70_000, 3),
        ] {
            let next = last.next(now_ms, random);
            assert!(
                next > last
                    && next.to_string() > last.to_string()
                    && next >= EventId::first_at(now_ms)
            );
            assert_eq!(next.to_string().parse(), Ok(next));
            last = next;
        }
        assert_eq!("evt_1".parse::<EventId>(), Err(EventIdError));
    }
}
