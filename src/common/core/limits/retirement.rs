//! Decides when to retire a database session, that is, to close it between two transactions.
//!
//! ```text
//! start                          halfway                    2 s before      deadline
//!   │ jobs finish, nothing is closed │ quiet sessions are closed │ new work is refused │ reset
//! ```
//! A quiet session may be a pool's, which never ends by itself, or a job's, which holds state that
//! Warren cannot see. So a drain gives each of them half of its time.
//!
//! Each session has its own `jitter`, a random number from 0 to 1, so that clients do not all
//! reconnect at once.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// The length of an operator's drain, unless the request has one. Jobs get half of it.
pub const DEFAULT_DRAIN_LENGTH: Duration = Duration::from_secs(2 * 3_600);
/// How often a session that is due is judged again. Another agent may have become able to take it.
pub const RECHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The time over which sessions are retired together.
const SPREAD: Duration = Duration::from_secs(3);
/// In a short drain, that time is this fraction of its length.
const DRAIN_SPREAD: f64 = 0.1;
/// The last part of a drain that resets sessions, in which one that is never quiet is closed too.
const URGENT_PERIOD: Duration = Duration::from_secs(2);
/// The last part of a maximum age, over which sessions that opened together are retired.
const AGE_SPREAD: f64 = 0.2;

/// When a session is closed. Each stage includes the earlier ones. The numbers are wire codes.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    strum::FromRepr,
    strum::VariantArray,
)]
#[repr(u8)]
pub enum RetirementStage {
    /// Never.
    #[default]
    Keep = 0,
    /// Once it is quiet, outside a transaction.
    Quiet = 1,
    /// Also while it streams changes, because its client can resume elsewhere.
    Streams = 2,
    /// Also in place of new work, because it is about to be reset.
    Urgent = 3,
}

/// A drain of a process, which resets its sessions at the `deadline`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DrainPeriod {
    pub started: Instant,
    pub deadline: Instant,
}

/// An operator's drain of an agent. Times are Unix milliseconds by the store's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DrainSchedule {
    /// When quiet sessions begin to be closed.
    pub close_quiet_ms: u64,
    pub end_ms: u64,
    /// Whether the sessions that remain at the end are reset.
    pub resets_busy: bool,
}

/// What an operator asks of a drain.
#[derive(Debug, Clone, Copy, Default)]
pub struct DrainRequest {
    pub length: Option<Duration>,
    /// Whether to close quiet sessions at once.
    pub closes_quiet: bool,
    pub resets_busy: bool,
}

/// The strongest of the reasons to retire one session, at one moment.
#[derive(Debug)]
pub struct RetirementPlan {
    now: Instant,
    pub stage: RetirementStage,
    /// A message for the session's record. Empty for [`RetirementStage::Keep`].
    pub reason: String,
    /// When to plan again, even if no reason changes.
    pub next_check: Option<Instant>,
}

impl RetirementPlan {
    pub const fn new(now: Instant) -> Self {
        Self {
            now,
            stage: RetirementStage::Keep,
            reason: String::new(),
            next_check: None,
        }
    }

    /// Adds a reason that applies from `due` on. Calls `stage` only if that time has come.
    pub fn add(&mut self, due: Instant, reason: &str, stage: impl FnOnce() -> RetirementStage) {
        if self.now < due {
            return self.check_by(due);
        }

        self.check_by(self.now + RECHECK_INTERVAL);
        let stage = stage();
        if stage > self.stage {
            self.stage = stage;
            reason.clone_into(&mut self.reason);
        }
    }

    /// Adds the drain of a process. `stage` applies in its second half.
    pub fn add_process_drain(
        &mut self,
        drain: DrainPeriod,
        jitter: f64,
        reason: &str,
        stage: impl FnOnce() -> RetirementStage,
    ) {
        let length = drain.deadline.saturating_duration_since(drain.started);
        let halfway = drain.started + length / 2;
        let spread = length.mul_f64(DRAIN_SPREAD).min(SPREAD);
        self.add(halfway + spread.mul_f64(jitter), reason, stage);

        let urgent = drain.started + length.saturating_sub(URGENT_PERIOD);
        self.add(urgent.max(halfway), reason, || RetirementStage::Urgent);
    }

    /// Adds an operator's drain. `now_ms` is the plan's moment by the store's clock.
    pub fn add_operator_drain(
        &mut self,
        drain: DrainSchedule,
        now_ms: u64,
        jitter: f64,
        has_substitute: impl FnOnce() -> bool,
    ) {
        let reason = "agent is draining";
        let now = self.now;
        let store_now = Duration::from_millis(now_ms);

        // Without another agent, the client could not reconnect.
        let due = Duration::from_millis(drain.close_quiet_ms) + delay_for_request(jitter);
        self.add(now + due.saturating_sub(store_now), reason, || {
            if has_substitute() {
                RetirementStage::Streams
            } else {
                RetirementStage::Keep
            }
        });

        if drain.resets_busy {
            let urgent = Duration::from_millis(drain.end_ms)
                .saturating_sub(URGENT_PERIOD)
                .max(Duration::from_millis(drain.close_quiet_ms));
            self.add(now + urgent.saturating_sub(store_now), reason, || {
                RetirementStage::Urgent
            });
        }
    }

