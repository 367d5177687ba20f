//! Decides when a credential is sent to a server, and which of its values.
//!
//! Servers lock an account after a few consecutive failed logins. They also answer "wrong password"
//! for passing reasons, such as a directory that restarts. [`CredentialState`] therefore counts as
//! a server does: the failures of all agents since the latest success of any. It spreads further
//! attempts over time, with pauses that start short (see [`Lockout`]).
//!
//! # Calling contract
//!
//! Each agent has one [`CredentialState`] for an account, and does the I/O:
//!
//! 1. Pass the secret's value to [`CredentialState::observe`], and call
//!    [`CredentialState::decide`].
//! 2. For a [`Decision::Trial`], call [`CredentialState::claim`], and exchange reports with the
//!    agents that answer. Withdraw the claim if [`CredentialState::is_outbid`]. Then decide again.
//! 3. Call [`CredentialState::start`], log in, and [`CredentialState::record`] the outcome.
//!    Call [`CredentialState::end`] whether or not there is one.
//! 4. After a claim or a failure, exchange reports again.
//!
//! Nothing needs quorum. Agents that cannot exchange reports count separately.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{id::AgentId, message_formatting::truncate};

mod history;
mod record;
mod rotation;
mod schedule;
#[cfg(test)]
mod tests;

use history::History;
use record::{AgentRecord, Claim, Failure, MAX_MESSAGE_LEN};
pub use record::{FailureKind, LastFailure, LoginReport, Moment, Route};
use rotation::Rotation;
pub use rotation::{CredentialValue, ValueChange};
pub use schedule::{Lockout, MAX_FAILED_LOGINS};

/// A claim expires, so that an agent that dies during its trial does not hold up the others.
const CLAIM_TTL: Duration = Duration::from_secs(10);
/// Maximum number of other agents whose records are kept. The one heard least recently is dropped.
const MAX_PEERS: usize = 32;
/// How many requests in a row must fail on one agent, while others succeed, to blame that agent.
const MAX_UNLUCKY_REQUESTS: usize = 8;
/// A request counts as accepted once it has been unanswered for three times as long as the latest
/// rejection took, plus this.
const MIN_SLOW_REQUEST_TIME: Duration = Duration::from_millis(50);

/// What one agent knows about one account at one server.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct CredentialState<V> {
    own: AgentRecord,
    peers: BTreeMap<AgentId, PeerRecord>,
    /// The current value's [`CredentialValue::digest`], which shows a change across a restart.
    digest: Option<u16>,
    /// Whether the value has changed on this agent, and the server has not judged the new one yet.
    is_changed: bool,
    /// `None` until the first [`Self::observe`]. Values are never stored or reported.
    #[serde(skip)]
    rotation: Option<Rotation<V>>,
    /// When the latest attempt began that the server has answered with anything but a rejection.
    #[serde(skip)]
    answered_at: Option<Moment>,
    /// The ID of an operator's request for one attempt.
    #[serde(skip)]
    requested: Option<u64>,
    /// The routes of the callers' requests in flight, by the time at which they began.
    #[serde(skip)]
    in_flight: BTreeMap<Moment, Route>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct PeerRecord {
    record: AgentRecord,
    heard_at: Moment,
    /// When the peer created its latest report, by its own clock.
    reported_at: Moment,
}

/// An attempt that someone wants to make.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Login {
    pub route: Route,
    /// Whether the attempt is a caller's HTTP request, which may be what causes a rejection.
    pub is_request: bool,
}

/// Whether a [`Login`] may be attempted now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    /// Nothing speaks against the credential.
    Send,
    /// The credential is in doubt, so only one attempt in the group should be in flight.
    Trial(Trial),
    Suspended {
        until: Moment,
    },
}

/// Why an attempt with a doubtful credential is allowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trial {
    /// The first attempts are not used up.
    Initial,
    /// A pause has ended, which allows one attempt.
    Scheduled,
    /// A pause is in effect, but the failures behind it say nothing about this attempt.
    Early,
    /// An operator has asked for it. It is not counted.
    Requested,
}

