//! Encodes and decodes snapshots: an agent's view of its group, as reported to a gateway.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use warren_core::{
    bandwidth::BandwidthLimit,
    config::{AgentAttributes, MAX_LABELS, MAX_RESOURCES, QuickStartDeclaration, Resource},
    epoch_grant::RaftReport,
    group_view::{GroupView, MembershipRole},
    host_usage::HostUsage,
    id::{AgentId, Name},
    state::{HealthRecord, HealthState, MAX_SECRETS, MemberAdminState, Revision},
    status::{ConditionKind, ConditionScope},
};

use super::{
    self as convert, ConfigDeltaDecoder, ConfigReport, ConvertError, admin_state_from_proto,
    admin_state_to_proto,
    config_checkpoint::lineage_to_proto,
    health_from_proto, health_to_proto, parse_optional_agent_id, raft_report_from_proto,
    raft_report_to_proto, role_from_proto, role_to_proto,
    secret_metadata::{is_policy_within_limits, secret_info_to_proto},
    usage_from_proto,
};
use crate::v1;

/// Maximum number of members in a snapshot. It bounds the memory that a malicious agent can make a gateway
/// use.
pub const MAX_MEMBERS: usize = 1_000;
/// Maximum number of resource health entries read from one snapshot. The sending agent's entries are read
/// first.
const MAX_HEALTH_ENTRIES: usize = 32_768;
/// Maximum length in bytes of a member's name, address or version.
const MAX_FIELD_LEN: usize = 300;
/// Maximum length in bytes of a description, health detail or error message. Longer ones are truncated.
const MAX_MESSAGE_LEN: usize = 1_000;
/// Maximum size of the config in bytes: twice what the admin API accepts.
pub(super) const MAX_DOCUMENT_LEN: usize = 8 << 20;

/// One agent's view of its group, decoded and checked against the limits.
#[derive(Debug, Clone, PartialEq)]
pub struct Snapshot {
    pub member: AgentId,
    /// The last revision that this member has applied.
    pub revision: Revision,
    pub leader: Option<AgentId>,
    pub term: u64,
    pub quorum: bool,
    pub applied: u64,
    /// The group's epoch. Reports from an earlier epoch are ignored.
    pub epoch: u64,
    /// The state of the agent's Raft log.
    pub raft: RaftReport,
    /// Why the agent cannot participate in its group. Empty if it can.
    pub error: String,
    /// The group's resources. Unchanged ones share their allocation with the agent's earlier snapshots.
    pub resources: Arc<BTreeMap<Name, Arc<SnapshotResource>>>,
    pub members: BTreeMap<AgentId, SnapshotMember>,
    /// The health of each resource as seen from each member. A missing entry means up.
    pub resource_health: BTreeMap<(AgentId, Name), HealthRecord>,
    /// The full config, as YAML.
    pub document: Arc<String>,
    pub self_report: v1::SelfReport,
    /// The agent's own measurements of CPU, memory, file descriptors and disk.
    pub usage: HostUsage,
    /// The peers that the agent can reach, or `None` if it does not report them.
    pub reachable_peers: Option<BTreeSet<AgentId>>,
    /// The peers whose processes have exited, according to the agent.
    pub exited_peers: BTreeSet<AgentId>,
    pub secrets: Vec<v1::SecretInfo>,
    pub config: Arc<ConfigReport>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct SnapshotResource {
    pub resource: Resource,
    pub revision: Revision,
}

#[derive(Debug, Clone, PartialEq)]
pub struct SnapshotMember {
    pub name: String,
    pub peer_address: String,
    pub admin_state: MemberAdminState,
    pub weight: u16,
    pub tier: u8,
    pub health: HealthRecord,
    /// The member's Raft role, or `None` until it is in the Raft membership.
    pub role: Option<MembershipRole>,
    pub version: String,
    pub attributes: AgentAttributes,
}

impl Snapshot {
    pub fn voters(&self) -> BTreeSet<AgentId> {
        let voters = self.members.iter().filter(|(_, member)| member.role == Some(MembershipRole::Voter));
        voters.map(|(id, _)| *id).collect()
    }

