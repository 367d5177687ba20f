//! Decides which agents update when.
//!
//! A [`Rollout`] is one document, which all gateways change by compare-and-swap. It allows one
//! update at a time in each group. A version starts with a single agent, and each customer at which
//! it succeeds lets one more customer update at a time.
//!
//! A failure always stops its own group. The first rollback also stops the version everywhere,
//! unless it has already succeeded at many customers: in a large fleet, some site is always broken
//! or rebooting. Each customer counts once, so that none can prove a version, take the others'
//! slots, or stop a proven version.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::Version;
use crate::{
    group::timing::Timing,
    id::{AgentId, CustomerId, GroupId, Tenant},
    message_formatting::truncate,
};

/// Maximum number of customers that update to a version at a time.
const MAX_CONCURRENT: usize = 20;
/// How many of a customer's groups update at a time, once one of them has succeeded.
const MAX_GROUPS_PER_CUSTOMER: usize = 4;
/// This many setbacks in a row raise a condition.
const FAILING_SETBACKS: u32 = 3;
/// How often the delay between attempts doubles.
const MAX_DOUBLINGS: u32 = 6;
/// A version needs this many successes for each customer with a rollback.
const SUCCESSES_PER_ROLLBACK: usize = 20;
/// A version stops once this many customers have refused it, and they outnumber its successes.
const MAX_REFUSALS: usize = 50;
/// The number of successes that are remembered, which bounds the document.
const MAX_SUCCESSES: usize = 1_000;
/// How long an agent has to report that it knows of an attempt, in seconds.
const ACKNOWLEDGE_TIMEOUT_S: u64 = 60;
/// How long an attempt may take, in seconds. It covers the transfer and the agent's deadlines.
const ATTEMPT_TIMEOUT_S: u64 = 30 * 60;
/// Maximum length of the reason for a failure, in bytes.
const MAX_REASON_BYTES: usize = 300;

/// The versions that operators have set, and the updates that are in progress or have failed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rollout {
    /// The version of the groups that have none of their own.
    pub default: Option<Version>,
    /// `None` holds a group back.
    pub groups: BTreeMap<GroupId, Option<Version>>,
    /// Has an entry for each version that is set.
    pub progress: BTreeMap<Version, Progress>,
    pub attempts: BTreeMap<GroupId, Attempt>,
}

/// How one version has fared since it was started.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The customers at which an agent has installed it.
    pub succeeded: BTreeSet<Tenant>,
    /// Why no further agent gets the version.
    pub stopped: Option<String>,
}

/// The update of one agent. A failed attempt stays, and keeps its group from trying the version
/// again. An interrupted one stays until the next.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// Random. The agent repeats it in its reports.
    pub id: u64,
    pub agent: AgentId,
    pub customer: Option<CustomerId>,
    pub version: Version,
    /// Unix time, in seconds.
    pub started_s: u64,
    pub state: UpdateState,
    /// Why it failed, or why the previous one was interrupted.
    pub reason: String,
    /// How many attempts in a row were interrupted without getting any further.
    pub setbacks: u32,
}

/// How far an attempt has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum UpdateState {
    InProgress,
    /// The agent runs the version, and has stayed healthy.
    Installed,
    /// The binary is incomplete, or the trial proved nothing about it. Another attempt follows.
    Interrupted,
    /// The agent did not run the binary.
    Refused,
    /// The agent ran the binary, and went back to its previous version or never reported again.
    RolledBack,
}

impl UpdateState {
    /// The states in which an attempt can end.
    pub const OUTCOMES: [Self; 4] = [
        Self::Installed,
        Self::Interrupted,
        Self::Refused,
        Self::RolledBack,
    ];
}

impl Rollout {
    /// Returns the version that the group's agents should run.
    pub fn version_of(&self, group: GroupId) -> Option<&Version> {
        self.groups.get(&group).unwrap_or(&self.default).as_ref()
    }