/// An attempt in progress.
#[derive(Debug, Clone)]
pub struct Attempt<V> {
    pub value: V,
    /// Whether `value` is the secret's previous one.
    pub is_previous: bool,
    pub login: Login,
    /// `None` if the credential was not in doubt.
    pub trial: Option<Trial>,
    request_id: Option<u64>,
    started_at: Moment,
}

/// What the server has answered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    Accepted,
    /// The server has probably counted a failure. The text is shown while logins are suspended.
    Failed(FailureKind, String),
    /// The server has refused the value in a way that no lockout counts.
    Denied,
    /// The answer says nothing about the credential, like an HTTP 404.
    Inconclusive,
}

impl<V> Default for CredentialState<V> {
    fn default() -> Self {
        Self {
            own: AgentRecord::default(),
            peers: BTreeMap::new(),
            digest: None,
            is_changed: false,
            rotation: None,
            answered_at: None,
            requested: None,
            in_flight: BTreeMap::new(),
        }
    }
}

impl<V: CredentialValue> CredentialState<V> {
    /// Records the value that the secret's source has just returned.
    pub fn observe(&mut self, latest: V) {
        let change = match &self.rotation {
            Some(rotation) => latest.compare(rotation.current()),
            None => self.compare_with_stored(&latest),
        };
        if change == ValueChange::None && self.rotation.is_some() {
            return;
        }

        let is_failing = self.history().is_failing(self.lockout());
        let is_first_value = self.digest.is_none();
        self.digest = Some(latest.digest());
        self.own.version = latest.version();
        self.answered_at = None;

        let keeps_standing = match &mut self.rotation {
            Some(rotation) => rotation.replace(latest, change, is_failing),
            None => {
                self.rotation = Some(Rotation::new(latest));
                false
            }
        };
        if change != ValueChange::None && !is_first_value {
            self.own.forget_failures(keeps_standing);
            self.is_changed = true;
        }
    }

    fn compare_with_stored(&self, latest: &V) -> ValueChange {
        if self.own.version == latest.version() && self.digest == Some(latest.digest()) {
            ValueChange::None
        } else {
            ValueChange::Unrelated
        }
    }

    /// Decides whether `login` may be attempted at `now`.
    pub fn decide(&self, login: Login, now: Moment) -> Decision {
        let lockout = self.lockout();
        if lockout == Lockout::None {
            return Decision::Send;
        }

        let history = self.history();
        let until = match history.paused_until(login.route, lockout) {
            Some(until) if now < until => until,
            _ if !self.is_in_doubt(login.route, now) => return Decision::Send,
            // Forbidden requests are routine, and making the others take turns would reorder them.
            None if login.is_request && self.is_proven(now) => return Decision::Send,
            Some(_) => return Decision::Trial(Trial::Scheduled),
            None => return Decision::Trial(Trial::Initial),
        };

        // An operator has asked, and no other agent has answered yet.
        if self.requested.is_some() {
            return Decision::Trial(Trial::Requested);
        }

        // Agents cannot compare local secrets, so the others' failures may concern the old value.
        if self.is_changed && self.own.version.is_none() {
            return Decision::Trial(Trial::Early);
        }

        if !lockout.allows_early_attempts() {
            return Decision::Suspended { until };
        }

        // Callers' requests may have caused all the failures, which only a login can settle.
        if !login.is_request && history.has_only_failed_requests(login.route, lockout) {
            return Decision::Trial(Trial::Early);
        }

        // During a rotation, the first failure shows that the secret's other value is due.
        if self.is_rotating() && history.has_tried_only_one_value(login.route) {
            return Decision::Trial(Trial::Early);
        }

        if history.is_unaffected(login.route, lockout) {
            return Decision::Trial(Trial::Early);
        }

        Decision::Suspended { until }
    }

