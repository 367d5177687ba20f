//! Tracks which groups need attention, so that background tasks never have to visit all of them.
//!
//! Whatever changes an input of a group's health marks the group. A task whose result will change
//! with time alone sets a deadline, at which the group is marked too. Every subscriber gets every
//! mark. A group has only its earliest deadline, so a task must set its own again each time that it
//! visits the group.
//!
//! Status, traffic markers, resource ports and lifecycle events each subscribe. A group with open
//! sessions is marked every second. If you add an input to a group's health, mark the group
//! wherever that input changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use warren_core::id::GroupId;

use super::Registry;

type PendingGroups = Mutex<BTreeSet<GroupId>>;

/// The marks that have not been passed to the subscribers yet, and the deadlines.
#[derive(Debug, Default)]
pub(super) struct GroupMarks(Mutex<MarksState>);

#[derive(Debug, Default)]
struct MarksState {
    marked: BTreeSet<GroupId>,
    /// In Unix milliseconds.
    deadlines: BTreeMap<GroupId, u64>,
    by_deadline: BTreeSet<(u64, GroupId)>,
    subscribers: Vec<Weak<PendingGroups>>,
}

/// One task's subscription. Returned by [`Registry::subscribe`].
#[derive(Debug)]
pub struct ChangedGroups {
    marks: Arc<GroupMarks>,
    pending: Arc<PendingGroups>,
}

impl GroupMarks {
    pub(super) fn mark(&self, group: GroupId) {
        self.0.lock().marked.insert(group);
    }

    pub(super) fn mark_removed(&self, group: GroupId) {
        let mut state = self.0.lock();
        state.clear_deadline(group);
        state.marked.insert(group);
    }
}

impl MarksState {
    fn clear_deadline(&mut self, group: GroupId) {
        if let Some(at_ms) = self.deadlines.remove(&group) {
            self.by_deadline.remove(&(at_ms, group));
        }
    }
}

impl ChangedGroups {
    /// Returns the groups that have changed, were removed or have reached their deadline since the
    /// last call. The first call returns all groups. `now_ms` is Unix time.
    pub fn take(&mut self, now_ms: u64) -> BTreeSet<GroupId> {
        let mut state = self.marks.0.lock();
        let mut marked = std::mem::take(&mut state.marked);
        while let Some(&(at_ms, group)) = state.by_deadline.first()
            && at_ms <= now_ms
        {
            state.clear_deadline(group);
            marked.insert(group);
        }

        state
            .subscribers
            .retain(|pending| pending.strong_count() > 0);
        let subscribers: Vec<_> = state.subscribers.iter().filter_map(Weak::upgrade).collect();

        // New sessions mark their group, and must not wait for this.
        drop(state);
        for pending in subscribers {
            pending.lock().extend(&marked);
        }
        std::mem::take(&mut self.pending.lock())
    }
}

impl Registry {
    /// Subscribes to the groups that need attention.
    pub fn subscribe(&self) -> ChangedGroups {
        let marks = self.inner.marks.clone();
        let pending = Arc::<PendingGroups>::default();
        marks.0.lock().subscribers.push(Arc::downgrade(&pending));
        let groups: Vec<_> = self.inner.groups.read().keys().copied().collect();
        pending.lock().extend(groups);
        ChangedGroups { marks, pending }
    }

    /// Makes every subscriber visit the group in its next round.
    pub fn mark_group(&self, group: GroupId) {
        if let Some(entry) = self.get_group(group) {
            entry.mark_changed();
        }
    }

