//! What a server has answered to one agent, in the form in which agents store and exchange it.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::{Add, Sub},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::message_formatting::truncate;

/// Maximum number of failures kept for a route. A pause that has doubled this often lasts years.
const MAX_FAILURES: usize = 24;
/// Maximum number of routes of one agent. Callers can name any number of databases.
const MAX_ROUTES: usize = 32;
/// Maximum length of a server's message, in bytes.
pub(super) const MAX_MESSAGE_LEN: usize = 300;

/// A time on one agent's clock, in microseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Moment(i64);

/// What else can decide a login's result besides the account and the agent, such as the database
/// that a caller names or the destination behind a proxy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Route(u64);

/// A failed attempt that the server may count against the account or the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureKind {
    /// The server has rejected a login.
    Login,
    /// The server has challenged a caller's request, which may be the request's fault.
    Request,
    /// This side has ended the handshake, and will do so until something changes.
    Incompatible,
    /// Like [`Self::Incompatible`], because of the secret's policy.
    NotAllowed,
    /// The handshake broke off or timed out, which may not happen again.
    Abandoned,
}

/// What a server last said to an agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastFailure {
    pub at: Moment,
    pub kind: FailureKind,
    pub message: String,
    /// How long the server took to answer.
    pub(super) took: Duration,
    /// The operator's request that the attempt has answered.
    pub(super) request_id: Option<u64>,
}

/// One agent's record of an account, for the other agents.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LoginReport {
    pub(super) created_at: Moment,
    pub(super) record: AgentRecord,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct AgentRecord {
    /// See [`super::CredentialValue::version`].
    pub(super) version: Option<u64>,
    pub(super) routes: BTreeMap<Route, RouteRecord>,
    pub(super) last_failure: Option<LastFailure>,
    pub(super) claim: Option<Claim>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct RouteRecord {
    /// When the latest successful attempt began.
    pub(super) accepted_at: Option<Moment>,
    /// The failures since then, oldest first.
    pub(super) failures: VecDeque<Failure>,
    /// Whether logins have succeeded elsewhere while they kept failing here.
    pub(super) is_singled_out: bool,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Failure {
    /// Random. It identifies the failure across reports.
    pub(super) id: u64,
    pub(super) at: Moment,
    pub(super) kind: FailureKind,
    /// Whether the attempt was made during a pause on purpose.
    pub(super) is_early: bool,
}

/// An agent's announcement that it is making the group's next attempt.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Claim {
    /// Random. Of simultaneous claims, the lowest wins.
    pub(super) ticket: u64,
    pub(super) at: Moment,
}

impl Moment {
    pub const EARLIEST: Self = Self(0);

    pub fn from_system_time(time: SystemTime) -> Self {
        Self::EARLIEST + time.duration_since(UNIX_EPOCH).unwrap_or_default()
    }

    /// Returns the time from `earlier` to this moment, or zero if `earlier` is later.
    pub fn since(self, earlier: Self) -> Duration {
        let micros = self.0.saturating_sub(earlier.0);
        Duration::from_micros(micros.try_into().unwrap_or_default())
    }
}

impl Add<Duration> for Moment {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        let micros = i64::try_from(duration.as_micros()).unwrap_or(i64::MAX);
        Self(self.0.saturating_add(micros))
    }
}

impl Sub<Duration> for Moment {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        let micros = i64::try_from(duration.as_micros()).unwrap_or(i64::MAX);
        Self(self.0.saturating_sub(micros))
    }
}

impl Route {
    /// The route of an account that has only one.
    pub const DEFAULT: Self = Self(0);

    /// Returns the route with this description, which is the same on every agent.
    pub fn named(description: impl AsRef<[u8]>) -> Self {
        let digest = Sha256::digest(description);
        Self(u64::from_be_bytes(std::array::from_fn(|i| digest[i])))
    }
}

impl LoginReport {
    /// Returns the record with times on the recipient's clock, and within the limits on its size.
    /// `known` is what the same agent has reported before.
    ///
    /// The report's delay is unknown, so failures are dated as late as they can have been, and
    /// successes as early. Otherwise a success just before an outage could cancel its failures.
    pub(super) fn into_local_time(
        self,
        known: Option<&AgentRecord>,
        max_delay: Duration,
        now: Moment,
    ) -> AgentRecord {
        let mut record = self.record;
        record.enforce_limits();
        record.shift(self.created_at, now);

        let known = known.filter(|known| known.version == record.version);
        for (route, reported) in &mut record.routes {
            reported.accepted_at = reported.accepted_at.map(|at| at - max_delay);
            if let Some(earlier) = known.and_then(|known| known.routes.get(route)) {
                reported.keep_closer_times(earlier);
            }
        }
        record
    }
}

impl AgentRecord {
    /// Returns the record of `route`. Makes room for it if it is new.
    pub(super) fn route_mut(&mut self, route: Route) -> &mut RouteRecord {
        if !self.routes.contains_key(&route) && self.routes.len() >= MAX_ROUTES {
            // Failures that still count are kept longest. Of the other routes, those that have never
            // worked go first, so that made-up names evict only each other.
            let accepted_at = self.routes.values().filter_map(|it| it.accepted_at).max();
            let evicted = self.routes.iter().min_by_key(|(_, old)| {
                let latest = old.latest_event();
                (latest > accepted_at, old.accepted_at, latest)
            });
            if let Some((&evicted, _)) = evicted {
                self.routes.remove(&evicted);
            }
        }
        self.routes.entry(route).or_default()
    }