    /// Returns whether a health check that logs in should go ahead of callers' requests. A request
    /// would risk a scarce attempt on something that may fail with any password.
    pub fn awaits_check(&self, route: Route, now: Moment) -> bool {
        let check = Login {
            route,
            is_request: false,
        };
        match self.decide(check, now) {
            Decision::Trial(trial) => trial != Trial::Initial,
            Decision::Send | Decision::Suspended { .. } => false,
        }
    }

    /// Returns whether the account has worked, and the value to be sent is not on a first try.
    fn is_proven(&self, now: Moment) -> bool {
        let rotation = self.rotation.as_ref();
        self.answered_at.is_some()
            && self.has_worked()
            && !rotation.is_some_and(|rotation| rotation.is_retry_due(now))
    }

    fn is_in_doubt(&self, route: Route, now: Moment) -> bool {
        let Some(answered_at) = self.answered_at else {
            return true;
        };
        if self.history().has_failed_since(route, answered_at) {
            return true;
        }

        let rotation = self.rotation.as_ref();
        rotation.is_some_and(|rotation| rotation.is_retry_due(now))
    }

    /// Starts an attempt that [`Self::decide`] has allowed. `can_repeat` says whether it could be
    /// made again with the other value. `observed` is used if the values have been forgotten.
    pub fn start(
        &mut self,
        login: Login,
        observed: impl FnOnce() -> V,
        can_repeat: bool,
        now: Moment,
    ) -> Attempt<V> {
        let trial = match self.decide(login, now) {
            Decision::Trial(trial) => Some(trial),
            Decision::Send | Decision::Suspended { .. } => None,
        };
        if login.is_request && trial.is_none() {
            self.in_flight.insert(now, login.route);
        }

        // Both values have failed, which points to an outage. The one that worked before it gets
        // the attempts that end a short outage and one of five minutes.
        let prefers_previous = trial == Some(Trial::Scheduled)
            && matches!(self.history().pause_number(self.lockout()), Some(1 | 3));
        let (value, is_previous) = match &mut self.rotation {
            Some(rotation) => rotation.choose(can_repeat, prefers_previous, now),
            None => (observed(), false),
        };

        Attempt {
            value,
            is_previous,
            login,
            trial,
            request_id: self.requested.take(),
            started_at: now,
        }
    }

    /// Starts an attempt with another value than the one that `rejected` had, if there is one and
    /// it may be sent.
    pub fn fall_back(&mut self, rejected: &Attempt<V>, now: Moment) -> Option<Attempt<V>> {
        if matches!(self.decide(rejected.login, now), Decision::Suspended { .. }) {
            return None;
        }

        let other = self.start(rejected.login, || rejected.value.clone(), true, now);
        if other.value.compare(&rejected.value) == ValueChange::None {
            self.end(&other);
            return None;
        }
        Some(other)
    }

    /// Records how an attempt has ended. `random` must be uniformly distributed.
    pub fn record(&mut self, attempt: &Attempt<V>, outcome: Outcome, now: Moment, random: u64) {
        self.end(attempt);

        // A request's URL may need no password, so its success cannot overrule a failed login.
        let is_ordinary_request = attempt.login.is_request
            && !matches!(attempt.trial, Some(Trial::Scheduled | Trial::Requested));
        let outcome = match outcome {
            Outcome::Accepted if is_ordinary_request && self.history().has_failed_login() => {
                Outcome::Inconclusive
            }
            outcome => outcome,
        };

        let Some(rotation) = &mut self.rotation else {
            return;
        };
        // The secret has changed meanwhile, and the new value starts with a clean record.
        if !rotation.has_value(&attempt.value) {
            return;
        }

        match outcome {
            Outcome::Accepted => {
                rotation.record_accepted(&attempt.value, attempt.login.is_request, now);
                self.own
                    .route_mut(attempt.login.route)
                    .record_success(attempt.started_at);
            }
            Outcome::Failed(kind, message) => {
                rotation.record_rejected(&attempt.value, now);
                self.own.last_failure = Some(LastFailure {
                    at: now,
                    kind,
                    message: truncate(&message, MAX_MESSAGE_LEN).into(),
                    took: now.since(attempt.started_at),
                    request_id: attempt.request_id,
                });
                self.count_failure(attempt, kind, now, random);
                self.is_changed = false;
                return;
            }
            Outcome::Denied => rotation.record_rejected(&attempt.value, now),
            Outcome::Inconclusive => {}
        }

        self.answered_at = self.answered_at.max(Some(attempt.started_at));
        self.is_changed = false;
    }

