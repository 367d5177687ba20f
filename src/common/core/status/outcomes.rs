//! What the callers of one resource have recently experienced.
//!
//! Each gateway keeps an [`OutcomeWindow`] of its own callers' sessions. Their summaries are merged
//! before they are judged, so all gateways come to the same result. Times are seconds on a monotonic
//! clock, and a summary holds only ages, so the gateways' clocks need not agree.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use super::StateReason;

/// How long every session counts.
const WINDOW_S: u64 = 12;
/// With little traffic, a failure counts until this many seconds with sessions have followed it.
const SPARSE_SLOTS: usize = 8;
/// Sessions that are further apart say nothing about each other.
const MAX_AGE_S: u64 = 300;
/// Failures have ended after a pause of twice their longest one so far, and of at least this.
const MIN_RECOVERY_S: u64 = 5;
/// Failures must fall in this many different seconds. A crash fails many sessions, but only once.
const MIN_FAILING_SECONDS: u32 = 3;
/// How many of the latest callers are remembered, with and without failures.
const MAX_CALLERS: usize = 4;

/// What a session says about its resource. The text is a code such as `target_reset`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallerOutcome {
    /// The target responded. `has_sent` is whether the caller had sent anything by then.
    Answered { has_sent: bool },
    /// The caller waited in vain. That is a failure if the target has responded in such a case.
    Unanswered { has_sent: bool },
    /// The target responded after the caller had given up, so its silence is a failure.
    Late,
    /// The caller has closed its side before the response, and may or may not be listening.
    Unclear,
    /// The session failed, whatever the caller had sent.
    Unserved(&'static str),
    /// The session failed, possibly because of the caller's request.
    Failed(&'static str),
    /// A session that was [`Self::Answered`] has been reset. Some servers close connections that
    /// way, so the caller may not have noticed.
    Reset,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct OutcomeCounts {
    sessions: u32,
    /// Includes `unserved`.
    failed: u32,
    unserved: u32,
    unanswered: u32,
    reset: u32,
}

/// The recent sessions of one resource at one gateway. Its size is bounded.
#[derive(Debug, Default)]
pub struct OutcomeWindow {
    /// The seconds that had sessions, oldest first.
    slots: VecDeque<(u64, OutcomeCounts)>,
    /// When each caller last had a success, and a failure.
    served: BTreeMap<u64, u64>,
    failing: BTreeMap<u64, u64>,
    failing_since_s: u64,
    last_error: &'static str,
    has_answered: bool,
    speaks_first: bool,
}

/// The recent sessions of one resource at one or more gateways.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OutcomeSummary {
    counts: OutcomeCounts,
    /// The number of seconds with failures, or 0 if they have ended.
    failing_seconds: u32,
    failing_for_s: u64,
    /// The age of each caller's last success, and failure.
    served: BTreeMap<u64, u64>,
    failing: BTreeMap<u64, u64>,
    last_error: String,
}

impl OutcomeCounts {
    const fn has_failures(self) -> bool {
        self.failed > 0 || self.unanswered > 0 || self.reset > 0
    }

    fn add(&mut self, other: Self) {
        self.sessions = self.sessions.saturating_add(other.sessions);
        self.failed = self.failed.saturating_add(other.failed);
        self.unserved = self.unserved.saturating_add(other.unserved);
        self.unanswered = self.unanswered.saturating_add(other.unanswered);
        self.reset = self.reset.saturating_add(other.reset);
    }
}

impl OutcomeWindow {
    /// Records a session. `caller` is a hash that is the same at every gateway.
    pub fn record(&mut self, caller: u64, outcome: CallerOutcome, now_s: u64) {
        let mut counts = OutcomeCounts {
            sessions: (outcome != CallerOutcome::Reset).into(),
            ..OutcomeCounts::default()
        };
        match outcome {
            CallerOutcome::Answered { has_sent } => {
                self.has_answered = true;
                self.speaks_first = !has_sent;
            }
            // A pool has opened the connection, and not used it.
            CallerOutcome::Unanswered { has_sent: false } if !self.speaks_first => return,
            CallerOutcome::Late => {
                self.has_answered = true;
                return;
            }
            CallerOutcome::Unclear => counts.unanswered = 1,
            CallerOutcome::Unanswered { .. } if !self.has_answered => counts.unanswered = 1,
            CallerOutcome::Unanswered { .. } => {
                return self.record(caller, CallerOutcome::Failed("no_response"), now_s);
            }
            CallerOutcome::Unserved(error) | CallerOutcome::Failed(error) => {
                counts.failed = 1;
                counts.unserved = matches!(outcome, CallerOutcome::Unserved(_)).into();
                self.last_error = error;
            }
            CallerOutcome::Reset => counts.reset = 1,
        }
        self.expire(now_s);
        if !counts.has_failures() {
            remember_caller(&mut self.served, caller, now_s);
        } else {
            if self.failing.is_empty() {
                self.failing_since_s = now_s;
            }
            remember_caller(&mut self.failing, caller, now_s);
        }
        match self.slots.back_mut() {
            Some((second, slot)) if *second == now_s => slot.add(counts),
            _ => self.slots.push_back((now_s, counts)),
        }
    }

    /// Returns `None` if there has been no session for five minutes.
    pub fn summarize(&mut self, now_s: u64) -> Option<OutcomeSummary> {
        self.expire(now_s);
        let to_ages = |callers: &BTreeMap<u64, u64>| -> BTreeMap<u64, u64> {
            let ages = callers.iter().map(|(caller, at_s)| (*caller, now_s - at_s));
            ages.filter(|(_, age_s)| *age_s <= MAX_AGE_S).collect()
        };
        let mut summary = OutcomeSummary {
            served: to_ages(&self.served),
            failing: to_ages(&self.failing),
            last_error: self.last_error.to_owned(),
            ..OutcomeSummary::default()
        };
        let mut failed_at_s = None;
        let mut recovery_s = MIN_RECOVERY_S;
        for &(second, counts) in &self.slots {
            summary.counts.add(counts);
            if counts.has_failures() {
                let pause_s = second - failed_at_s.replace(second).unwrap_or(second);
                recovery_s = recovery_s.max(2 * pause_s);
                summary.failing_seconds += 1;
                summary.failing_for_s = now_s - self.failing_since_s;
            }
        }
        if failed_at_s.is_some_and(|at_s| now_s - at_s > recovery_s) {
            // These failures must not add to those that a peer has now.
            summary.counts = OutcomeCounts {
                sessions: summary.counts.sessions - summary.counts.failed,
                ..OutcomeCounts::default()
            };
            summary.failing_seconds = 0;
        }
        (!summary.served.is_empty() || !summary.failing.is_empty()).then_some(summary)
    }

    fn expire(&mut self, now_s: u64) {
        let is_idle = self
            .slots
            .back()
            .is_some_and(|(second, _)| now_s - second > MAX_AGE_S);
        while let Some(&(second, counts)) = self.slots.front()
            && now_s - second >= WINDOW_S
            && (is_idle || !counts.has_failures() || self.slots.len() > SPARSE_SLOTS)
        {
            self.slots.pop_front();
            self.failing.retain(|_, at_s| *at_s > second);
        }
    }
}

fn remember_caller(callers: &mut BTreeMap<u64, u64>, caller: u64, now_s: u64) {
    callers.insert(caller, now_s);
    if callers.len() > MAX_CALLERS
        && let Some((&oldest, _)) = callers.iter().min_by_key(|(_, at_s)| **at_s)
    {
        callers.remove(&oldest);
    }
}

impl OutcomeSummary {
    /// Adds another gateway's sessions.
    pub fn merge(&mut self, other: &Self) {
        self.counts.add(other.counts);
        self.failing_seconds = self.failing_seconds.saturating_add(other.failing_seconds);
        self.failing_for_s = self.failing_for_s.max(other.failing_for_s);
        if other.has_ongoing_failures() {
            self.last_error.clone_from(&other.last_error);
        }
        for (own, theirs) in [
            (&mut self.served, &other.served),
            (&mut self.failing, &other.failing),
        ] {
            for (&caller, &age_s) in theirs {
                let known_s = own.entry(caller).or_insert(age_s);
                *known_s = age_s.min(*known_s);
            }
        }
    }

    /// Returns whether any failure is recent enough to count.
    pub const fn has_ongoing_failures(&self) -> bool {
        self.failing_seconds > 0
    }

    /// Returns whether the latest session succeeded, and did so within the last `period_s` seconds.
    pub fn has_succeeded_within(&self, period_s: u64) -> bool {
        let limit_s = self.failing.values().copied().fold(period_s, u64::min);
        self.served.values().any(|age_s| *age_s < limit_s)
    }

    /// Returns what the sessions hold against the resource, unless none has failed within the last
    /// `period_s` seconds.
    pub fn judge(&self, period_s: u64) -> Option<StateReason> {
        let last_age_s = *self.failing.values().min()?;
        // Several gateways can each count the same second.
        let span_s = self.failing_for_s.saturating_sub(last_age_s) + 1;
        if span_s.min(self.failing_seconds.into()) < u64::from(MIN_FAILING_SECONDS)
            || last_age_s >= period_s
        {
            return None;
        }
        let mut counts = self.counts;
        if self.are_callers_at_fault() {
            counts.failed = counts.unserved;
            counts.reset = 0;
        }
        let half = counts.sessions / 2;
        // Only a recent success shows that the target still works for the other callers.
        let is_in_doubt = self.counts.failed > half
            && self
                .served
                .values()
                .all(|age_s| *age_s >= WINDOW_S.min(self.failing_for_s));
        let reasons = [
            (counts.failed > half).then_some(StateReason::SessionsFailing),
            (counts.failed > half / 2 && counts.failed >= MIN_FAILING_SECONDS)
                .then_some(StateReason::SomeSessionsFailing),
            (counts.reset > half).then_some(StateReason::SessionsReset),
            is_in_doubt.then_some(StateReason::SomeCallersFailing),
            (counts.unanswered > half).then_some(StateReason::SessionsUnanswered),
        ];
        reasons.into_iter().flatten().min()
    }

    /// Returns the evidence, such as `9 of 10 recent sessions failed (last error: reset)`.
    pub fn describe_failures(&self) -> String {
        let OutcomeCounts {
            sessions, failed, ..
        } = self.counts;
        let error = &self.last_error;
        format!("{failed} of {sessions} recent sessions failed (last error: {error})")
    }

    /// Returns whether a few callers have all the failures, while as many others are served.
    fn are_callers_at_fault(&self) -> bool {
        // If a caller that used to work fails, the target may have changed. Only a later success
        // rules that out.
        let has_regressed = self.failing.keys().any(|one| self.served.contains_key(one));
        let controls = self.served.iter().filter(|(caller, age_s)| {
            (!has_regressed || **age_s < self.failing_for_s) && !self.failing.contains_key(*caller)
        });
        self.failing.len() < MAX_CALLERS && self.failing.len() <= controls.count()
    }
}

#[cfg(test)]
mod tests;
