//! Decides which value of a secret an HTTP request carries while the secret is rotated.
//!
//! HTTP has no login, and a 401 may concern the URL rather than the credential. A 401 alone
//! therefore blocks nothing. The request is repeated with the secret's other value, and later
//! requests start with whichever worked.
//!
//! A password is paused only if URLs that used to accept it start to challenge it. Otherwise every
//! request would count toward a lockout.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use warren_core::{config::MAX_RESOURCES, id::Name, net::destination::Target};
use warren_secrets::Secret;

/// How long a rejected value is not tried first, and how long a password is paused.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// How long the previous value is kept after the current one was first accepted, perhaps by a
/// public URL.
const PREVIOUS_RETENTION: Duration = Duration::from_secs(300);
/// Number of consecutive challenges from known URLs after which a password is paused.
const MAX_CHALLENGES: u32 = 2;
const MAX_KNOWN_URLS: usize = 256;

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
    /// Hashes of the method and URL of recent successful requests.
    known_urls: VecDeque<u64>,
    challenges: u32,
    paused_until: Option<Instant>,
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
    /// If this request probes a paused password, the end of the pause that holds back the others.
    probed_pause: Option<Instant>,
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
        let known_urls = VecDeque::new();
        Self {
            current,
            previous: None,
            trial,
            accepted_at: None,
            known_urls,
            challenges: 0,
            paused_until: None,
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
        self.challenges = 0;
        self.paused_until = None;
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

    /// Returns the values for a request, or `None` if the password is paused.
    pub(super) fn plan(&mut self, can_repeat: bool, now: Instant) -> Option<CredentialPlan> {
        if let Some(until) = &mut self.paused_until {
            if now < *until {
                return None;
            }
            *until = now + RETRY_DELAY;
        }
        self.expire_previous(now);
        let starts_with_previous = match self.trial {
            TrialState::Accepted => false,
            TrialState::Deferred { until } if now < until || !can_repeat => true,
            TrialState::Deferred { .. } | TrialState::Untried => {
                self.trial = TrialState::Deferred {
                    until: now + RETRY_DELAY,
                };
                false
            }
        };
        let current = self.current.clone();
        let probed_pause = self.paused_until;
        Some(match self.previous.clone() {
            Some(first) if starts_with_previous => CredentialPlan {
                first,
                second: Some(current),
                starts_with_previous,
                probed_pause,
            },
            second => CredentialPlan {
                first: current,
                second,
                starts_with_previous: false,
                probed_pause,
            },
        })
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
        // A probe that was not rejected passes its turn on. Other requests cannot, so that a caller
        // gets no more than one rejection per pause.
        if matches!(
            outcome,
            PlanOutcome::FirstAccepted | PlanOutcome::SecondAccepted
        ) && plan.probed_pause.is_some()
            && plan.probed_pause == self.paused_until
        {
            self.paused_until = Some(now);
        }
        let is_accepted = self.trial == TrialState::Accepted;
        match (plan.starts_with_previous, outcome) {
            (false, PlanOutcome::FirstAccepted) => {
                self.trial = TrialState::Accepted;
                self.accepted_at = self.accepted_at.or(Some(now));
            }
            (false, PlanOutcome::SecondAccepted) => {
                self.trial = TrialState::Deferred {
                    until: now + RETRY_DELAY,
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

    /// Records that a request with a password succeeded. `url` is a hash of its method and URL.
    pub(super) fn record_success(&mut self, url: u64, now: Instant) {
        // A request that began before the pause proves nothing, because its URL may need no
        // password.
        if self.paused_until.is_none_or(|until| until <= now) {
            self.challenges = 0;
            self.paused_until = None;
        }
        if !self.known_urls.contains(&url) {
            self.known_urls.truncate(MAX_KNOWN_URLS - 1);
            self.known_urls.push_front(url);
        }
    }

    /// Records that the application asked for a password again. Returns whether the password is now
    /// paused.
    pub(super) fn record_challenge(&mut self, url: u64, now: Instant) -> bool {
        self.challenges = self
            .challenges
            .saturating_add(self.known_urls.contains(&url).into());
        if self.challenges >= MAX_CHALLENGES {
            self.paused_until = Some(now + RETRY_DELAY);
        }
        self.paused_until.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let plan = state.plan(can_repeat, now).unwrap();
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
                .filter(|_| !state.plan(true, now).unwrap().starts_with_previous)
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
    fn only_urls_that_used_to_work_can_pause_a_password() {
        let now = Instant::now();
        let mut state = CredentialRotation::new(Secret::for_test("a"));
        state.record_success(1, now);
        assert!((0..9).all(|_| !state.record_challenge(2, now)));
        assert_eq!(
            [
                state.record_challenge(1, now),
                state.record_challenge(1, now)
            ],
            [false, true]
        );
        let mut allowed = |now| (0..9).filter(|_| state.plan(true, now).is_some()).count();
        assert_eq!([allowed(now), allowed(now + RETRY_DELAY)], [0, 1]);
        state.observe(&Secret::for_test("b"), now);
        assert_eq!(send(&mut state, &["b"], true, now), (true, 0));
    }

    #[test]
    fn rejections_do_not_extend_the_retention_of_the_previous_value() {
        for last_valid in ["a", "b"] {
            let now = Instant::now();
            let mut state = rotated_from_a_to_b(now);
            assert_eq!(send(&mut state, &["b"], true, now), (true, 0));
            assert_eq!(send(&mut state, &["a"], true, now), (true, 1));
            assert!(send(&mut state, &[last_valid], true, now + RETRY_DELAY).0);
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

    #[test]
    fn only_a_probe_that_is_not_rejected_lets_the_next_request_probe() {
        let now = Instant::now();
        let mut state = CredentialRotation::new(Secret::for_test("a"));
        state.record_success(1, now);
        let slow = state.plan(true, now).unwrap();
        assert_eq!(
            [
                state.record_challenge(1, now),
                state.record_challenge(1, now)
            ],
            [false, true]
        );
        state.record_outcome(&slow, PlanOutcome::FirstAccepted, now);
        state.record_success(2, now);
        assert!(state.plan(true, now).is_none());
        let later = now + RETRY_DELAY;
        assert_eq!(send(&mut state, &["a"], true, later), (true, 0));
        assert_eq!(send(&mut state, &[], true, later), (false, 1));
        assert!(state.plan(true, later).is_none());
        let last = later + RETRY_DELAY;
        assert_eq!(send(&mut state, &["a"], true, last), (true, 0));
        state.record_success(1, last);
        assert!((0..2).all(|_| state.plan(true, last).is_some()));
    }
}