    /// Sets the version of `groups`, or of all groups that are not held, and forgets their failures.
    /// Without a version, holds them. A version that has stopped starts again with one agent.
    ///
    /// Returns `false` and changes nothing if that would also resume the version for other groups.
    pub fn set_version(&mut self, groups: Option<&[GroupId]>, version: Option<&Version>) -> bool {
        let progress = version.and_then(|version| self.progress.get(version));
        let is_resumed = progress.is_some_and(|progress| progress.stopped.is_some());

        match groups {
            Some(groups) => {
                if is_resumed
                    && let Some(version) = version
                    && self.is_set_outside(groups, version)
                {
                    return false;
                }

                let entries = groups.iter().map(|group| (*group, version.cloned()));
                self.groups.extend(entries);
            }
            None => {
                self.default = version.cloned();
                self.groups.retain(|_, own| own.is_none());
            }
        }

        let in_use: BTreeSet<_> = self
            .groups
            .values()
            .chain([&self.default])
            .flatten()
            .collect();
        self.progress.retain(|known, _| in_use.contains(known));
        if is_resumed && let Some(version) = version {
            self.progress.remove(version);
        }

        self.forget_failures(groups);
        if let Some(version) = version {
            self.progress.entry(version.clone()).or_default();
        }
        true
    }

    /// Returns whether `version` is the default, or is set for a group other than `groups`.
    fn is_set_outside(&self, groups: &[GroupId], version: &Version) -> bool {
        self.default.as_ref() == Some(version)
            || self
                .groups
                .iter()
                .any(|(id, own)| !groups.contains(id) && own.as_ref() == Some(version))
    }

    /// Forgets the ended attempts of `groups`, or of all groups, and those whose version has no
    /// progress.
    fn forget_failures(&mut self, groups: Option<&[GroupId]>) {
        self.attempts.retain(|group, attempt| {
            let is_set = groups.is_none_or(|groups| groups.contains(group));
            let is_remembered = !is_set && self.progress.contains_key(&attempt.version);
            attempt.state == UpdateState::InProgress || is_remembered
        });
    }

    /// Returns whether the group should get `version`, which is neither held nor stopped.
    pub fn is_wanted(&self, group: GroupId, version: &Version) -> bool {
        let progress = self.progress.get(version);
        self.version_of(group) == Some(version) && progress.is_some_and(|it| it.stopped.is_none())
    }

    /// Returns the version that one of the group's agents may update to now.
    pub fn next_version(&self, group: GroupId, customer: Option<CustomerId>) -> Option<&Version> {
        let version = self.version_of(group)?;
        let is_group_busy = self.attempts.get(&group).is_some_and(|it| match it.state {
            UpdateState::InProgress => true,
            UpdateState::Interrupted => false,
            _ => it.version == *version,
        });
        let is_due = self.is_wanted(group, version) && !is_group_busy;
        (is_due && self.has_slot(Tenant::of_group(group, customer), version)).then_some(version)
    }

    /// A customer's attempts share one slot, and those in held groups take none.
    fn has_slot(&self, tenant: Tenant, version: &Version) -> bool {
        let mut running = BTreeMap::<Tenant, usize>::new();
        for (&group, attempt) in self.in_progress() {
            if attempt.version == *version && self.is_wanted(group, version) {
                *running.entry(attempt.tenant(group)).or_default() += 1;
            }
        }
        let succeeded = &self.progress[version].succeeded;
        match running.get(&tenant) {
            Some(&groups) => succeeded.contains(&tenant) && groups < MAX_GROUPS_PER_CUSTOMER,
            None => running.len() <= succeeded.len() && running.len() < MAX_CONCURRENT,
        }
    }

    pub fn in_progress(&self) -> impl Iterator<Item = (&GroupId, &Attempt)> {
        let attempts = self.attempts.iter();
        attempts.filter(|(_, attempt)| attempt.state == UpdateState::InProgress)
    }

