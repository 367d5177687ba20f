//! Generates well-formed but false group snapshots from a seed.

use rand::{Rng, SeedableRng, rngs::StdRng};
use warren_api::v1::{self, GroupSnapshot};

/// Real agent IDs and resource names to include in the false snapshots.
pub(super) struct Truth {
    pub(super) agents: Vec<String>,
    pub(super) resources: Vec<String>,
}

pub(super) struct Liar {
    random: StdRng,
    truth: Truth,
}

impl Liar {
    pub(super) fn new(seed: u64, truth: Truth) -> Self {
        Self { random: StdRng::seed_from_u64(seed), truth }
    }

    fn number(&mut self) -> u64 {
        *self.one_of(&[0, 1, 2, 7, 60, 1_000_007, i64::MAX as u64, u64::MAX])
    }

    fn one_of<'a, T>(&mut self, all: &'a [T]) -> &'a T {
        &all[self.random.random_range(0..all.len())]
    }

    fn some(&mut self, all: &[String]) -> Vec<String> {
        let made_up = format!("agt-{:010}", self.random.random_range(0..1_000));
        let known = all.iter().filter(|_| self.random.random_bool(0.5)).cloned();
        let mut some: Vec<_> = known.collect();
        if self.random.random_bool(0.3) {
            some.push(made_up);
        }
        some
    }

    fn judged(&mut self) -> Option<v1::Health> {
        let verdict = self.random.random_range(1..=3);
        Some(v1::Health {
            status: verdict,
            since_time: warren_api::time::from_millis(1),
            message: "so it says".into(),
        })
    }

    /// Generates a random snapshot as reported by the agent `own_id`.
    pub(super) fn lie(&mut self, own: &str) -> GroupSnapshot {
        let mut agents = self.truth.agents.clone();
        agents.push(own.to_owned());
        let members: Vec<_> = self.some(&agents);
        let members = members.into_iter().map(|id| v1::Member {
            id,
            name: "a".into(),
            peer_address: "127.0.0.1:9".into(),
            admin_state: self.random.random_range(1..=3),
            weight: self.random.random_range(1..=1_000),
            health: self.judged(),
            role: self.random.random_range(0..=2),
            version: "9.9.9".into(),
            tier: self.random.random_range(0..=9),
        });
        let members = members.collect();
        let names = self.truth.resources.clone();
        let mut names = self.some(&names);
        names.retain(|name| !name.starts_with("agt-"));
        if self.random.random_bool(0.3) {
            names.push(format!("extra-{}", self.random.random_range(0..50)));
        }
        let resources = names.iter().map(|name| v1::Resource {
            name: name.clone(),
            target: "127.0.0.1:9".into(),
            revision: self.number(),
            ..Default::default()
        });
        let resources = resources.collect();
        let verdicts = agents.iter().flat_map(|member| names.iter().map(move |name| (member, name)));
        let verdicts = verdicts.map(|(member, resource)| v1::ResourceHealth {
            agent_id: member.clone(),
            resource: resource.clone(),
            health: self.judged(),
        });
        let health = verdicts.collect();
        let leader = if self.random.random_bool(0.8) { self.one_of(&agents).clone() } else { String::new() };
        GroupSnapshot {
            revision: self.number(),
            leader,
            term: self.number(),
            quorum: self.random.random_bool(0.7),
            applied: self.number(),
            epoch: self.number(),
            resources,
            members,
            health,
            document: "resources: {}\n".into(),
            reachability: Some(v1::Reachability {
                reachable_peers: vec![own.to_owned()],
                exited_peers: self.some(&agents),
            }),
            ..Default::default()
        }
    }
}