    /// Makes every subscriber visit the group at `at_ms`, in Unix time, unless it has an earlier
    /// deadline.
    pub fn mark_group_at(&self, group: GroupId, at_ms: u64) {
        let mut state = self.inner.marks.0.lock();
        if state.deadlines.get(&group).is_none_or(|set| at_ms < *set) {
            state.clear_deadline(group);
            state.deadlines.insert(group, at_ms);
            state.by_deadline.insert((at_ms, group));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use warren_core::{condition::ConditionKind, status::ServiceState};
    use warren_tunnel::CloseReason;

    use super::*;
    use crate::{
        registry::{
            ConditionSubject, PeerGroupReports, RemoteAgent, remote_agents::MAX_REPORT_AGE,
        },
        testing::{
            add_offline_group, connect_agent, echo_handler, group_at, name, test_agent_id,
            test_group_id,
        },
    };

    /// A registry with 100 offline groups, and a task that evaluates those that are marked.
    struct Fixture {
        registry: Registry,
        changed: ChangedGroups,
    }

    impl Fixture {
        fn new() -> Self {
            let registry = Registry::new(crate::registry::RegistrySettings {
                certificate_lifetime: Duration::from_secs(400),
                ..Default::default()
            });
            let others = (1_001..1_100).map(GroupId::from_random);
            for group in others.chain([test_group_id()]) {
                add_offline_group(&registry, group);
            }
            let changed = registry.subscribe();
            let mut fixture = Self { registry, changed };
            assert_eq!(fixture.count_evaluations(0), 100);
            fixture
        }

        fn count_evaluations(&mut self, now_s: u64) -> usize {
            let groups = self.changed.take(now_s * 1_000);
            for group in &groups {
                self.registry
                    .health()
                    .evaluate_stored_group(*group, now_s * 1_000);
            }
            groups.len()
        }

        #[track_caller]
        fn assert_evaluated_once(&mut self) {
            assert_eq!(self.count_evaluations(0), 1);
            assert_eq!(self.count_evaluations(0), 0);
        }
    }

    #[tokio::test]
    async fn only_changed_groups_are_evaluated() {
        let mut fixture = Fixture::new();
        let registry = fixture.registry.clone();
        let health = registry.health();
        let group = test_group_id();
        let state = || {
            health
                .cached_group_health(group, 1, 0)
                .unwrap()
                .group
                .state()
        };
        assert_eq!(fixture.count_evaluations(86_400), 0);
        assert_eq!(state(), ServiceState::Down);
        assert_eq!(health.cached_group_health(group, 2, 0), None);

        let agent = connect_agent(&registry, 1, echo_handler).await;
        group_at(1, &[1], &["db"]).report(&registry, &agent.tunnel);
        assert_ne!(state(), ServiceState::Down, "the cache is always current");
        fixture.assert_evaluated_once();

        let subject = ConditionSubject::Agent(test_agent_id(1));
        for expected in [1, 0] {
            health.set_condition(group, &subject, ConditionKind::ClockSkew, Some("1m"));
            assert_eq!(fixture.count_evaluations(0), expected);
            health.set_port_errors([(group, [(name("db"), "in use".into())].into())].into());
            assert_eq!(fixture.count_evaluations(0), expected);
        }

        let entry = registry.get_or_create_group(group);
        let session = entry.count_session(test_agent_id(1), false);
        assert_eq!(fixture.count_evaluations(0), 1);
        assert_eq!(fixture.count_evaluations(0), 1, "a session is open");
        drop(session);
        fixture.assert_evaluated_once();

        registry.remove_group(group, CloseReason::Revoked);
        fixture.assert_evaluated_once();
    }

    #[tokio::test]
    async fn heartbeats_are_stored_but_cause_one_evaluation_a_minute() {
        let mut fixture = Fixture::new();
        let registry = fixture.registry.clone();
        let agent = connect_agent(&registry, 1, echo_handler).await;
        let mut snapshot = group_at(1, &[1], &["db"]).snapshot;
        group_at(1, &[1], &["db"]).report(&registry, &agent.tunnel);
        fixture.assert_evaluated_once();
        let mut evaluations = 0;
        for uptime_s in (5..=120).step_by(5) {
            snapshot.self_report.uptime_s = uptime_s;
            snapshot.self_report.resident_bytes += 1;
            registry.apply_snapshot(&agent.tunnel, snapshot.clone());
            evaluations += fixture.count_evaluations(0);
            let group = registry.group(test_group_id()).unwrap();
            assert_eq!(
                group.members[&test_agent_id(1)].snapshot.as_deref(),
                Some(&snapshot)
            );
        }
        assert_eq!(evaluations, 2);

        snapshot.self_report.sessions += 1;
        registry.apply_snapshot(&agent.tunnel, snapshot);
        fixture.assert_evaluated_once();
    }

    #[test]
    fn group_is_evaluated_when_a_certificate_becomes_overdue_and_when_it_expires() {
        let mut fixture = Fixture::new();
        let entry = fixture.registry.get_or_create_group(test_group_id());
        entry.with_health_tracker(|tracker| {
            for agent in tracker.facts.enrolled.values_mut() {
                agent.not_after_s = Some(1_000);
            }
        });
        entry.mark_changed();
        let times: Vec<_> = (0..2_000)
            .filter(|now_s| fixture.count_evaluations(*now_s) > 0)
            .collect();
        assert_eq!(times, [0, 901, 1_001]);
    }

    #[test]
    fn group_is_evaluated_when_peer_reports_expire_and_when_they_resume() {
        let mut fixture = Fixture::new();
        let registry = fixture.registry.clone();
        let group = test_group_id();
        let agents = [(test_agent_id(1), RemoteAgent::default())].into();
        registry.set_peer_reports(
            group,
            PeerGroupReports {
                agents,
                ..Default::default()
            },
        );
        for _ in 0..2 {
            registry.confirm_peer_reports();
            assert!(registry.has_member_at_peer(group));
            fixture.assert_evaluated_once();
            registry.expire_peer_reports(Instant::now() + MAX_REPORT_AGE);
            assert!(!registry.has_member_at_peer(group));
            fixture.assert_evaluated_once();
        }
    }
}