    /// Records a new attempt. Returns `false` if it may not start.
    pub fn start(&mut self, group: GroupId, attempt: &Attempt) -> bool {
        if self.next_version(group, attempt.customer) != Some(&attempt.version) {
            return false;
        }

        let mut attempt = attempt.clone();
        if let Some(previous) = self.attempts.get(&group)
            && previous.version == attempt.version
        {
            let doublings = previous.setbacks.min(MAX_DOUBLINGS);
            let delay_s = Timing::current().update_trial.as_secs() << doublings;
            if attempt.started_s.abs_diff(previous.started_s) < delay_s {
                return false;
            }

            attempt.setbacks = previous.setbacks;
            attempt.reason.clone_from(&previous.reason);
        }

        self.attempts.insert(group, attempt);
        true
    }

    /// Records that the group's interrupted attempt has delivered a part of the binary.
    pub fn record_progress(&mut self, group: GroupId) {
        self.attempts.entry(group).and_modify(|it| it.setbacks = 0);
    }

    /// Records how the attempt `id` has ended. Returns `false` if it is no longer in progress.
    pub fn finish(&mut self, group: GroupId, id: u64, state: UpdateState, reason: &str) -> bool {
        let Some(attempt) = self.attempts.get_mut(&group) else {
            return false;
        };
        if attempt.id != id || attempt.state != UpdateState::InProgress {
            return false;
        }

        attempt.state = state;
        attempt.setbacks += 1;
        attempt.reason = truncate(reason, MAX_REASON_BYTES).replace(char::is_control, " ");
        let ended = attempt.clone();

        let is_wanted = self.is_wanted(group, &ended.version);
        let tenants = self.count_tenants(state, &ended.version);
        if let Some(progress) = self.progress.get_mut(&ended.version) {
            if state == UpdateState::Installed {
                progress.record_success(ended.tenant(group));
            } else if is_wanted {
                // A hold takes away the group's say about the others.
                progress.record_failure(&ended, tenants);
            }
        }

        if state == UpdateState::Installed || (state == UpdateState::Interrupted && !is_wanted) {
            self.attempts.remove(&group);
        }
        true
    }

    /// Counts the customers that have an attempt at `version` in `state`.
    fn count_tenants(&self, state: UpdateState, version: &Version) -> usize {
        self.attempts
            .iter()
            .filter(|(_, attempt)| attempt.state == state && attempt.version == *version)
            .map(|(group, attempt)| attempt.tenant(*group))
            .collect::<BTreeSet<_>>()
            .len()
    }
}

impl Progress {
    fn record_success(&mut self, tenant: Tenant) {
        if self.succeeded.len() < MAX_SUCCESSES {
            self.succeeded.insert(tenant);
        }
    }

    /// Stops the version if too many customers, `tenants`, have had the same outcome as `ended`.
    fn record_failure(&mut self, ended: &Attempt, tenants: usize) {
        let successes = self.succeeded.len();
        match ended.state {
            UpdateState::RolledBack if successes < tenants * SUCCESSES_PER_ROLLBACK => {
                self.stopped = Some(format!("agent {}: {}", ended.agent, ended.reason));
            }
            UpdateState::Refused if tenants >= MAX_REFUSALS.max(successes) => {
                self.stopped = Some(format!("{tenants} customers have refused it"));
            }
            _ => {}
        }
    }
}

/// What an agent says about its latest attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptReport {
    pub id: u64,
    pub state: UpdateState,
    pub reason: String,
}

impl Attempt {
    pub fn tenant(&self, group: GroupId) -> Tenant {
        Tenant::of_group(group, self.customer)
    }

    /// Returns whether the update has failed, or keeps being interrupted.
    pub fn is_failing(&self) -> bool {
        matches!(self.state, UpdateState::Refused | UpdateState::RolledBack)
            || self.setbacks >= FAILING_SETBACKS
    }

