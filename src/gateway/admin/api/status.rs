//! Computes the status of groups and agents from the store and the registry.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
};

use tokio::task::yield_now;
use tonic::Code;
use warren_api::{
    convert::{self, Snapshot},
    time,
    v1::{self, AgentStatus, GroupMember, GroupState, GroupStatus, MemberRole, ResourceHealth, UsageKind},
};
use warren_core::{
    id::{AgentId, Name},
    state::{Revision, Verdict, WEIGHT_DEFAULT},
    status::{GroupHealth, Judged, MemberStatus as Status},
    view::Role,
    vitals::{Vital, Vitals},
};
use warren_proxy::registry::{GroupObserved, Standing};
use warren_store::{AgentRecord, GroupRecord, Scope, clock::now_ms};

use super::Api;
use crate::error::{NO_MEMBER, Problem};

/// Everything that this gateway knows about a group at one point in time.
pub(crate) struct Gathered {
    pub(crate) group: GroupRecord,
    /// Includes revoked agents.
    pub(crate) agents: Vec<AgentRecord>,
    pub(crate) observed: Option<Arc<GroupObserved>>,
    pub(crate) standing: Standing,
    troubles: OnceLock<BTreeMap<Name, Vec<String>>>,
}

/// The reason code for a group that has no enrolled agents.
pub(crate) const NO_AGENTS: &str = "no_agents";
/// How many groups are evaluated before yielding, so that a long list does not stall sessions.
const AT_ONCE: usize = 64;

impl Api {
    /// Like [`Self::load_overview`] for several groups, with a single store query.
    pub(crate) async fn gather_all(&self, groups: Vec<GroupRecord>) -> Result<Vec<Gathered>, Problem> {
        if let [group] = groups.as_slice() {
            return Ok(vec![self.gather(group.clone()).await?]);
        }
        Ok(self.gather_among(groups, &self.records.agents().await?).await)
    }

    /// Like [`Self::load_overviews`], with agents that are already loaded.
    pub(crate) async fn gather_among(
        &self,
        groups: Vec<GroupRecord>,
        known: &[AgentRecord],
    ) -> Vec<Gathered> {
        let mut agents: BTreeMap<_, _> = groups.iter().map(|group| (group.id, Vec::new())).collect();
        for agent in known {
            if let Some(own) = agents.get_mut(&agent.group) {
                own.push(agent.clone());
            }
        }
        let mut all = Vec::with_capacity(groups.len());
        for group in groups {
            if all.len() % AT_ONCE == 0 {
                yield_now().await;
            }
            let own = agents.remove(&group.id).unwrap_or_default();
            all.push(self.gather_with(group, own));
        }
        all
    }

    pub(crate) async fn gather(&self, group: GroupRecord) -> Result<Gathered, Problem> {
        let agents = self.records.within(&Scope::from(&group))?.agents().list_in_group(group.id).await?;
        Ok(self.gather_with(group, agents))
    }

    /// Like [`Self::load_overview`], with agents that are already loaded.
    pub(crate) fn gather_with(&self, group: GroupRecord, agents: Vec<AgentRecord>) -> Gathered {
        let observed = self.context.registry.group(group.id);
        let enrolled = agents.iter().filter(|agent| agent.is_in());
        let enrolled = enrolled.map(|agent| (agent.id, agent.name.clone())).collect();
        self.context.registry.enrolled(group.id, enrolled);
        let standing = self.context.registry.standing(group.id, now_ms());
        Gathered { group, agents, observed, standing, troubles: OnceLock::new() }
    }

    /// Like [`Self::cached_snapshot`], with a more specific error for a group that has no agents.
    pub(crate) async fn seen(&self, group: &GroupRecord) -> Result<Arc<Snapshot>, Problem> {
        match self.view(group) {
            Err(problem) => Err(self.explained(group, problem).await),
            seen => seen,
        }
    }

    /// Replaces a "no agent available" error with "no agents" if the group has none enrolled.
    pub(crate) async fn explained(&self, group: &GroupRecord, problem: Problem) -> Problem {
        if problem.reason != NO_MEMBER {
            return problem;
        }
        let agents = match self.records.within(&Scope::from(group)) {
            Ok(store) => store.agents().list_in_group(group.id).await,
            Err(_) => return problem,
        };
        if !agents.is_ok_and(|agents| !agents.iter().any(AgentRecord::is_in)) {
            return problem;
        }
        let label = group.label();
        let message = format!("group `{label}` has no agents yet; enroll an agent first");
        Problem::new(Code::FailedPrecondition, NO_AGENTS, message)
    }