    /// Whether `agent` is a member, and `resource` exists and selects it.
    pub fn selects(&self, agent: AgentId, resource: &Name) -> bool {
        self.resources.get(resource).zip(self.members.get(&agent)).is_some_and(|(known, member)| {
            known.resource.agents.rank(resource, agent, &member.name, &member.attributes).is_some()
        })
    }

    /// Returns the members that a resource with this name and these settings selects, most preferred first: by
    /// position in the selector, then by tier, name and ID. The order is the same on every gateway.
    pub fn selected_agents(&self, name: &Name, resource: &Resource) -> Vec<AgentId> {
        let ranked = self.members.iter().filter_map(|(id, member)| {
            let rank = resource.agents.rank(name, *id, &member.name, &member.attributes)?;
            Some((rank, member.tier, &member.name, *id))
        });
        let mut ranked: Vec<_> = ranked.collect();
        ranked.sort_unstable();
        ranked.into_iter().map(|(.., id)| id).collect()
    }

    pub fn resource_status(&self, member: AgentId, resource: &Name) -> HealthState {
        // This runs for every member on every session open, and the map is usually empty. Avoid cloning the
        // name.
        if self.resource_health.is_empty() {
            return HealthState::Up;
        }
        self.resource_health.get(&(member, resource.clone())).map_or(HealthState::Up, |health| health.status)
    }
}

/// Encodes an agent's view of its group, and its report about itself (`own`), as a protobuf snapshot.
pub fn snapshot_to_proto(view: &GroupView, own: v1::SelfReport) -> v1::GroupSnapshot {
    let state = &view.state;
    let resources = state.config.resources.iter().map(|(name, resource)| {
        let revision = state.resource_revisions.get(name).copied().unwrap_or(state.revision);
        convert::resource(name, resource, revision)
    });
    let members = state.members.iter().map(|(id, member)| v1::Member {
        id: id.to_string(),
        name: member.name.clone(),
        peer_address: member.peer_address.clone(),
        admin_state: admin_state_to_proto(member.admin_state).into(),
        weight: member.weight.into(),
        tier: member.tier.into(),
        health: Some(health_to_proto(&member.health)),
        role: role_to_proto(view.roles.get(id).copied()).into(),
        version: member.version.clone(),
        ..member_with_attributes(&member.attributes)
    });
    let health = state.resource_health.iter().flat_map(|(member, resources)| {
        resources.iter().map(|(resource, entry)| v1::ResourceHealth {
            agent_id: member.to_string(),
            resource: resource.to_string(),
            health: Some(health_to_proto(entry)),
        })
    });
    v1::GroupSnapshot {
        member: view.me.to_string(),
        revision: state.revision,
        leader: view.leader.map(|id| id.to_string()).unwrap_or_default(),
        term: view.term,
        quorum: view.quorum,
        applied: view.applied,
        error: view.error.to_string(),
        epoch: view.epoch,
        raft: Some(raft_report_to_proto(&view.raft)),
        resources: resources.collect(),
        members: members.collect(),
        health: health.collect(),
        document: state.config.to_yaml(),
        self_: Some(own),
        reachability: Some(v1::Reachability {
            reachable_peers: view.reachable_peers.iter().map(ToString::to_string).collect(),
            exited_peers: view.exited_peers.iter().map(ToString::to_string).collect(),
        }),
        secrets: state.secrets.iter().map(|(name, sealed)| secret_info_to_proto(name, sealed)).collect(),
        lineage: Some(lineage_to_proto(&state.lineage)),
        // The agent's control service fills these in.
        config_digest: Default::default(),
        checkpoint: None,
        delta: None,
    }
}

/// Returns the parts of a snapshot that a gateway stores for use while no agent is connected: the config and
/// the member settings.
pub fn persistent_snapshot(view: &Snapshot) -> v1::GroupSnapshot {
    let resources =
        view.resources.iter().map(|(name, entry)| convert::resource(name, &entry.resource, entry.revision));
    let members = view.members.iter().map(|(id, member)| v1::Member {
        id: id.to_string(),
        name: member.name.clone(),
        peer_address: member.peer_address.clone(),
        admin_state: admin_state_to_proto(member.admin_state).into(),
        weight: member.weight.into(),
        tier: member.tier.into(),
        health: Some(health_to_proto(&HealthRecord::default())),
        role: role_to_proto(member.role).into(),
        version: member.version.clone(),
        ..member_with_attributes(&member.attributes)
    });
    v1::GroupSnapshot {
        member: view.member.to_string(),
        revision: view.revision,
        applied: view.applied,
        epoch: view.epoch,
        resources: resources.collect(),
        members: members.collect(),
        document: view.document.to_string(),
        lineage: Some(lineage_to_proto(&view.config.lineage)),
        config_digest: view.config.digest.map(Vec::from).unwrap_or_default().into(),
        ..Default::default()
    }
}

/// Decodes a full snapshot. Health entries beyond the limit, or for unknown members or resources, are
/// dropped.
///
/// # Errors
///
/// Fails if a field is invalid or the snapshot exceeds a limit.
pub fn snapshot_from_proto(snapshot: &v1::GroupSnapshot) -> Result<Snapshot, ConvertError> {
    ConfigDeltaDecoder::default().decode(snapshot)
}

/// Decodes a snapshot whose config has already been applied to `config`.
pub(super) fn decode_with_config(
    snapshot: &v1::GroupSnapshot,
    config: &ConfigDeltaDecoder,
) -> Result<Snapshot, ConvertError> {
    let (resources, document) = (config.resources.clone(), config.document.clone());
    let found = snapshot.members.len();
    if found > MAX_MEMBERS {
        return Err(ConvertError::TooMany { what: "agents", found, max: MAX_MEMBERS });
    }
    let mut fields = snapshot.members.iter().flat_map(|m| [&m.name, &m.peer_address, &m.version]);
    if fields.any(|text| text.len() > MAX_FIELD_LEN) {
        let what = "an agent's name, address or version";
        return Err(ConvertError::TooLong { what, max: MAX_FIELD_LEN });
    }
    let mut members = BTreeMap::new();
    for member in &snapshot.members {
        let weight = u16::try_from(member.weight).map_err(|_| ConvertError::Weight(member.weight))?;
        let read = SnapshotMember {
            name: member.name.clone(),
            peer_address: member.peer_address.clone(),
            admin_state: admin_state_from_proto(member.admin_state)?,
            weight,
            tier: u8::try_from(member.tier).map_err(|_| ConvertError::Tier(member.tier))?,
            health: truncated_health_from_proto(member.health.as_ref())?,
            role: role_from_proto(member.role)?,
            version: member.version.clone(),
            attributes: attributes_from_proto(member),
        };
        members.insert(member.id.parse()?, read);
    }
    let (own, others): (Vec<_>, Vec<_>) =
        snapshot.health.iter().partition(|entry| entry.agent_id == snapshot.member);
    let mut resource_health = BTreeMap::new();
    for entry in own.into_iter().chain(others).take(MAX_HEALTH_ENTRIES) {
        let (member, resource) = (entry.agent_id.parse()?, entry.resource.parse()?);
        if members.contains_key(&member) && resources.contains_key(&resource) {
            resource_health.insert((member, resource), truncated_health_from_proto(entry.health.as_ref())?);
        }
    }
    let mut self_report = snapshot.self_.clone().unwrap_or_default();
    let recovering = &mut self_report.recovering_resources;
    recovering.truncate(MAX_RESOURCES);
    recovering.sort_unstable();
    recovering.dedup();
    recovering.retain(|name| name.parse::<Name>().is_ok_and(|name| resources.contains_key(&name)));
    bound_self_report(&mut self_report, &resources);
    let ids = |ids: &[String]| ids.iter().take(MAX_MEMBERS).map(|id| id.parse()).collect::<Result<_, _>>();
    let reachable = snapshot.reachability.as_ref().map(|reachability| ids(&reachability.reachable_peers));
    let exited = snapshot.reachability.as_ref().map(|reachability| ids(&reachability.exited_peers));
    let secrets = snapshot.secrets.iter().filter(|secret| is_secret_info_within_limits(secret));
    let mut error = snapshot.error.clone();
    truncate_message(&mut error);
    Ok(Snapshot {
        member: parse_optional_agent_id(&snapshot.member)?.ok_or(ConvertError::MissingField("member"))?,
        revision: snapshot.revision,
        leader: parse_optional_agent_id(&snapshot.leader)?,
        term: snapshot.term,
        quorum: snapshot.quorum,
        applied: snapshot.applied,
        error,
        epoch: snapshot.epoch,
        raft: snapshot.raft.as_ref().map(raft_report_from_proto).transpose()?.unwrap_or_default(),
        resources,
        members,
        resource_health,
        document,
        config: Arc::new(ConfigReport::from_snapshot(snapshot)?),
        usage: usage_from_proto(&self_report)?,
        self_report,
        reachable_peers: reachable.transpose()?,
        exited_peers: exited.transpose()?.unwrap_or_default(),
        secrets: secrets.take(MAX_SECRETS).cloned().collect(),
    })
}

/// Drops the conditions and targets that are unknown or exceed the limits.
fn bound_self_report(report: &mut v1::SelfReport, resources: &BTreeMap<Name, Arc<SnapshotResource>>) {
    let is_known = |name: &str| name.parse::<Name>().is_ok_and(|name| resources.contains_key(&name));
    let conditions = convert::reported_conditions_from_proto(&report.conditions);
    report.conditions = convert::reported_conditions_to_proto(&conditions);
    report.resource_conditions.retain(|name, code| {
        ConditionKind::from_code(code).is_some_and(|kind| kind.scope() == ConditionScope::Resource)
            && is_known(name)
    });
    report.resource_conditions.shrink_to_fit();
    let bandwidth = report.bandwidth.take().and_then(|text| text.parse::<BandwidthLimit>().ok());
    report.bandwidth = bandwidth.and_then(BandwidthLimit::to_optional_string);
    if report.platform.len() > MAX_FIELD_LEN || !report.platform.bytes().all(|byte| byte.is_ascii_graphic()) {
        report.platform = String::new();
    }
    report.relayed_peers.truncate(MAX_MEMBERS);
    report.relayed_peers.retain(|peer| peer.parse::<AgentId>().is_ok());
    report.relayed_peers.shrink_to_fit();
    report.busy_targets.truncate(MAX_RESOURCES);
    report.busy_targets.retain(|busy| busy.target.len() <= MAX_FIELD_LEN && is_known(&busy.resource));
    report.busy_targets.shrink_to_fit();
    report.resolved_targets.truncate(MAX_RESOURCES);
    report.resolved_targets.retain(|resolved| {
        resolved.target.len() <= MAX_FIELD_LEN
            && resolved.addresses.len() <= warren_core::destination::MAX_ADDRESSES
            && resolved.addresses.iter().all(|address| address.parse::<std::net::IpAddr>().is_ok())
    });
    report.resolved_targets.shrink_to_fit();
    super::tcp_stats::bound_tcp_stats(&mut report.tcp_stats);
}

/// Returns a member in which only the fields for `attributes` are set.
fn member_with_attributes(attributes: &AgentAttributes) -> v1::Member {
    let declared = attributes.quick_start.as_ref();
    v1::Member {
        labels: attributes.labels.iter().map(ToString::to_string).collect(),
        quick_start_resource: declared.map(|declared| declared.resource.to_string()).unwrap_or_default(),
        quick_start_target: declared.map(|declared| declared.target.to_string()).unwrap_or_default(),
        ..Default::default()
    }
}

/// Decodes a member's attributes. Invalid ones are dropped, since no selector could match them.
fn attributes_from_proto(member: &v1::Member) -> AgentAttributes {
    let labels = member.labels.iter().take(MAX_LABELS).filter_map(|label| label.parse().ok());
    let declared = member.quick_start_resource.parse().ok().zip(member.quick_start_target.parse().ok());
    let quick_start = declared.map(|(resource, target)| QuickStartDeclaration { resource, target });
    AgentAttributes { labels: labels.collect(), quick_start }
}

fn is_secret_info_within_limits(secret: &v1::SecretInfo) -> bool {
    [&secret.name, &secret.author, &secret.sealed_for].into_iter().all(|text| text.len() <= MAX_FIELD_LEN)
        && secret.policy.as_ref().is_none_or(is_policy_within_limits)
}

fn truncated_health_from_proto(health: Option<&v1::Health>) -> Result<HealthRecord, ConvertError> {
    let mut health = health_from_proto(health)?;
    truncate_message(&mut health.detail);
    Ok(health)
}

/// Truncates `text` to [`MAX_MESSAGE_LEN`] and releases the excess capacity.
pub(super) fn truncate_message(text: &mut String) {
    if text.len() > MAX_MESSAGE_LEN {
        text.truncate(text.floor_char_boundary(MAX_MESSAGE_LEN));
        text.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use warren_core::state::{ConfigEdit, GroupCommand, GroupState, HealthChange, Proposal, RequestId};

    use super::*;

    fn sample_state() -> GroupState {
        let mut state = GroupState::default();
        let member = AgentId::from_random(7);
        let (name, resource) = ("db".parse::<Name>().unwrap(), "db.corp:5432".parse().unwrap());
        let resource = Resource { description: "main".into(), ..Resource::new(resource) };
        let commands = [
            GroupCommand::Join {
                member,
                name: "a".into(),
                peer_address: "10.0.0.1:7400".into(),
                version: "0.1".into(),
            },
            GroupCommand::Config {
                expected: None,
                change: ConfigEdit::CreateResource { name: name.clone(), resource },
            },
            GroupCommand::Health {
                changes: vec![HealthChange {
                    member,
                    resource: Some(name),
                    status: HealthState::Down,
                    detail: "refused".into(),
                }],
            },
        ];
        for (number, command) in commands.into_iter().enumerate() {
            let request = RequestId(number as u128);
            state
                .apply(&Proposal { request, author: "t".into(), via_agent: None, at_ms: 9, command })
                .unwrap();
        }
        state
    }

    #[test]
    fn snapshot_round_trips() {
        let me = AgentId::from_random(7);
        let view = GroupView {
            me,
            state: Arc::new(sample_state()),
            leader: Some(me),
            term: 3,
            quorum: true,
            roles: BTreeMap::from([(me, MembershipRole::Voter)]),
            reachable_peers: BTreeSet::from([AgentId::from_random(8)]),
            exited_peers: BTreeSet::from([AgentId::from_random(9)]),
            last_log: 9,
            committed: 9,
            raft: RaftReport { log_id: 4, voters: BTreeSet::from([me]), ..Default::default() },
            applied: 8,
            error: "".into(),
            conditions: Default::default(),
            epoch: 1,
        };
        let mut own = v1::SelfReport { sessions: 4, ..Default::default() };
        let mut vitals = HostUsage::default();
        vitals.record(warren_core::host_usage::UsageMetric::FileDescriptors, 99, 100, 7);
        convert::set_usage(&mut own, &vitals);
        let read = snapshot_from_proto(&snapshot_to_proto(&view, own.clone())).unwrap();
        assert_eq!(
            (read.member, read.leader, read.term, read.quorum, read.applied),
            (me, Some(me), 3, true, 8)
        );
        let db: Name = "db".parse().unwrap();
        assert_eq!(read.resources[&db].resource, view.state.config.resources[&db]);
        assert_eq!(read.resource_status(me, &db), HealthState::Down);
        assert_eq!(read.raft, view.raft);
        assert_eq!(read.members[&me].role, Some(MembershipRole::Voter));
        assert_eq!((read.revision, read.self_report, read.usage), (1, own, vitals));
        assert_eq!(
            (read.reachable_peers, read.exited_peers),
            (Some(view.reachable_peers), view.exited_peers)
        );
        assert_eq!(warren_core::config::GroupConfig::parse("t", &read.document).unwrap(), view.state.config);
    }

    #[test]
    fn persistent_snapshot_round_trips() {
        let me = AgentId::from_random(7);
        let roles = BTreeMap::from([(me, MembershipRole::Voter)]);
        let view = GroupView { roles, applied: 8, epoch: 1, ..GroupView::new(me, Arc::new(sample_state())) };
        let mut reported = snapshot_from_proto(&snapshot_to_proto(&view, Default::default())).unwrap();
        reported.members.get_mut(&me).unwrap().health = HealthRecord::default();
        let stored = snapshot_from_proto(&persistent_snapshot(&reported)).unwrap();
        assert_eq!((&stored.resources, &stored.document), (&reported.resources, &reported.document));
        assert_eq!((&stored.members, stored.voters()), (&reported.members, BTreeSet::from([me])));
        assert_eq!((stored.epoch, stored.applied, stored.revision), (1, 8, 1));
    }

    #[test]
    fn oversized_snapshot_is_rejected() {
        let resources = vec![v1::Resource::default(); MAX_RESOURCES + 1];
        let members = vec![v1::Member::default(); MAX_MEMBERS + 1];
        let long = vec![v1::Member { name: "a".repeat(MAX_FIELD_LEN + 1), ..Default::default() }];
        let table = [
            (
                v1::GroupSnapshot { resources, ..Default::default() },
                "too many resources: 1001 exceeds the limit of 1000",
            ),
            (
                v1::GroupSnapshot { members, ..Default::default() },
                "too many agents: 1001 exceeds the limit of 1000",
            ),
            (v1::GroupSnapshot { members: long, ..Default::default() }, "exceeds the limit of 300 bytes"),
            (
                v1::GroupSnapshot { document: "a".repeat(MAX_DOCUMENT_LEN + 1), ..Default::default() },
                "the config exceeds the limit of 8388608 bytes",
            ),
        ];
        for (wire, expected) in table {
            let error = snapshot_from_proto(&wire).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    /// A malicious agent can invent health entries for other members, but they must not displace its own.
    #[test]
    fn health_entries_are_capped_and_the_senders_own_come_first() {
        let (me, other) = (AgentId::from_random(7), AgentId::from_random(8));
        let view = GroupView::new(me, Arc::new(sample_state()));
        let mut wire = snapshot_to_proto(&view, Default::default());
        let mut peer = wire.members[0].clone();
        peer.id = other.to_string();
        wire.members.push(peer);
        let own = wire.health[0].clone();
        let of = |member: AgentId, resource: &str| v1::ResourceHealth {
            agent_id: member.to_string(),
            resource: resource.to_owned(),
            ..own.clone()
        };
        let unnamed = [of(other, "made-up"), of(AgentId::from_random(9), "db")];
        wire.health = vec![of(other, "db"), unnamed[0].clone(), unnamed[1].clone(), own.clone()];
        let keys = |wire: &v1::GroupSnapshot| -> Vec<_> {
            snapshot_from_proto(wire).unwrap().resource_health.into_keys().map(|(member, _)| member).collect()
        };
        assert_eq!(keys(&wire), BTreeSet::from([me, other]).into_iter().collect::<Vec<_>>());
        wire.health = vec![unnamed[0].clone(); MAX_HEALTH_ENTRIES];
        wire.health.extend([of(other, "db"), own.clone()]);
        assert_eq!(keys(&wire), [me], "the other one's comes too late");
    }

    #[test]
    fn long_messages_are_truncated() {
        let view = GroupView::new(AgentId::from_random(7), Arc::new(sample_state()));
        let (mut wire, long) = (snapshot_to_proto(&view, Default::default()), "é".repeat(MAX_MESSAGE_LEN));
        wire.error.clone_from(&long);
        wire.resources[0].description.clone_from(&long);
        wire.health[0].health.as_mut().unwrap().message.clone_from(&long);
        wire.members[0].health.as_mut().unwrap().message = long;
        let read = snapshot_from_proto(&wire).unwrap();
        let resource = read.resources.values().next().unwrap();
        let member = read.members.values().next().unwrap();
        let entry = read.resource_health.values().next().unwrap();
        let texts = [&read.error, &resource.resource.description, &member.health.detail, &entry.detail];
        assert_eq!(texts.map(String::len), [MAX_MESSAGE_LEN; 4]);
    }

    #[test]
    fn invalid_member_id_is_rejected() {
        let wire = v1::GroupSnapshot { member: "bob".into(), ..Default::default() };
        assert!(snapshot_from_proto(&wire).unwrap_err().to_string().contains("`bob` is not an agent ID"));
    }
}
