//! A group's routing table: the config and members that its controller has decided on, with their
//! current health.
//!
//! Health does not wait for any agreement. Each agent's resource health comes from that agent, and
//! the leader, quorum and member health are what most voters report.
//!
//! Ports and access rules take effect at the commit. While a resource's new target is pending,
//! sessions go to the old one, unless its access rule or port has changed too.

use std::{collections::BTreeMap, sync::Arc};

use warren_api::convert::Snapshot;
use warren_balance::routing_inputs::RoutingInputs;
use warren_core::{
    config::{AgentAttributes, ListenAddress, Resource},
    group::{
        membership::{MemberInfo, VoterSet},
        signed_config::{Entry, MemberSettings, SignedConfig},
        state::{HealthRecord, HealthState, MemberAdminState, Revision},
        view::MembershipRole,
    },
    id::{AgentId, Name},
    limits::retirement::DrainSchedule,
};

use super::RemoteAgent;

/// Everything that this gateway routes a group's sessions by.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RoutingTable {
    pub config: Arc<SignedConfig>,
    /// The latest committed revision, and the latest one that a majority of the voters has had.
    pub revision: Revision,
    pub installed_revision: Revision,
    pub resources: Arc<BTreeMap<Name, Arc<RoutedResource>>>,
    pub members: BTreeMap<AgentId, Box<RoutedMember>>,
    /// The health of each resource as seen from each member. A missing entry means up.
    pub resource_health: BTreeMap<(AgentId, Name), HealthRecord>,
    pub epoch: u64,
    pub term: u64,
    pub leader: Option<AgentId>,
    pub quorum: bool,
}

/// A resource, with the revisions of its [entry](Entry).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoutedResource {
    pub resource: Resource,
    pub listen: ListenAddress,
    pub revision: Revision,
    pub target_revision: Revision,
    pub access_revision: Revision,
    /// [`Resource::target_names`], which the records of its sessions share.
    pub targets: Arc<[String]>,
    /// The last installed settings that this gateway knows, if they are not these.
    replaced: Option<Arc<Resource>>,
}

/// A member, with its settings and its health.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoutedMember {
    pub name: String,
    pub peer_address: String,
    pub admin_state: MemberAdminState,
    pub drain: Option<DrainSchedule>,
    pub weight: u16,
    pub tier: u8,
    pub health: HealthRecord,
    /// The member's Raft role, or `None` until it is in the Raft membership.
    pub role: Option<MembershipRole>,
    pub version: String,
    pub attributes: AgentAttributes,
}

/// The latest snapshots of the agents that have a tunnel to this gateway.
pub(crate) type LocalReports<'a> = BTreeMap<AgentId, &'a Snapshot>;

impl RoutedResource {
    /// Returns the resource in an entry, unless it is deleted or the entry is something else.
    pub fn from_entry(entry: &Entry) -> Option<(&Name, Self)> {
        let (name, known) = entry.setting.as_resource()?;
        let resource = Self {
            resource: known.resource.clone(),
            listen: known.listen,
            revision: entry.revision,
            target_revision: entry.target_revision,
            access_revision: entry.access_revision,
            targets: known.resource.target_names().into(),
            replaced: None,
        };
        Some((name, resource))
    }

    /// Returns the settings by which agents accept sessions. While a new selector is pending, that
    /// is the old one.
    pub(super) fn serving(&self, installed: Revision) -> &Resource {
        self.replaced_if_serving(installed)
            .unwrap_or(&self.resource)
    }

    /// Returns the old settings, if they still serve.
    fn replaced_if_serving(&self, installed: Revision) -> Option<&Resource> {
        if self.required_revision(installed) < self.target_revision {
            self.replaced.as_deref()
        } else {
            None
        }
    }

    pub fn has_targets(&self, targets: &[String]) -> bool {
        targets.iter().all(|target| self.targets.contains(target))
    }

    pub(super) fn serving_targets(&self, installed: Revision) -> Arc<[String]> {
        match self.replaced_if_serving(installed) {
            Some(replaced) => replaced.target_names().into(),
            None => self.targets.clone(),
        }
    }