    fn check_by(&mut self, time: Instant) {
        self.next_check = Some(self.next_check.map_or(time, |earlier| earlier.min(time)));
    }
}

impl DrainSchedule {
    /// Returns the schedule after `request`. A drain that is `running` starts over only if the
    /// request has a length, so repeating a request or watching a drain does not prolong it.
    pub fn after_request(running: Option<Self>, request: DrainRequest, now_ms: u64) -> Self {
        let mut schedule = match (running, request.length) {
            (Some(running), None) => running,
            (_, length) => {
                let length_ms = length.unwrap_or(DEFAULT_DRAIN_LENGTH).as_millis() as u64;
                Self {
                    close_quiet_ms: now_ms + length_ms / 2,
                    end_ms: now_ms + length_ms,
                    resets_busy: false,
                }
            }
        };

        if request.closes_quiet {
            schedule.close_quiet_ms = schedule.close_quiet_ms.min(now_ms);
        }
        schedule.resets_busy |= request.resets_busy;
        schedule
    }
}

/// Returns how long after an operator's request to retire a session.
pub fn delay_for_request(jitter: f64) -> Duration {
    SPREAD.mul_f64(jitter)
}

/// Returns when to retire a session whose resource has a maximum session age. The limit may be
/// newer than the session.
pub fn time_for_age(now: Instant, opened: Instant, max_age: Duration, jitter: f64) -> Instant {
    let due = opened + max_age.mul_f64(1.0 - AGE_SPREAD * jitter);
    if due < now {
        now + delay_for_request(jitter)
    } else {
        due
    }
}

#[cfg(test)]
mod tests {
    use super::{
        RetirementStage::{Keep, Streams, Urgent},
        *,
    };

    /// Follows `next_check` for three hours, and returns each change of stage with its millisecond.
    fn stages(add: impl Fn(&mut RetirementPlan, Instant, u64)) -> Vec<(u64, RetirementStage)> {
        let started = Instant::now();
        let mut changes = vec![(0, Keep)];
        let mut next = Some(started);
        while let Some(now) = next
            && now < started + Duration::from_secs(3 * 3_600)
        {
            let now_ms = (now - started).as_millis() as u64;
            let mut plan = RetirementPlan::new(now);
            add(&mut plan, started, now_ms);
            if plan.stage != changes[changes.len() - 1].1 {
                changes.push((now_ms, plan.stage));
            }
            next = plan.next_check;
        }
        changes.split_off(1)
    }

    #[test]
    fn process_drain_touches_nothing_in_its_first_half() {
        for (length_ms, jitter, expected) in [
            (30_000, 0.0, &[(15_000, Streams), (28_000, Urgent)][..]),
            (30_000, 1.0, &[(18_000, Streams), (28_000, Urgent)]),
            (3_600_000, 1.0, &[(1_803_000, Streams), (3_598_000, Urgent)]),
            (1_000, 1.0, &[(500, Urgent)]),
        ] {
            let found = stages(|plan, started, _| {
                let deadline = started + Duration::from_millis(length_ms);
                plan.add_process_drain(DrainPeriod { started, deadline }, jitter, "", || Streams);
            });
            assert_eq!(found, expected, "{length_ms}");
        }
    }

    #[test]
    fn operator_drain_needs_another_agent_and_resets_only_on_request() {
        let run = |request, has_substitute| {
            let drain = DrainSchedule::after_request(None, request, 0);
            stages(|plan, _, now_ms| {
                plan.add_operator_drain(drain, now_ms, 1.0, || has_substitute);
            })
        };
        let default = DrainRequest::default();
        assert_eq!(run(default, true), [(3_603_000, Streams)]);
        assert_eq!(run(default, false), []);

        let impatient = DrainRequest {
            length: Some(Duration::from_secs(60)),
            closes_quiet: true,
            resets_busy: true,
        };
        assert_eq!(run(impatient, true), [(3_000, Streams), (58_000, Urgent)]);
        assert_eq!(run(impatient, false), [(58_000, Urgent)]);
    }

    #[test]
    fn repeated_request_keeps_the_schedule_unless_it_has_a_length() {
        let mut request = DrainRequest::default();
        let first = DrainSchedule::after_request(None, request, 0);
        assert_eq!(DrainSchedule::after_request(Some(first), request, 9), first);

        request.closes_quiet = true;
        let hurried = DrainSchedule::after_request(Some(first), request, 9);
        assert_eq!((hurried.close_quiet_ms, hurried.end_ms), (9, first.end_ms));

        request.length = Some(Duration::from_secs(1));
        let shorter = DrainSchedule::after_request(Some(first), request, 9);
        assert_eq!(shorter.end_ms, 1_009);
    }

    #[test]
    fn sessions_of_the_same_age_are_not_retired_together() {
        let opened = Instant::now();
        let max_age = Duration::from_secs(100);
        let age_at = |now, jitter| (time_for_age(now, opened, max_age, jitter) - opened).as_secs();
        assert_eq!([age_at(opened, 0.0), age_at(opened, 1.0)], [100, 80]);
        let later = opened + 2 * max_age;
        assert_eq!([age_at(later, 0.0), age_at(later, 1.0)], [200, 203]);
    }
}
