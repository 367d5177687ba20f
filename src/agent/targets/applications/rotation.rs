//! Decides which value of a secret an HTTP request carries while the secret is rotated.
//!
//! HTTP has no login, and a 401 may concern the URL rather than the credential. A 401 alone
//! therefore blocks nothing. The request is repeated with the secret's other value, and later
//! requests start with whichever worked.
//!
//! A challenge suspends a password (see [`warren_net::login_budget`]). Since that too may be the
//! request's fault, [`ChallengeEvidence`] lets a few different requests disprove it.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use warren_core::{
    config::MAX_RESOURCES, group::timing::Timing, id::Name, net::destination::Target,
};
use warren_secrets::Secret;

/// How long the previous value is kept after the current one was first accepted, perhaps by a
/// public URL.
const PREVIOUS_RETENTION: Duration = Duration::from_secs(300);
const MAX_KNOWN_URLS: usize = 256;
/// How many callers get a try of their own with a suspended password.
const MAX_CALLERS: usize = 4;

/// The rotation state of each secret at each target. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct CredentialRotations(Arc<Mutex<BTreeMap<(String, Name), CredentialRotation>>>);

/// The values of one secret, and what one application has answered to them.
#[derive(Debug)]
pub(super) struct CredentialRotation {
    current: Secret,
    previous: Option<Secret>,
    trial: TrialState,
    /// When the application first accepted `current`.
    accepted_at: Option<Instant>,
    pub(super) evidence: ChallengeEvidence,
}

/// Hashes of what may decide whether an application challenges a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct RequestTraits {
    pub(super) caller: u64,
    /// Includes the method.
    pub(super) url: u64,
}

/// Which kinds of request the application has challenged since it last accepted a password.
#[derive(Debug, Default)]
pub(super) struct ChallengeEvidence {
    /// The URLs of recent successful requests.
    known_urls: VecDeque<u64>,
    first_url: Option<u64>,
    callers: Vec<u64>,
    /// For each result of [`Self::classify`], whether such a request was challenged.
    challenged: [bool; 2],
}

/// Whether the application accepts the current value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TrialState {
    Untried,
    /// It was rejected, or one request is trying it.
    Deferred {
        until: Instant,
    },
    Accepted,
}

/// The values to send with one request.
#[derive(Debug)]
pub(super) struct CredentialPlan {
    pub(super) first: Secret,
    /// The value to try if the application answers `first` with a 401.
    pub(super) second: Option<Secret>,
    pub(super) starts_with_previous: bool,
}

/// What became of a [`CredentialPlan`]. Any response but a 401 counts as acceptance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PlanOutcome {
    FirstAccepted,
    /// The request was not repeated.
    FirstRejected,
    SecondAccepted,
    BothRejected,
    NoResponse,
}

impl CredentialRotations {
    /// Calls `change` with the state of the secret, whose latest value is `current`.
    pub(super) fn update<T>(
        &self,
        target: &Target,
        current: &Secret,
        change: impl FnOnce(&mut CredentialRotation) -> T,
    ) -> T {
        let mut rotations = self.0.lock();
        let key = (target.to_string(), current.name().clone());
        if rotations.len() >= 2 * MAX_RESOURCES && !rotations.contains_key(&key) {
            rotations.pop_first();
        }
        change(
            rotations
                .entry(key)
                .or_insert_with(|| CredentialRotation::new(current.clone())),
        )
    }

    /// Forgets the values of every secret for which `exists` returns false.
    pub(super) fn retain_secrets(&self, exists: impl Fn(&Name) -> bool) {
        self.0.lock().retain(|(_, name), _| exists(name));
    }
}

impl CredentialRotation {
    fn new(current: Secret) -> Self {
        let trial = TrialState::Untried;
        Self {
            current,
            previous: None,
            trial,
            accepted_at: None,
            evidence: ChallengeEvidence::default(),
        }
    }

    /// Records the value that the secret's source has just returned.
    pub(super) fn observe(&mut self, latest: &Secret, now: Instant) {
        if self.current == *latest {
            return;
        }
        self.expire_previous(now);
        let replaced = std::mem::replace(&mut self.current, latest.clone());
        let has_worked = self.trial == TrialState::Accepted;
        let previous = self
            .previous
            .take()
            .filter(|_| !has_worked)
            .unwrap_or(replaced);
        self.previous = Some(previous)
            .filter(|previous| previous != latest && latest.may_fall_back_to(previous));
        self.trial = TrialState::Untried;
        self.evidence.forget_challenges();
        self.accepted_at = None;
    }