    /// Returns the group's latest snapshot on this gateway. Fails if there is none.
    pub(crate) fn view(&self, group: &GroupRecord) -> Result<Arc<Snapshot>, Problem> {
        let observed = self.context.registry.group(group.id);
        observed.and_then(|observed| observed.view.clone()).ok_or_else(|| {
            let message = format!(
                "group `{}` is unavailable: none of its agents are connected to this gateway or to a reachable peer gateway",
                group.name
            );
            Problem::new(Code::Unavailable, NO_MEMBER, message)
        })
    }
}

impl Gathered {
    pub(crate) fn view(&self) -> Option<&Snapshot> {
        self.observed.as_ref()?.view.as_deref()
    }

    /// Returns an agent's status. Revocation and pending approval take precedence over its health.
    pub(crate) fn status_of(&self, agent: &AgentRecord) -> AgentStatus {
        if agent.revoked_s.is_some() {
            return AgentStatus::Revoked;
        }
        if agent.awaits_approval() {
            return AgentStatus::AwaitingApproval;
        }
        agent_status(self.judged(agent.id))
    }

    pub(crate) fn tunnels_of(&self, agent: AgentId) -> u32 {
        let member = self.observed.as_ref().and_then(|observed| observed.members.get(&agent));
        member.map_or(0, |member| u32::try_from(member.tunnels.len()).unwrap_or(u32::MAX))
    }

    pub(crate) fn sessions_of(&self, agent: AgentId) -> u32 {
        let member = self.observed.as_ref().and_then(|observed| observed.members.get(&agent));
        member.map_or(0, |member| member.sessions)
    }

    pub(crate) fn serves(&self, agent: AgentId) -> bool {
        self.judged(agent).is_some_and(|judged| judged.status.serves())
    }

    /// Whether an agent has probed every resource as of `revision`. An agent that does not report its
    /// progress counts as done.
    pub(crate) fn has_looked(&self, agent: AgentId, revision: Revision) -> bool {
        let member = self.observed.as_ref().and_then(|observed| observed.members.get(&agent));
        let own = member.and_then(|member| member.snapshot.as_deref());
        own.and_then(|own| own.own.probed_revision).is_none_or(|looked| looked >= revision)
    }

    /// Returns the site keys that the connected agents report, sorted by agent name.
    pub(crate) fn site_keys(&self) -> Vec<v1::AgentSiteKey> {
        let members = self.observed.iter().flat_map(|observed| &observed.members);
        let reported = members.filter_map(|(id, member)| {
            let own = member.snapshot.as_deref()?;
            let record = self.agents.iter().find(|agent| agent.id == *id)?;
            Some(v1::AgentSiteKey {
                agent_name: record.name.to_string(),
                public_key: own.own.site_key.clone(),
            })
        });
        let mut keys: Vec<_> = reported.collect();
        keys.sort_by(|one, other| one.agent_name.cmp(&other.agent_name));
        keys
    }

    /// Returns one message for each agent that cannot reach `resource`.
    pub(crate) fn troubles_of(&self, resource: &Name) -> Vec<String> {
        // A group may have a thousand resources, so scan its health reports only once.
        let told = self.troubles.get_or_init(|| self.view().map(unreached).unwrap_or_default());
        told.get(resource).cloned().unwrap_or_default()
    }

    fn judged(&self, agent: AgentId) -> Option<&Judged<Status>> {
        self.standing.judgement.members.get(&agent)
    }

    pub(crate) fn status(&self, resources: Vec<v1::ResourceView>) -> GroupStatus {
        let view = self.view();
        let judged = self.standing.judgement.group;

        let mut members: Vec<_> = self.shown_members().into_iter().map(|id| self.member(id)).collect();
        members.sort_by(|one, other| one.name.cmp(&other.name));
        GroupStatus {
            group: self.group.name.to_string(),
            group_id: self.group.id.to_string(),
            state: group_state(judged.status).into(),
            reason: judged.why.as_str().to_owned(),
            message: judged.why.to_string(),
            since_time: time::from_millis(self.standing.since_ms),
            leader: view.and_then(|view| view.leader).map(|leader| leader.to_string()).unwrap_or_default(),
            revision: view.map_or(0, |view| view.revision),
            quorum: view.is_some_and(|view| view.quorum),
            term: view.map_or(0, |view| view.term),
            members,
            resources,
        }
    }

    /// Returns the group's members and the agents that may still join. A revoked agent is included until the
    /// group has removed it.
    fn shown_members(&self) -> BTreeSet<AgentId> {
        let enrolled = self.agents.iter().filter(|agent| agent.revoked_s.is_none()).map(|agent| agent.id);
        let members = self.view().into_iter().flat_map(|view| view.members.keys().copied());
        enrolled.chain(members).collect()
    }