    /// Returns how the attempt has ended and why, or `None` while it is in progress. `report` is
    /// `None` unless the agent is connected to this gateway.
    pub fn judge<'a>(
        &self,
        report: Option<&'a AttemptReport>,
        now_s: u64,
    ) -> Option<(UpdateState, &'a str)> {
        let age_s = now_s.saturating_sub(self.started_s);
        match report {
            Some(report) if report.id == self.id && report.state != UpdateState::InProgress => {
                Some((report.state, &report.reason))
            }
            // An agent saves the attempt before it runs the binary.
            Some(report) if report.id != self.id && age_s > ACKNOWLEDGE_TIMEOUT_S => {
                Some((UpdateState::Interrupted, "the agent has not received it"))
            }
            _ if age_s > ATTEMPT_TIMEOUT_S => {
                Some((UpdateState::RolledBack, "the agent has reported no result"))
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use UpdateState::{InProgress, Installed, Interrupted, Refused, RolledBack};

    const V2: Version = Version::new(2, 0, 0);
    const V3: Version = Version::new(3, 0, 0);

    fn group(number: u64) -> GroupId {
        GroupId::from_random(number)
    }

    fn attempt(id: u64, version: Version) -> Attempt {
        Attempt {
            id,
            agent: AgentId::from_random(id),
            // The groups from 500 on belong to one customer.
            customer: (id >= 500).then(|| CustomerId::from_random(1)),
            version,
            started_s: 1_000,
            state: InProgress,
            reason: String::new(),
            setbacks: 0,
        }
    }

    fn rollout_of_v2() -> Rollout {
        let mut rollout = Rollout::default();
        rollout.set_version(None, Some(&V2));
        rollout
    }

    fn start(rollout: &mut Rollout, number: u64) -> bool {
        rollout.start(group(number), &attempt(number, V2))
    }

    fn run(rollout: &mut Rollout, number: u64, state: UpdateState) {
        assert!(start(rollout, number), "{number} in {rollout:?}");
        assert!(rollout.finish(group(number), number, state, "why"));
    }

    #[test]
    fn version_starts_with_one_agent_and_widens_with_each_success() {
        let mut rollout = rollout_of_v2();
        let mut waiting: Vec<u64> = (1..100).collect();
        for expected in [1, 2, 4, 8, 16, MAX_CONCURRENT, MAX_CONCURRENT] {
            let started = waiting.extract_if(.., |n| start(&mut rollout, *n));
            let started: Vec<_> = started.collect();
            assert_eq!(started.len(), expected);
            for number in started {
                assert!(rollout.finish(group(number), number, Installed, ""));
                assert!(!rollout.finish(group(number), number, Installed, ""));
            }
        }
    }

    #[test]
    fn one_customer_can_neither_prove_a_version_by_repetition_nor_stop_a_proven_one() {
        let mut rollout = rollout_of_v2();
        (0..30).for_each(|_| run(&mut rollout, 1, Installed));
        assert_eq!(rollout.progress[&V2].succeeded.len(), 1);
        (2..=20).for_each(|number| run(&mut rollout, number, Installed));
        (500..510).for_each(|number| run(&mut rollout, number, RolledBack));
        (510..600).for_each(|number| run(&mut rollout, number, Refused));
        run(&mut rollout, 21, RolledBack);
        assert!(!start(&mut rollout, 22), "a second customer rolled back");
    }

    #[test]
    fn customer_has_one_success_and_one_slot_however_many_groups_it_has() {
        let mut rollout = rollout_of_v2();
        (500..520).for_each(|number| run(&mut rollout, number, Installed));
        let started = (520..540).filter(|number| start(&mut rollout, *number));
        assert_eq!(started.count(), MAX_GROUPS_PER_CUSTOMER);
        assert!(start(&mut rollout, 1));
        assert!(!start(&mut rollout, 2));
        let json = serde_json::to_string(&rollout).unwrap();
        assert_eq!(serde_json::from_str::<Rollout>(&json).unwrap(), rollout);
    }

    #[test]
    fn held_group_neither_takes_a_slot_nor_stops_the_version() {
        let mut rollout = rollout_of_v2();
        assert!(start(&mut rollout, 1));
        rollout.set_version(Some(&[group(1)]), None);
        run(&mut rollout, 2, Installed);
        assert!(rollout.finish(group(1), 1, RolledBack, ""));
        assert!(start(&mut rollout, 3));
    }

    #[test]
    fn interruptions_back_off_and_count_as_failing_until_there_is_progress() {
        let mut rollout = rollout_of_v2();
        run(&mut rollout, 1, Interrupted);
        let mut next = attempt(1, V2);
        for (delay_s, is_failing) in [(60, false), (120, true), (240, true)] {
            next.started_s += delay_s - 1;
            assert!(!rollout.start(group(1), &next));
            next.started_s += 1;
            assert!(rollout.start(group(1), &next));
            assert!(rollout.finish(group(1), 1, Interrupted, ""));
            assert_eq!(rollout.attempts[&group(1)].is_failing(), is_failing);
        }
        rollout.record_progress(group(1));
        next.started_s += 30;
        assert!(rollout.start(group(1), &next));
        assert!(!rollout.attempts[&group(1)].is_failing());
    }

    #[test]
    fn group_updates_one_agent_at_a_time_even_if_its_version_changes() {
        let mut rollout = rollout_of_v2();
        run(&mut rollout, 1, Installed);
        assert!(start(&mut rollout, 1));
        assert!(!start(&mut rollout, 1));
        rollout.set_version(None, Some(&V3));
        assert_eq!(rollout.next_version(group(1), None), None);
        assert!(!rollout.finish(group(1), 7, Installed, ""));
        assert!(rollout.finish(group(1), 1, RolledBack, ""));
        assert_eq!(rollout.next_version(group(1), None), Some(&V3));
    }

    #[test]
    fn rollback_stops_every_group_until_the_version_is_set_again() {
        let mut rollout = rollout_of_v2();
        run(&mut rollout, 1, Installed);
        run(&mut rollout, 2, RolledBack);
        assert!(!start(&mut rollout, 3));
        rollout.set_version(Some(&[group(2)]), None);
        assert!(!start(&mut rollout, 3), "a hold must not resume it");
        assert!(!rollout.set_version(Some(&[group(4)]), Some(&V2)));
        assert!(!start(&mut rollout, 3), "nor must a retry in one group");
        rollout.set_version(None, Some(&V2));
        assert!(!start(&mut rollout, 2), "the hold stays");
        assert!(start(&mut rollout, 3));
        assert!(!start(&mut rollout, 4), "one agent goes first again");
    }

    #[test]
    fn refusal_stops_only_its_group_unless_many_refuse() {
        let mut rollout = rollout_of_v2();
        run(&mut rollout, 98, Interrupted);
        for number in 1..=MAX_REFUSALS as u64 {
            run(&mut rollout, number, Refused);
            assert!(!start(&mut rollout, number));
        }
        assert!(!start(&mut rollout, 99));
    }

    #[test]
    fn version_for_all_replaces_earlier_versions_and_their_failures() {
        let mut rollout = Rollout::default();
        rollout.set_version(Some(&[group(1)]), Some(&V2));
        assert_eq!(rollout.next_version(group(2), None), None);
        run(&mut rollout, 1, RolledBack);
        let json = serde_json::to_string(&rollout).unwrap();
        assert_eq!(serde_json::from_str::<Rollout>(&json).unwrap(), rollout);
        rollout.set_version(None, Some(&V3));
        assert_eq!(rollout.next_version(group(1), None), Some(&V3));
        rollout.set_version(None, None);
        assert_eq!(rollout, Rollout::default());
    }

    #[test]
    fn attempt_ends_with_the_agents_report_or_a_deadline() {
        for (report, age_s, expected) in [
            (Some((1, InProgress)), 600, None),
            (Some((1, Installed)), 9_999, Some(Installed)),
            (Some((1, Refused)), 0, Some(Refused)),
            (Some((2, Installed)), 5, None),
            (Some((2, Installed)), 61, Some(Interrupted)),
            (None, 600, None),
            (None, 1_801, Some(RolledBack)),
            (Some((1, InProgress)), 1_801, Some(RolledBack)),
        ] {
            let reason = String::new();
            let report = report.map(|(id, state)| AttemptReport { id, state, reason });
            let judged = attempt(1, V2).judge(report.as_ref(), 1_000 + age_s);
            assert_eq!(
                judged.map(|(state, _)| state),
                expected,
                "{report:?} {age_s}"
            );
        }
    }
}