    fn expire_previous(&mut self, now: Instant) {
        if self
            .accepted_at
            .is_some_and(|since| now.duration_since(since) >= PREVIOUS_RETENTION)
        {
            self.previous = None;
        }
    }

    /// Returns the values for a request.
    pub(super) fn plan(&mut self, can_repeat: bool, now: Instant) -> CredentialPlan {
        self.expire_previous(now);
        let starts_with_previous = match self.trial {
            TrialState::Accepted => false,
            TrialState::Deferred { until } if now < until || !can_repeat => true,
            TrialState::Deferred { .. } | TrialState::Untried => {
                self.trial = TrialState::Deferred {
                    until: now + Timing::current().login_suspension,
                };
                false
            }
        };
        let current = self.current.clone();
        match self.previous.clone() {
            Some(first) if starts_with_previous => CredentialPlan {
                first,
                second: Some(current),
                starts_with_previous,
            },
            second => CredentialPlan {
                first: current,
                second,
                starts_with_previous: false,
            },
        }
    }

    pub(super) fn record_outcome(
        &mut self,
        plan: &CredentialPlan,
        outcome: PlanOutcome,
        now: Instant,
    ) {
        let planned = if plan.starts_with_previous {
            plan.second.as_ref()
        } else {
            Some(&plan.first)
        };
        if planned != Some(&self.current) {
            return;
        }
        let is_accepted = self.trial == TrialState::Accepted;
        match (plan.starts_with_previous, outcome) {
            (false, PlanOutcome::FirstAccepted) => {
                self.trial = TrialState::Accepted;
                self.accepted_at = self.accepted_at.or(Some(now));
            }
            (false, PlanOutcome::SecondAccepted) => {
                self.trial = TrialState::Deferred {
                    until: now + Timing::current().login_suspension,
                }
            }
            (false, PlanOutcome::BothRejected) if is_accepted => self.previous = None,
            (true, PlanOutcome::SecondAccepted) => {
                self.trial = TrialState::Accepted;
                self.previous = None;
                self.accepted_at = self.accepted_at.or(Some(now));
            }
            (false, PlanOutcome::NoResponse) | (true, PlanOutcome::FirstRejected)
                if !is_accepted =>
            {
                self.trial = TrialState::Untried;
            }
            _ => {}
        }
    }
}

impl ChallengeEvidence {
    /// Returns whether `request` is of a kind that has not been challenged yet. Another caller
    /// counts only if the password `has_worked`, or a typo would cost a failure for each of them.
    pub(super) fn may_be_disproved_by(&self, request: RequestTraits, has_worked: bool) -> bool {
        let mut kinds = self.classify(request).into_iter().zip(self.challenged);
        let is_new_kind = kinds.any(|(is_kind, was_challenged)| is_kind && !was_challenged);
        let is_new_caller = has_worked && self.has_try_for(request.caller);
        self.first_url.is_some() && (is_new_kind || is_new_caller)
    }

    pub(super) fn has_worked(&self, url: u64) -> bool {
        self.known_urls.contains(&url)
    }

    fn has_try_for(&self, caller: u64) -> bool {
        self.callers.len() < MAX_CALLERS && !self.callers.contains(&caller)
    }

    pub(super) fn record_challenge(&mut self, request: RequestTraits) {
        for (is_kind, was_challenged) in
            self.classify(request).into_iter().zip(&mut self.challenged)
        {
            *was_challenged |= is_kind;
        }
        self.first_url.get_or_insert(request.url);
        if self.has_try_for(request.caller) {
            self.callers.push(request.caller);
        }
    }

    pub(super) fn record_success(&mut self, request: RequestTraits) {
        self.forget_challenges();
        if !self.known_urls.contains(&request.url) {
            self.known_urls.truncate(MAX_KNOWN_URLS - 1);
            self.known_urls.push_front(request.url);
        }
    }

    fn forget_challenges(&mut self) {
        self.first_url = None;
        self.callers.clear();
        self.challenged = [false; 2];
    }