    fn count_failure(&mut self, attempt: &Attempt<V>, kind: FailureKind, now: Moment, id: u64) {
        // An operator who looks into a pause must not make it longer.
        if attempt.trial == Some(Trial::Requested) {
            return;
        }

        let group_accepted_at = self.history().accepted_at();
        let is_rotating = self.is_rotating();
        let own = self.own.route_mut(attempt.login.route);

        // Requests do not take turns, so each one counts, in the order in which the server got
        // them. Other attempts that were in flight together are one piece of evidence.
        let (at, superseded_at) = if kind == FailureKind::Request && !is_rotating {
            (attempt.started_at, own.accepted_at)
        } else {
            (now, own.latest_event())
        };
        if superseded_at > Some(attempt.started_at) {
            return;
        }

        // A success elsewhere between two failures here shows that the cause is here. Requests can
        // also fail that way by chance, so it takes many of them.
        let may_be_chance = kind == FailureKind::Request
            && own.accepted_at.is_some()
            && own.failures.len() + 1 < MAX_UNLUCKY_REQUESTS;
        if let Some(earlier) = own.failures.back()
            && group_accepted_at >= Some(earlier.at)
            && !may_be_chance
        {
            own.is_singled_out = true;
        }

        own.push_failure(Failure {
            id,
            at,
            kind,
            is_early: attempt.trial == Some(Trial::Early),
        });
    }

    /// Allows one attempt during the current pause. Agents that get the same `id` stop after the
    /// first failure among them. Returns `false`, and does nothing, if there is no pause.
    pub fn request_attempt(&mut self, id: u64, now: Moment) -> bool {
        let is_paused = self.history().is_any_route_paused(self.lockout(), now);
        if is_paused && !self.history().has_answered(id) {
            self.requested = Some(id);
        }
        is_paused
    }

    /// Drops the values of a secret that has been deleted. The failures are kept.
    pub fn forget_values(&mut self) {
        self.rotation = None;
    }

    /// Returns whether the secret has a previous value that may still be in use.
    pub fn is_rotating(&self) -> bool {
        self.rotation.as_ref().is_some_and(Rotation::has_previous)
    }

    pub fn lockout(&self) -> Lockout {
        match &self.rotation {
            Some(rotation) => rotation.current().lockout(),
            None => Lockout::DEFAULT,
        }
    }
}

/// What does not depend on the secret's values.
impl<V> CredentialState<V> {
    /// Returns what a server last said, on this agent or on another.
    pub fn last_failure(&self, route: Route) -> Option<&LastFailure> {
        self.history().last_failure(route)
    }

    /// Returns whether this agent has had any answer but a rejection since `since`.
    pub fn was_answered_since(&self, since: Moment) -> bool {
        self.answered_at >= Some(since)
    }

    /// Records that an attempt is no longer in flight.
    pub fn end(&mut self, attempt: &Attempt<V>) {
        self.in_flight.remove(&attempt.started_at);
    }

    /// Counts the latest request as a success that has been in flight for much longer than a
    /// rejection takes. Call this before a report or a refusal.
    ///
    /// The server has reset its counter by then. Waiting for the response would make quick
    /// rejections look consecutive although slow successes lie between them.
    pub fn count_slow_requests(&mut self, now: Moment) {
        let history = self.history();
        let Some(last) = history.last_failure(Route::DEFAULT) else {
            return;
        };
        if last.kind != FailureKind::Request || history.has_failed_login() {
            return;
        }

        let begun_by = now - last.took.saturating_mul(3) - MIN_SLOW_REQUEST_TIME;
        if let Some((&started_at, &route)) = self.in_flight.range(..=begun_by).next_back()
            && Some(started_at) > history.accepted_at()
        {
            self.own.route_mut(route).record_success(started_at);
        }
    }