    /// Returns the revision that an agent needs to serve the resource. While a new target is
    /// pending, the old one serves, unless the access rule has changed too: the new rule was not
    /// meant for the old target.
    pub(super) fn required_revision(&self, installed: Revision) -> Revision {
        if self.access_revision > installed {
            self.target_revision
        } else {
            self.target_revision.min(installed)
        }
    }
}

impl RoutingTable {
    /// Whether `agent` is a member, and `resource` exists and selects it.
    pub fn selects(&self, agent: AgentId, resource: &Name) -> bool {
        self.resources
            .get(resource)
            .zip(self.members.get(&agent))
            .is_some_and(|(known, member)| {
                known
                    .resource
                    .agents
                    .rank(resource, agent, &member.name, &member.attributes)
                    .is_some()
            })
    }

    /// Returns the members that a resource with this name and these settings selects, most
    /// preferred first: by position in the selector, then by tier, name and ID. The order is the
    /// same on every gateway.
    pub fn selected_agents(&self, name: &Name, resource: &Resource) -> Vec<AgentId> {
        let ranked = self.members.iter().filter_map(|(id, member)| {
            let rank = resource
                .agents
                .rank(name, *id, &member.name, &member.attributes)?;
            Some((rank, member.tier, &member.name, *id))
        });
        let mut ranked: Vec<_> = ranked.collect();
        ranked.sort_unstable();
        ranked.into_iter().map(|(.., id)| id).collect()
    }

    pub fn resource_status(&self, member: AgentId, resource: &Name) -> HealthState {
        self.resource_health
            .get(&(member, resource.clone()))
            .map_or(HealthState::Up, |health| health.status)
    }