    /// Returns whether the request has another URL than the first, and one that has worked.
    fn classify(&self, request: RequestTraits) -> [bool; 2] {
        [
            self.first_url.is_some_and(|first| first != request.url),
            self.has_worked(request.url),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETRY_DELAY: Duration = Timing::DEFAULT.login_suspension;

    /// Sends a request to a server that accepts `valid`. Returns whether that worked, and the
    /// number of 401s.
    fn send(
        state: &mut CredentialRotation,
        valid: &[&str],
        can_repeat: bool,
        now: Instant,
    ) -> (bool, u32) {
        let is_valid =
            |secret: &Secret| valid.iter().any(|value| Secret::for_test(value) == *secret);
        let plan = state.plan(can_repeat, now);
        let (outcome, result) = match plan.second.as_ref().filter(|_| can_repeat) {
            _ if is_valid(&plan.first) => (PlanOutcome::FirstAccepted, (true, 0)),
            None => (PlanOutcome::FirstRejected, (false, 1)),
            Some(second) if is_valid(second) => (PlanOutcome::SecondAccepted, (true, 1)),
            Some(_) => (PlanOutcome::BothRejected, (false, 2)),
        };
        state.record_outcome(&plan, outcome, now);
        result
    }

    fn rotated_from_a_to_b(now: Instant) -> CredentialRotation {
        let mut state = CredentialRotation::new(Secret::for_test("a"));
        assert_eq!(send(&mut state, &["a"], true, now), (true, 0));
        state.observe(&Secret::for_test("b"), now);
        state
    }

    #[test]
    fn each_step_of_a_rotation_causes_one_rejection() {
        for can_repeat in [true, false] {
            let now = Instant::now();
            let mut state = rotated_from_a_to_b(now);
            for valid in ["a", "b"] {
                assert_eq!(send(&mut state, &[valid], can_repeat, now), (can_repeat, 1));
                assert_eq!(send(&mut state, &[valid], can_repeat, now), (true, 0));
            }
        }
    }

    #[test]
    fn new_value_is_tried_by_one_request_per_interval_and_then_replaces_the_old() {
        let now = Instant::now();
        let mut state = rotated_from_a_to_b(now);
        let mut trials = |now| {
            (0..9)
                .filter(|_| !state.plan(true, now).starts_with_previous)
                .count()
        };
        assert_eq!(
            [trials(now), trials(now), trials(now + RETRY_DELAY)],
            [1, 0, 1]
        );
        let later = now + RETRY_DELAY * 2;
        assert_eq!(send(&mut state, &["a", "b"], true, later), (true, 0));
        assert_eq!(
            send(&mut state, &["a"], true, later + PREVIOUS_RETENTION),
            (false, 1)
        );
    }

    #[test]
    fn only_a_new_kind_of_request_may_disprove_a_challenge() {
        let mut evidence = ChallengeEvidence::default();
        evidence.record_success(RequestTraits { caller: 1, url: 0 });
        evidence.record_challenge(RequestTraits { caller: 1, url: 1 });
        for (caller, url, is_sent) in [
            (1, 1, false),
            (1, 2, true),
            (1, 3, false),
            (1, 0, true),
            (1, 0, false),
            (2, 1, true),
            (2, 4, false),
            (3, 4, true),
            (4, 4, true),
            (5, 4, false),
        ] {
            let request = RequestTraits { caller, url };
            assert_eq!(
                evidence.may_be_disproved_by(request, true),
                is_sent,
                "{request:?}"
            );
            evidence.record_challenge(request);
        }
    }

    #[test]
    fn other_callers_get_no_try_with_a_password_that_has_never_worked() {
        let mut evidence = ChallengeEvidence::default();
        evidence.record_challenge(RequestTraits { caller: 1, url: 1 });
        assert!(!evidence.may_be_disproved_by(RequestTraits { caller: 2, url: 1 }, false));
    }

    #[test]
    fn rejections_do_not_extend_the_retention_of_the_previous_value() {
        for last_valid in ["a", "b"] {
            let now = Instant::now();
            let mut state = rotated_from_a_to_b(now);
            assert_eq!(send(&mut state, &["b"], true, now), (true, 0));
            assert_eq!(send(&mut state, &["a"], true, now), (true, 1));
            assert!(
                send(
                    &mut state,
                    &[last_valid],
                    true,
                    now + PREVIOUS_RETENTION / 2
                )
                .0
            );
            assert_eq!(
                send(&mut state, &["a"], true, now + PREVIOUS_RETENTION),
                (false, 1)
            );
        }
    }

    #[test]
    fn deleted_secret_is_no_fallback_for_a_recreated_one() {
        let rotations = CredentialRotations::default();
        let now = Instant::now();
        let target: Target = "erp.corp:443".parse().unwrap();
        let old = Secret::for_test("a");
        let new = Secret::for_test("b");
        rotations.update(&target, &old, |state| state.observe(&old, now));
        for exists in [true, false] {
            rotations.retain_secrets(|_| exists);
            rotations.update(&target, &new, |state| state.observe(&new, now));
            assert_eq!(
                rotations.update(&target, &new, |state| state.previous.is_some()),
                exists
            );
        }
    }
}