    /// Returns whether there has been a failure since the latest success, or no success at all.
    pub fn is_suspect(&self) -> bool {
        let history = self.history();
        history.accepted_at().is_none() || history.failure_count() > 0
    }

    /// Returns whether any agent has ever logged in.
    pub fn has_worked(&self) -> bool {
        self.history().accepted_at().is_some()
    }

    /// Returns whether this agent has anything to remember across a restart.
    pub fn has_record(&self) -> bool {
        !self.own.routes.is_empty()
    }

    /// Announces a trial, unless one is announced already. `ticket` must be random.
    pub fn claim(&mut self, route: Route, ticket: u64, now: Moment) -> bool {
        // The others set an attempt aside only for a route that they know about.
        self.own.route_mut(route);
        if self.is_claimed(now) {
            return false;
        }

        self.own.claim = Some(Claim { ticket, at: now });
        true
    }

    /// Returns whether any agent has announced a trial.
    pub fn is_claimed(&self, now: Moment) -> bool {
        let peers = self.peers.values().map(|peer| &peer.record);
        let mut claims = peers.chain([&self.own]).filter_map(|record| record.claim);
        claims.any(|claim| now < claim.at + CLAIM_TTL)
    }

    /// Returns whether another agent has claimed the trial at the same time, and has won the draw.
    pub fn is_outbid(&self, ticket: u64, now: Moment) -> bool {
        let mut claims = self.peers.values().filter_map(|peer| peer.record.claim);
        claims.any(|claim| claim.ticket < ticket && now < claim.at + CLAIM_TTL)
    }

    pub fn release_claim(&mut self, ticket: u64) {
        self.own.claim.take_if(|claim| claim.ticket == ticket);
    }

    /// Returns this agent's record. It has nothing that is derived from the secret's value.
    pub fn report(&self, now: Moment) -> LoginReport {
        LoginReport {
            created_at: now,
            record: self.own.clone(),
        }
    }

    /// Takes in the report of `peer`, which has been on its way for at most `max_delay`. Returns
    /// whether the number of consecutive failures has changed.
    pub fn merge(
        &mut self,
        peer: AgentId,
        report: LoginReport,
        max_delay: Duration,
        now: Moment,
    ) -> bool {
        let known = self.peers.get(&peer);
        // A request and a response can overtake each other. A clock that has gone back further
        // than that belongs to a new process.
        if let Some(known) = known
            && report.created_at < known.reported_at
            && now < known.heard_at + CLAIM_TTL
        {
            return false;
        }

        let failures_before = self.history().failure_count();
        let merged = PeerRecord {
            reported_at: report.created_at,
            record: report.into_local_time(known.map(|known| &known.record), max_delay, now),
            heard_at: now,
        };
        self.peers.insert(peer, merged);

        if self.peers.len() > MAX_PEERS
            && let Some((&oldest, _)) = self.peers.iter().min_by_key(|(_, peer)| peer.heard_at)
        {
            self.peers.remove(&oldest);
        }

        // All agents get an operator's request, and the first to fail answers it for the others.
        if self
            .requested
            .is_some_and(|id| self.history().has_answered(id))
        {
            self.requested = None;
        }
        self.history().failure_count() != failures_before
    }

    /// Prepares a state that was stored at `stored_at` for use at `now`.
    pub fn resume(&mut self, stored_at: Moment, now: Moment) {
        // After a power cut, the clock may have gone back. That must not lengthen a pause.
        let resumed_at = stored_at.min(now);
        self.own.shift(stored_at, resumed_at);
        self.own.claim = None;
        for peer in self.peers.values_mut() {
            peer.record.shift(stored_at, resumed_at);
            peer.record.claim = None;
            peer.heard_at = Moment::EARLIEST;
        }
    }

    fn history(&self) -> History<'_> {
        let peers = self.peers.iter().map(|(id, peer)| (*id, &peer.record));
        History::new(&self.own, peers)
    }
}
