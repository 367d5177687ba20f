//! Generates well-formed but false group snapshots from a seed.

use rand::{RngExt, SeedableRng, rngs::StdRng};
use warren_api::v1::{self, GroupSnapshot};

/// Real agent IDs and resource names to include in the false snapshots.
pub(super) struct RealNames {
    pub(super) agents: Vec<String>,
    pub(super) resources: Vec<String>,
}

pub(super) struct SnapshotGenerator {
    rng: StdRng,
    real_names: RealNames,
}

impl SnapshotGenerator {
    pub(super) fn new(seed: u64, real_names: RealNames) -> Self {
        Self {
            rng: StdRng::seed_from_u64(seed),
            real_names,
        }
    }

    fn boundary_number(&mut self) -> u64 {
        *self.choose(&[0, 1, 2, 7, 60, 1_000_007, i64::MAX as u64, u64::MAX])
    }

    fn choose<'a, T>(&mut self, all: &'a [T]) -> &'a T {
        &all[self.rng.random_range(0..all.len())]
    }

    fn random_subset(&mut self, all: &[String]) -> Vec<String> {
        let fake_id = format!("agt-{:010}", self.rng.random_range(0..1_000));
        let known = all.iter().filter(|_| self.rng.random_bool(0.5)).cloned();
        let mut subset: Vec<_> = known.collect();
        if self.rng.random_bool(0.3) {
            subset.push(fake_id);
        }
        subset
    }

    fn random_health(&mut self) -> Option<v1::Health> {
        let random_status = self.rng.random_range(1..=3);
        Some(v1::Health {
            status: random_status,
            since_time: warren_api::time::from_millis(1),
            message: "so it says".into(),
        })
    }

    /// Generates a random snapshot as reported by the agent `own_id`.
    pub(super) fn false_snapshot(&mut self, own_id: &str) -> GroupSnapshot {
        let mut agents = self.real_names.agents.clone();
        agents.push(own_id.to_owned());
        let members: Vec<_> = self.random_subset(&agents);
        let members = members.into_iter().map(|id| v1::Member {
            id,
            name: "a".into(),
            peer_address: "127.0.0.1:9".into(),
            health: self.random_health(),
            role: self.rng.random_range(0..=2),
            version: "9.9.9".into(),
            ..Default::default()
        });
        let members = members.collect();
        let names = self.real_names.resources.clone();
        let mut names = self.random_subset(&names);
        names.retain(|name| !name.starts_with("agt-"));
        if self.rng.random_bool(0.3) {
            names.push(format!("extra-{}", self.rng.random_range(0..50)));
        }
        let reports = agents
            .iter()
            .flat_map(|member| names.iter().map(move |name| (member, name)));
        let reports = reports.map(|(member, resource)| v1::ResourceHealth {
            agent_id: member.clone(),
            resource: resource.clone(),
            health: self.random_health(),
        });
        let health = reports.collect();
        let leader = if self.rng.random_bool(0.8) {
            self.choose(&agents).clone()
        } else {
            String::new()
        };
        GroupSnapshot {
            config: Some(v1::ConfigVersion {
                revision: self.boundary_number(),
                id: 1,
            }),
            replicated_config: Some(v1::ConfigVersion {
                revision: self.boundary_number(),
                id: 1,
            }),
            leader,
            term: self.boundary_number(),
            quorum: self.rng.random_bool(0.7),
            applied: self.boundary_number(),
            epoch: self.boundary_number(),
            members,
            health,
            reachability: Some(v1::Reachability {
                reachable_peers: vec![own_id.to_owned()],
                exited_peers: self.random_subset(&agents),
                lost_peers: self.random_subset(&agents),
            }),
            ..Default::default()
        }
    }
}
