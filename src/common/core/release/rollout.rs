//! Decides which agents update when.
//!
//! A [`Rollout`] is one document, which all gateways change by compare-and-swap. It allows one
//! update at a time in each group. A version starts with a single agent, and each group in which it
//! succeeds allows one more update at a time.
//!
//! A failure always stops its own group. The first rollback also stops the version everywhere,
//! unless it has already succeeded in many groups: in a large fleet, some site is always broken or
//! rebooting. Each customer counts once, so that none can stop a proven version for the others.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::Version;
use crate::{
    id::{AgentId, CustomerId, GroupId, Tenant},
    message_formatting::truncate,
};

/// Maximum number of updates in progress, over all groups.
const MAX_CONCURRENT: usize = 20;
/// A version needs this many successes for each customer with a rollback.
const SUCCESSES_PER_ROLLBACK: usize = 20;
/// A version stops once this many customers have refused it, and they outnumber its successes.
const MAX_REFUSALS: usize = 50;
/// The number of successes that are remembered, which bounds the document.
const MAX_SUCCESSES: usize = 1_000;
/// How long an agent has to report that it knows of an attempt, in seconds.
const ACKNOWLEDGE_TIMEOUT_S: u64 = 60;
/// How long an attempt may take, in seconds. It covers the agent's own deadlines.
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
    /// The groups in which an agent has installed it.
    pub succeeded: BTreeSet<GroupId>,
    /// Why no further agent gets the version.
    pub stopped: Option<String>,
}

/// The update of one agent. A failed attempt stays, and keeps its group from trying the version
/// again.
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
    /// Why it failed.
    pub reason: String,
}

/// How far an attempt has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum UpdateState {
    InProgress,
    /// The agent runs the version, and has stayed healthy.
    Installed,
    /// The binary did not arrive, or the site has cut its trial short. Another attempt follows.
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
                let others = self.groups.iter().filter(|(id, _)| !groups.contains(id));
                let others = others.map(|(_, own)| own).chain([&self.default]);
                let is_shared = others.flatten().any(|other| Some(other) == version);
                if is_resumed && is_shared {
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
        self.progress.retain(|known, _| {
            let mut in_use = self.groups.values().chain([&self.default]).flatten();
            in_use.any(|used| used == known) && !(is_resumed && version == Some(known))
        });
        self.attempts.retain(|group, attempt| {
            let is_set = groups.is_none_or(|groups| groups.contains(group));
            let is_remembered = !is_set && self.progress.contains_key(&attempt.version);
            attempt.state == UpdateState::InProgress || is_remembered
        });
        if let Some(version) = version {
            self.progress.entry(version.clone()).or_default();
        }
        true
    }

    /// Returns the version that one of the group's agents may update to now.
    pub fn next_version(&self, group: GroupId) -> Option<&Version> {
        let version = self.version_of(group)?;
        let progress = self.progress.get(version)?;
        let is_group_busy = self.attempts.get(&group).is_some_and(|attempt| {
            attempt.state == UpdateState::InProgress || attempt.version == *version
        });
        let running = self.in_progress().filter(|(_, it)| it.version == *version);
        let has_room = running.count() <= progress.succeeded.len()
            && self.in_progress().count() < MAX_CONCURRENT;
        (progress.stopped.is_none() && !is_group_busy && has_room).then_some(version)
    }

    pub fn in_progress(&self) -> impl Iterator<Item = (&GroupId, &Attempt)> {
        let attempts = self.attempts.iter();
        attempts.filter(|(_, attempt)| attempt.state == UpdateState::InProgress)
    }

    /// Records a new attempt. Returns `false` if it may not start.
    pub fn start(&mut self, group: GroupId, attempt: &Attempt) -> bool {
        let is_allowed = self.next_version(group) == Some(&attempt.version);
        if is_allowed {
            self.attempts.insert(group, attempt.clone());
        }
        is_allowed
    }

    /// Records how the attempt `id` has ended. Returns `false` if it is no longer in progress.
    pub fn finish(&mut self, group: GroupId, id: u64, state: UpdateState, reason: &str) -> bool {
        let is_open = |it: &&mut Attempt| it.id == id && it.state == UpdateState::InProgress;
        let Some(attempt) = self.attempts.get_mut(&group).filter(is_open) else {
            return false;
        };
        attempt.state = state;
        attempt.reason = truncate(reason, MAX_REASON_BYTES).replace(char::is_control, " ");
        let ended = attempt.clone();
        let alike = self.attempts.iter();
        let alike = alike.filter(|(_, it)| it.state == state && it.version == ended.version);
        let tenants = alike.map(|(group, it)| Tenant::of_group(*group, it.customer));
        let tenants = tenants.collect::<BTreeSet<_>>().len();
        let mut unused = Progress::default();
        let progress = self.progress.get_mut(&ended.version).unwrap_or(&mut unused);
        let successes = progress.succeeded.len();
        match state {
            UpdateState::Installed if successes < MAX_SUCCESSES => {
                progress.succeeded.insert(group);
            }
            UpdateState::RolledBack if successes < tenants * SUCCESSES_PER_ROLLBACK => {
                progress.stopped = Some(format!("agent {}: {}", ended.agent, ended.reason));
            }
            UpdateState::Refused if tenants >= MAX_REFUSALS.max(successes) => {
                progress.stopped = Some(format!("{tenants} customers have refused it"));
            }
            _ => {}
        }
        if matches!(state, UpdateState::Installed | UpdateState::Interrupted) {
            self.attempts.remove(&group);
        }
        true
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
    fn group_updates_one_agent_at_a_time_even_if_its_version_changes() {
        let mut rollout = rollout_of_v2();
        run(&mut rollout, 1, Installed);
        assert!(start(&mut rollout, 1));
        assert!(!start(&mut rollout, 1));
        rollout.set_version(None, Some(&V3));
        assert_eq!(rollout.next_version(group(1)), None);
        assert!(!rollout.finish(group(1), 7, Installed, ""));
        assert!(rollout.finish(group(1), 1, RolledBack, ""));
        assert_eq!(rollout.next_version(group(1)), Some(&V3));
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
        run(&mut rollout, 1, Interrupted);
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
        assert_eq!(rollout.next_version(group(2)), None);
        run(&mut rollout, 1, RolledBack);
        let json = serde_json::to_string(&rollout).unwrap();
        assert_eq!(serde_json::from_str::<Rollout>(&json).unwrap(), rollout);
        rollout.set_version(None, Some(&V3));
        assert_eq!(rollout.next_version(group(1)), Some(&V3));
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
