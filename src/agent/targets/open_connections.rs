//! Tracks the sessions that hold a connection to each target, on this agent and on the others.
//!
//! [`warren_core::status::target_usage`] decides what they mean for health checks. Byte counters
//! are sampled, so the data path does no extra work.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Instant,
};

use parking_lot::Mutex;
use warren_core::{
    id::Name,
    net::destination::Target,
    status::target_usage::{Occupancy, TargetUsage},
};
use warren_tunnel::SessionMeter;

/// How many of a target's sessions are sampled for new bytes, newest first.
const MAX_SAMPLED_SESSIONS: usize = 32;

/// The busy targets of a group, by resource and target.
pub(crate) type BusyTargets = BTreeMap<(Name, Target), Occupancy>;

/// The open connections to targets. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct OpenConnections(Arc<Mutex<ConnectionTable>>);

#[derive(Debug, Default)]
struct ConnectionTable {
    last_id: u64,
    local: BTreeMap<Target, TargetConnections>,
    /// What each gateway's control session says about the other agents.
    remote: BTreeMap<u64, BusyTargets>,
}

#[derive(Debug)]
struct TargetConnections {
    usage: TargetUsage,
    /// Each session's meter, and the bytes from the target that it showed at the last sample.
    sessions: BTreeMap<u64, (Arc<SessionMeter>, u64)>,
}

/// Counts a session's connection until dropped.
#[derive(Debug)]
pub struct ConnectionGuard {
    connections: OpenConnections,
    target: Target,
    id: u64,
}

/// One gateway's reports about the other agents. They expire when this is dropped.
#[derive(Debug)]
pub struct RemoteReports {
    connections: OpenConnections,
    id: u64,
}

impl OpenConnections {
    /// Counts a session that is connected to `target`.
    pub fn track(&self, target: Target, meter: Arc<SessionMeter>) -> ConnectionGuard {
        let mut table = self.0.lock();
        table.last_id += 1;
        let id = table.last_id;
        let local = table.entry(&target);
        local.sessions.insert(id, (meter, 0));
        local.usage.record_open(Instant::now());
        ConnectionGuard {
            connections: self.clone(),
            target,
            id,
        }
    }

    pub fn remote_reports(&self) -> RemoteReports {
        let mut table = self.0.lock();
        table.last_id += 1;
        RemoteReports {
            connections: self.clone(),
            id: table.last_id,
        }
    }

    /// Calls `decide` with this agent's usage of a resource's target, and the highest occupancy
    /// that another agent reports.
    pub(crate) fn with_usage<T>(
        &self,
        resource: &Name,
        target: &Target,
        decide: impl FnOnce(&mut TargetUsage, Option<Occupancy>) -> T,
    ) -> T {
        let mut table = self.0.lock();
        let key = (resource.clone(), target.clone());
        let others = table
            .remote
            .values()
            .filter_map(|busy| busy.get(&key).copied())
            .max();
        let local = table.entry(target);
        local.sample(usize::MAX, Instant::now());
        decide(&mut local.usage, others)
    }

    /// Samples the sessions. Returns the targets that have any, with what the other agents need to
    /// know.
    pub fn sample(&self) -> BTreeMap<Target, Option<Occupancy>> {
        let mut table = self.0.lock();
        let now = Instant::now();
        let in_use = table.local.iter_mut().filter_map(|(target, local)| {
            local.sample(MAX_SAMPLED_SESSIONS, now);
            (!local.sessions.is_empty()).then(|| (target.clone(), local.usage.occupancy()))
        });
        in_use.collect()
    }

    /// Forgets the unused targets that are no longer `configured`.
    pub fn retain(&self, configured: &BTreeSet<&Target>) {
        self.0
            .lock()
            .local
            .retain(|target, local| configured.contains(target) || !local.sessions.is_empty());
    }
}

impl ConnectionTable {
    fn entry(&mut self, target: &Target) -> &mut TargetConnections {
        self.local
            .entry(target.clone())
            .or_insert_with(|| TargetConnections {
                usage: TargetUsage::new(target.port()),
                sessions: BTreeMap::new(),
            })
    }
}

impl TargetConnections {
    /// Looks for new bytes in up to `limit` sessions, and stops counting those that the target has
    /// closed.
    fn sample(&mut self, limit: usize, now: Instant) {
        let mut closed = Vec::new();
        for (id, (meter, seen)) in self.sessions.iter_mut().rev().take(limit) {
            let from_target = meter.sent();
            if meter.is_finished() {
                closed.push(*id);
            } else if std::mem::replace(seen, from_target) != from_target {
                self.usage.record_data(now);
            }
        }
        closed.into_iter().for_each(|id| self.close(id));
    }

    fn close(&mut self, id: u64) {
        if self.sessions.remove(&id).is_some() {
            self.usage.record_close();
        }
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        if let Some(local) = self.connections.0.lock().local.get_mut(&self.target) {
            local.close(self.id);
        }
    }
}

impl RemoteReports {
    pub fn replace(&self, busy: BusyTargets) {
        self.connections.0.lock().remote.insert(self.id, busy);
    }
}

impl Drop for RemoteReports {
    fn drop(&mut self) {
        self.connections.0.lock().remote.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_and_reports_count_until_dropped() {
        let connections = OpenConnections::default();
        let name: Name = "plc".parse().unwrap();
        let target: Target = "plc:502".parse().unwrap();
        let is_checked = || {
            connections.with_usage(&name, &target, |usage, others| {
                usage.begin_check(others).is_some()
            })
        };
        let session = connections.track(target.clone(), Arc::default());
        assert_eq!(
            (connections.sample()[&target], is_checked()),
            (Some(Occupancy::Full), false)
        );
        drop(session);
        assert!(connections.sample().is_empty() && is_checked());
        let gateway = connections.remote_reports();
        gateway.replace([((name.clone(), target.clone()), Occupancy::Full)].into());
        assert!(!is_checked());
        drop(gateway);
        assert!(is_checked());
    }
}