    /// Starts over for a new value. With `keeps_standing`, it counts as one that has worked.
    pub(super) fn forget_failures(&mut self, keeps_standing: bool) {
        self.last_failure = None;
        for route in self.routes.values_mut() {
            route.failures.clear();
            route.is_singled_out = false;
            if !keeps_standing {
                route.accepted_at = None;
            }
        }
    }

    /// Moves all times, so that they are as long before `to` as they were before `from`.
    pub(super) fn shift(&mut self, from: Moment, to: Moment) {
        let mut times = Vec::new();
        times.extend(self.last_failure.as_mut().map(|last| &mut last.at));
        times.extend(self.claim.as_mut().map(|claim| &mut claim.at));
        for route in self.routes.values_mut() {
            times.extend(route.accepted_at.as_mut());
            times.extend(route.failures.iter_mut().map(|failure| &mut failure.at));
        }

        for time in times {
            *time = to - from.since(*time);
        }
    }

    fn enforce_limits(&mut self) {
        while self.routes.len() > MAX_ROUTES {
            self.routes.pop_last();
        }
        for route in self.routes.values_mut() {
            route.failures.truncate(MAX_FAILURES);
        }
        if let Some(last) = &mut self.last_failure {
            last.message = truncate(&last.message, MAX_MESSAGE_LEN).into();
        }
    }
}

impl RouteRecord {
    /// Records a successful attempt. It says nothing about failures that came after its start.
    pub(super) fn record_success(&mut self, started_at: Moment) {
        self.accepted_at = self.accepted_at.max(Some(started_at));
        self.failures.retain(|failure| failure.at > started_at);
        self.is_singled_out = false;
    }

    pub(super) fn push_failure(&mut self, failure: Failure) {
        if self.failures.len() == MAX_FAILURES {
            self.failures.pop_front();
        }
        let index = self.failures.partition_point(|old| old.at <= failure.at);
        self.failures.insert(index, failure);
    }

    pub(super) fn latest_event(&self) -> Option<Moment> {
        let failed_at = self.failures.back().map(|failure| failure.at);
        failed_at.max(self.accepted_at)
    }

    /// Keeps the times from an earlier report that has arrived faster than this one.
    fn keep_closer_times(&mut self, earlier: &Self) {
        if self.accepted_at.is_some() {
            self.accepted_at = self.accepted_at.max(earlier.accepted_at);
        }
        for failure in &mut self.failures {
            if let Some(same) = earlier.failures.iter().find(|old| old.id == failure.id) {
                failure.at = failure.at.min(same.at);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Moment {
        Moment::from_system_time(UNIX_EPOCH + Duration::from_secs(seconds))
    }

    /// Returns a route that has worked at `accepted_s`, and has failed once at each of `failed_s`.
    fn route(accepted_s: u64, failed_s: &[u64]) -> RouteRecord {
        let mut route = RouteRecord::default();
        route.record_success(at(accepted_s));
        for &time_s in failed_s {
            route.push_failure(Failure {
                id: time_s,
                at: at(time_s),
                kind: FailureKind::Login,
                is_early: false,
            });
        }
        route
    }

    fn times_of(route: &RouteRecord) -> Vec<Moment> {
        let failures = route.failures.iter().map(|failure| failure.at);
        route.accepted_at.into_iter().chain(failures).collect()
    }

    #[test]
    fn failures_are_kept_in_order_of_time() {
        assert_eq!(times_of(&route(1, &[4, 2, 3])), [1, 2, 3, 4].map(at));
    }

    #[test]
    fn slow_report_does_not_move_the_times_of_a_faster_one_about_the_same_secret() {
        let record = AgentRecord {
            routes: [(Route::DEFAULT, route(10, &[20, 30]))].into(),
            ..AgentRecord::default()
        };

        // The report has taken 3 s, and may have taken 5.
        for (known_version, expected_s) in [(None, [10, 20, 30]), (Some(1), [8, 23, 33])] {
            let known = AgentRecord {
                version: known_version,
                ..record.clone()
            };
            let report = LoginReport {
                created_at: at(40),
                record: record.clone(),
            };

            let local = report.into_local_time(Some(&known), Duration::from_secs(5), at(43));
            assert_eq!(times_of(&local.routes[&Route::DEFAULT]), expected_s.map(at));
        }
    }

    #[test]
    fn oversized_report_is_cut() {
        let routes = (0..100).map(|number| (Route(number), route(1, &[])));
        let record = AgentRecord {
            routes: routes.collect(),
            ..AgentRecord::default()
        };
        let report = LoginReport {
            created_at: at(1),
            record,
        };

        let local = report.into_local_time(None, Duration::ZERO, at(1));
        assert_eq!(local.routes.len(), MAX_ROUTES);
    }
}