    /// Returns the table that follows this one. Health that nobody reports anymore stays as it was.
    pub(crate) fn rebuilt<'a>(
        &self,
        inputs: &RoutingInputs,
        local: &LocalReports<'_>,
        remote: impl Iterator<Item = (&'a AgentId, &'a RemoteAgent)> + Clone,
    ) -> Self {
        let members = inputs
            .members
            .iter()
            .map(|(id, member)| (*id, Box::new(self.member(*id, member, &inputs.config))));
        let mut table = Self {
            config: inputs.config.clone(),
            revision: inputs.config.revision(),
            installed_revision: inputs.installed_revision,
            resources: self.resources_of(&inputs.config),
            members: members.collect(),
            epoch: inputs.epoch,
            term: self.term,
            ..Self::default()
        };

        let voters: Vec<_> = inputs
            .voters
            .voters
            .iter()
            .filter_map(|id| local.get(id).copied())
            .collect();
        let newest = voters
            .iter()
            .max_by_key(|own| (own.quorum, own.epoch, own.applied));

        table.set_running_versions(local, remote.clone());
        table.set_resource_health(
            newest.map_or(&self.resource_health, |own| &own.resource_health),
            local,
            remote,
        );
        table.set_member_health(&voters);

        // A quorum needs a connected witness. A learner can be one if no voter is connected.
        let learners = local
            .values()
            .copied()
            .filter(|own| voters.is_empty() && table.members.contains_key(&own.member));
        let witnesses: Vec<_> = voters.iter().copied().chain(learners).collect();
        table.set_quorum(&witnesses, &inputs.voters);
        table
    }

    fn member(&self, id: AgentId, info: &MemberInfo, config: &SignedConfig) -> RoutedMember {
        let MemberInfo {
            name,
            peer_address,
            role,
            version,
            attributes,
            ..
        } = info.clone();
        let MemberSettings {
            admin_state,
            drain,
            weight,
            tier,
        } = config.member_settings(id);
        let health = self
            .members
            .get(&id)
            .map(|member| member.health.clone())
            .unwrap_or_default();

        RoutedMember {
            name,
            peer_address,
            admin_state,
            drain,
            weight,
            tier,
            health,
            role,
            version,
            attributes,
        }
    }

    fn resources_of(&self, config: &Arc<SignedConfig>) -> Arc<BTreeMap<Name, Arc<RoutedResource>>> {
        let mut shared = self.resources.clone();
        if config.version() == self.config.version() {
            return shared;
        }

        let resources = Arc::make_mut(&mut shared);
        resources.retain(|name, _| config.resource(name).is_some());
        let changed = config
            .changes_from(&self.config)
            .filter_map(|entry| RoutedResource::from_entry(entry));
        for (name, resource) in changed {
            // The old definition keeps serving until the new revision is installed.
            let replaced = resources
                .get(name)
                .map(|old| Arc::new(old.serving(self.installed_revision).clone()));
            resources.insert(
                name.clone(),
                Arc::new(RoutedResource {
                    replaced,
                    ..resource
                }),
            );
        }
        shared
    }

    /// Replaces the versions that the group has recorded with those that connected agents report.
    fn set_running_versions<'a>(
        &mut self,
        local: &LocalReports<'_>,
        remote: impl Iterator<Item = (&'a AgentId, &'a RemoteAgent)>,
    ) {
        let remote = remote.map(|(id, agent)| (*id, agent.version.as_deref()));
        let local = local.iter().map(|(id, own)| (*id, own.running_version()));
        for (id, version) in remote.chain(local) {
            if let Some((member, version)) = self.members.get_mut(&id).zip(version) {
                version.clone_into(&mut member.version);
            }
        }
    }

    fn set_resource_health<'a>(
        &mut self,
        replicated: &BTreeMap<(AgentId, Name), HealthRecord>,
        local: &LocalReports<'_>,
        remote: impl Iterator<Item = (&'a AgentId, &'a RemoteAgent)>,
    ) {
        // An agent's own report overrides what is replicated about it, and a local report overrides a peer gateway's.
        let mut health = replicated.clone();
        for (id, agent) in remote {
            let Some(failing) = &agent.failing else {
                continue;
            };
            health.retain(|(of, _), _| of != id);
            health.extend(
                failing
                    .iter()
                    .map(|(resource, record)| ((*id, resource.clone()), record.clone())),
            );
        }

        health.retain(|(of, _), _| !local.contains_key(of));
        for (id, own) in local {
            let reports = own.resource_health.iter().filter(|((of, _), _)| of == id);
            health.extend(reports.map(|(key, record)| (key.clone(), record.clone())));
        }

        health.retain(|(of, resource), _| self.selects(*of, resource));
        self.resource_health = health;
    }

    fn set_member_health(&mut self, voters: &[&Snapshot]) {
        for (id, member) in &mut self.members {
            let mut reports = voters.iter().filter_map(|own| own.member_health.get(id));
            let majority = most_frequent(reports.clone().map(|health| health.status));
            if let Some(health) = reports.find(|health| Some(health.status) == majority) {
                member.health = health.clone();
            }
        }
    }

    fn set_quorum(&mut self, witnesses: &[&Snapshot], known: &VoterSet) {
        let with_quorum = witnesses.iter().filter(|own| {
            own.quorum
                && own.epoch >= known.epoch
                && !known.is_outdated_sole_voter(own.member, (own.epoch, own.applied), &own.raft)
        });
        let count = with_quorum.clone().count();
        self.quorum = count > 0 && count * 2 >= witnesses.len();
        self.leader = if self.quorum {
            most_frequent(with_quorum.filter_map(|own| own.leader))
        } else {
            None
        };

        let terms = witnesses
            .iter()
            .filter(|own| own.leader == self.leader)
            .map(|own| own.term);
        self.term = terms.max().unwrap_or(self.term);
    }
}

/// Returns the most frequent value, or the first of several equally frequent ones.
fn most_frequent<T: Copy + PartialEq>(all: impl Iterator<Item = T>) -> Option<T> {
    let all: Vec<T> = all.collect();
    // `max_by_key` returns the last of several maxima.
    all.iter()
        .rev()
        .max_by_key(|value| all.iter().filter(|other| other == value).count())
        .copied()
}