    fn member(&self, id: AgentId) -> GroupMember {
        let record = self.agents.iter().find(|agent| agent.id == id);
        let view = self.view();
        let known = view.and_then(|view| view.members.get(&id));
        let seen = self.observed.as_ref().and_then(|observed| observed.members.get(&id));
        let own = seen.and_then(|seen| seen.snapshot.as_deref());
        // Prefer the enrolled name, which lists and commands also use.
        let name = record.map(|record| record.name.to_string());
        let version = known.map(|known| known.version.clone()).filter(|version| !version.is_empty());
        let expires = own.map(|own| own.own.certificate_expires_s).filter(|&expires| expires > 0);
        let role = match known {
            Some(_) if view.and_then(|view| view.leader) == Some(id) => MemberRole::Leader,
            Some(known) if known.role == Some(Role::Voter) => MemberRole::Voter,
            Some(known) if known.role == Some(Role::Learner) => MemberRole::Learner,
            _ => MemberRole::None,
        };
        let judged = self.judged(id);
        let witness = self.standing.judgement.witness.get(&id).copied().unwrap_or_default();
        let status = match record {
            Some(record) => self.status_of(record),
            None => agent_status(judged),
        };
        GroupMember {
            id: id.to_string(),
            name: name.or_else(|| known.map(|known| known.name.clone())).unwrap_or_default(),
            status: status.into(),
            role: role.into(),
            revision: own.map_or(0, |own| own.revision),
            tunnels: self.tunnels_of(id),
            sessions: self.sessions_of(id),
            weight: known.map_or(WEIGHT_DEFAULT, |known| known.weight).into(),
            certificate_expire_time: expires
                .or(record.map(|record| record.not_after_s))
                .and_then(time::from_seconds),
            version: version.or_else(|| record.map(|record| record.version.clone())).unwrap_or_default(),
            health: known.map(|known| convert::judged(&known.verdict)),
            rtt: seen.and_then(|seen| seen.rtt()).map(time::duration),
            problems: view.map(|view| troubles(view, id)).unwrap_or_default(),
            tier: known.map_or(0, |known| known.tier.into()),
            message: judged.map(|judged| judged.reason.clone()).unwrap_or_default(),
            since_time: self.standing.members_since_ms.get(&id).copied().and_then(time::from_millis),
            reachable_from: witness.heard_by,
            peers_reporting: witness.asked,
            usage: own.map(|own| vitals(&own.vitals)).unwrap_or_default(),
        }
    }
}

pub(crate) const fn group_state(health: GroupHealth) -> GroupState {
    match health {
        GroupHealth::AwaitingSetup => GroupState::AwaitingSetup,
        GroupHealth::Healthy => GroupState::Healthy,
        GroupHealth::AtRisk => GroupState::AtRisk,
        GroupHealth::Degraded => GroupState::Degraded,
        GroupHealth::Down => GroupState::Down,
    }
}

fn agent_status(judged: Option<&Judged<Status>>) -> AgentStatus {
    match judged.map_or(Status::AwaitingSetup, |judged| judged.status) {
        Status::AwaitingSetup => AgentStatus::AwaitingSetup,
        Status::Active => AgentStatus::Active,
        Status::Degraded => AgentStatus::Degraded,
        Status::NoResponse => AgentStatus::NoResponse,
        Status::Draining => AgentStatus::Draining,
        Status::Disabled => AgentStatus::Disabled,
    }
}

fn vitals(vitals: &Vitals) -> Vec<v1::SystemUsage> {
    let known = Vital::ALL.into_iter().filter(|vital| vitals.of(*vital).limit > 0);
    let shown = |vital: Vital| {
        let v1::Usage { used, limit, status, since_time } = convert::reading(vitals.of(vital));
        let kind = match vital {
            Vital::Cpu => UsageKind::Cpu,
            Vital::Memory => UsageKind::Memory,
            Vital::Files => UsageKind::Files,
            Vital::Disk => UsageKind::Disk,
        };
        v1::SystemUsage { kind: kind.into(), used, limit, status, since_time }
    };
    known.map(shown).collect()
}

fn troubles(view: &Snapshot, id: AgentId) -> Vec<ResourceHealth> {
    let own =
        view.verdicts.iter().filter(|((member, _), judged)| *member == id && judged.verdict != Verdict::Up);
    own.map(|((member, resource), judged)| ResourceHealth {
        agent_id: member.to_string(),
        resource: resource.to_string(),
        health: Some(convert::judged(judged)),
    })
    .collect()
}

/// Collects, per resource, the errors of the agents that cannot reach it.
fn unreached(view: &Snapshot) -> BTreeMap<Name, Vec<String>> {
    let mut told = BTreeMap::<_, Vec<_>>::new();
    for ((member, resource), judged) in &view.verdicts {
        let Some(known) = view.members.get(member).filter(|_| judged.verdict != Verdict::Up) else {
            continue;
        };
        let why = if judged.detail.is_empty() { judged.verdict.as_str() } else { &judged.detail };
        told.entry(resource.clone()).or_default().push(format!("{}: {why}", known.name));
    }
    told
}
