//! Encodes and decodes snapshots: an agent's view of its group, as reported to a gateway.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use prost::Message;
use warren_core::{
    bandwidth::BandwidthLimit,
    condition::{ConditionKind, ConditionScope},
    config::{
        AgentAttributes, MAX_LABELS, MAX_RESOURCES, QuickStartDeclaration,
        feature_level::FeatureLevel,
    },
    group::{
        epoch_grant::RaftReport,
        membership::{MemberInfo, Members, VoterStatement},
        signed::Signed,
        signed_config::ConfigVersion,
        state::{HealthRecord, HealthState},
        view::GroupView,
    },
    id::{AgentId, Name},
    status::host_usage::HostUsage,
};

use super::{
    ConvertError, bound_list, config_version_from_proto, config_version_to_proto,
    health_from_proto, health_to_proto, parse_optional_agent_id,
    raft_report::{raft_report_from_proto, raft_report_to_proto},
    role_from_proto, role_to_proto, string_or_empty, to_strings, usage_from_proto,
};
use crate::{convert, v1};

/// Maximum number of members in a snapshot. It bounds the memory that a malicious agent can make a
/// gateway use.
pub const MAX_MEMBERS: usize = 1_000;
/// Maximum size of all members, in bytes on the wire. Gateways store them.
const MAX_MEMBERS_BYTES: usize = 256 << 10;
/// Maximum number of resource health entries in one snapshot. The sending agent's entries come
/// first.
const MAX_HEALTH_ENTRIES: usize = 32_768;
/// Maximum length in bytes of a member's name, address or version.
const MAX_FIELD_LEN: usize = 300;
/// An agent has at most this many tunnels, and so uses at most this many gateway URLs.
const MAX_GATEWAY_URLS: usize = 8;
/// Maximum length in bytes of a health detail or error message. Longer ones are truncated.
const MAX_MESSAGE_LEN: usize = 1_000;

/// One agent's view of its group, decoded and checked against the limits.
#[derive(Debug, Clone, PartialEq)]
pub struct Snapshot {
    pub member: AgentId,
    /// The config that the agent serves from.
    pub config: ConfigVersion,
    /// The config in the agent's Raft state machine.
    pub replicated_config: ConfigVersion,
    pub feature_level: FeatureLevel,
    /// The latest voters that a gateway has announced to the agent. The signature has not been
    /// verified.
    pub known_voters: Option<Signed<VoterStatement>>,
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
    pub members: Arc<Members>,
    /// The health of each member as its peers observe it.
    pub member_health: BTreeMap<AgentId, HealthRecord>,
    /// The health of each resource as seen from each member. A missing entry means up.
    pub resource_health: BTreeMap<(AgentId, Name), HealthRecord>,
    pub self_report: v1::SelfReport,
    /// The agent's own measurements of CPU, memory, file descriptors and disk.
    pub usage: HostUsage,
    /// The peers that the agent can reach, or `None` if it does not report them.
    pub reachable_peers: Option<BTreeSet<AgentId>>,
    /// The peers whose processes have exited, according to the agent.
    pub exited_peers: BTreeSet<AgentId>,
    /// The peers that have recently gone silent on a direct path, as when their host dies.
    pub lost_peers: BTreeSet<AgentId>,
}

impl Snapshot {
    /// Returns the version that the sender runs. Its entry in `members` can be out of date, because
    /// changing that takes a quorum and a writable disk.
    pub fn running_version(&self) -> Option<&str> {
        Some(&self.self_report.update.as_ref()?.version)
    }

    pub fn resource_status(&self, member: AgentId, resource: &Name) -> HealthState {
        // This runs for every member on every session open, and the map is usually empty. Avoid
        // cloning the name.
        if self.resource_health.is_empty() {
            return HealthState::Up;
        }
        self.resource_health
            .get(&(member, resource.clone()))
            .map_or(HealthState::Up, |health| health.status)
    }
}

/// Encodes an agent's view of its group, and its report about itself (`own`), as a protobuf
/// snapshot.
pub fn snapshot_to_proto(view: &GroupView, own: v1::SelfReport) -> v1::GroupSnapshot {
    let state = &view.state;
    let members = state.members.iter().map(|(id, member)| v1::Member {
        id: id.to_string(),
        name: member.name.clone(),
        peer_address: member.peer_address.clone(),
        declared_at: member.declared_at,
        health: Some(health_to_proto(&member.health)),
        role: role_to_proto(view.roles.get(id).copied()).into(),
        version: member.version.clone(),
        ..member_with_attributes(&member.attributes)
    });

    // The agent's own entries come first, so that the limit drops those of other members.
    let (own_health, other_health): (Vec<_>, Vec<_>) = state
        .resource_health
        .iter()
        .partition(|(member, _)| **member == view.me);
    let health = own_health
        .into_iter()
        .chain(other_health)
        .flat_map(|(member, resources)| {
            resources
                .iter()
                .map(|(resource, entry)| v1::ResourceHealth {
                    agent_id: member.to_string(),
                    resource: resource.to_string(),
                    health: Some(health_to_proto(entry)),
                })
        });

    v1::GroupSnapshot {
        member: view.me.to_string(),
        config: Some(config_version_to_proto(state.signed_config.version())),
        replicated_config: Some(config_version_to_proto(view.replicated_config.version())),
        feature_level: state.level.number(),
        signed_voters: string_or_empty(view.known_voters.as_ref()),
        leader: string_or_empty(view.leader),
        term: view.term,
        quorum: view.quorum,
        applied: view.applied,
        error: view.error.to_string(),
        epoch: view.epoch,
        raft: Some(raft_report_to_proto(&view.raft)),
        members: members.collect(),
        health: health.take(MAX_HEALTH_ENTRIES).collect(),
        self_: Some(own),
        reachability: Some(v1::Reachability {
            reachable_peers: to_strings(&view.reachable_peers),
            exited_peers: to_strings(&view.exited_peers),
            lost_peers: to_strings(&view.lost_peers),
        }),
    }
}

/// Decodes a snapshot. Health entries beyond the limit, or for unknown members, are dropped.
///
/// # Errors
///
/// Fails if a field is invalid or the snapshot exceeds a limit.
pub fn snapshot_from_proto(snapshot: &v1::GroupSnapshot) -> Result<Snapshot, ConvertError> {
    check_member_limits(&snapshot.members)?;

    let mut members = BTreeMap::new();
    let mut member_health = BTreeMap::new();
    for member in &snapshot.members {
        let id: AgentId = member.id.parse()?;
        members.insert(id, Box::new(member_info_from_proto(member)?));
        member_health.insert(id, truncated_health_from_proto(member.health.as_ref())?);
    }

    let resource_health = resource_health_from_proto(snapshot, &members)?;

    let mut self_report = snapshot.self_.clone().unwrap_or_default();
    bound_self_report(&mut self_report);
    let reachability = snapshot.reachability.as_ref();
    let mut error = snapshot.error.clone();
    truncate_message(&mut error);

    Ok(Snapshot {
        member: parse_optional_agent_id(&snapshot.member)?
            .ok_or(ConvertError::MissingField("member"))?,
        config: config_version_from_proto(snapshot.config),
        replicated_config: config_version_from_proto(snapshot.replicated_config),
        feature_level: FeatureLevel::capped_to_newest(snapshot.feature_level),
        known_voters: match snapshot.signed_voters.as_str() {
            "" => None,
            text => Some(text.parse()?),
        },
        leader: parse_optional_agent_id(&snapshot.leader)?,
        term: snapshot.term,
        quorum: snapshot.quorum,
        applied: snapshot.applied,
        error,
        epoch: snapshot.epoch,
        raft: snapshot
            .raft
            .as_ref()
            .map(raft_report_from_proto)
            .transpose()?
            .unwrap_or_default(),
        members: Arc::new(members),
        member_health,
        resource_health,
        usage: usage_from_proto(&self_report)?,
        self_report,
        reachable_peers: reachability
            .map(|peers| parse_agent_ids(&peers.reachable_peers))
            .transpose()?,
        exited_peers: parse_agent_ids(reachability.map_or(&[][..], |peers| &peers.exited_peers))?,
        lost_peers: parse_agent_ids(reachability.map_or(&[][..], |peers| &peers.lost_peers))?,
    })
}

fn member_info_from_proto(member: &v1::Member) -> Result<MemberInfo, ConvertError> {
    Ok(MemberInfo {
        name: to_printable(&member.name),
        peer_address: to_printable(&member.peer_address),
        role: role_from_proto(member.role)?,
        version: to_printable(&member.version),
        attributes: attributes_from_proto(member),
        declared_at: member.declared_at,
    })
}

/// Decodes the health entries of `members`. The sender's own come first, so that the limit drops
/// those of others.
fn resource_health_from_proto(
    snapshot: &v1::GroupSnapshot,
    members: &Members,
) -> Result<BTreeMap<(AgentId, Name), HealthRecord>, ConvertError> {
    let (own, others): (Vec<_>, Vec<_>) = snapshot
        .health
        .iter()
        .partition(|entry| entry.agent_id == snapshot.member);

    let mut resource_health = BTreeMap::new();
    for entry in own.into_iter().chain(others).take(MAX_HEALTH_ENTRIES) {
        let member: AgentId = entry.agent_id.parse()?;
        let resource = entry.resource.parse()?;
        if members.contains_key(&member) {
            let health = truncated_health_from_proto(entry.health.as_ref())?;
            resource_health.insert((member, resource), health);
        }
    }

    Ok(resource_health)
}

/// Checks the number of members, and the size of what the gateway stores about them.
fn check_member_limits(members: &[v1::Member]) -> Result<(), ConvertError> {
    if members.len() > MAX_MEMBERS {
        return Err(ConvertError::TooMany {
            what: "agents",
            found: members.len(),
            max: MAX_MEMBERS,
        });
    }

    let mut fields = members
        .iter()
        .flat_map(|member| [&member.name, &member.peer_address, &member.version]);
    if fields.any(|text| text.len() > MAX_FIELD_LEN) {
        return Err(ConvertError::TooLong {
            what: "an agent's name, address or version",
            max: MAX_FIELD_LEN,
        });
    }

    // The health has a limit of its own, and is not stored.
    let stored_len: usize = members
        .iter()
        .map(|member| member.encoded_len() - member.health.as_ref().map_or(0, Message::encoded_len))
        .sum();
    if stored_len > MAX_MEMBERS_BYTES {
        return Err(ConvertError::TooLong {
            what: "the list of agents",
            max: MAX_MEMBERS_BYTES,
        });
    }
    Ok(())
}

/// Replaces control characters, quotes and backslashes, whose JSON escapes would multiply the
/// stored size.
fn to_printable(text: &str) -> String {
    text.replace(|c: char| c.is_control() || matches!(c, '"' | '\\'), "?")
}

/// Parses up to [`MAX_MEMBERS`] of `ids`.
fn parse_agent_ids<C: FromIterator<AgentId>>(ids: &[String]) -> Result<C, ConvertError> {
    ids.iter()
        .take(MAX_MEMBERS)
        .map(|id| id.parse::<AgentId>().map_err(ConvertError::from))
        .collect()
}

/// Drops the parts of a report that are invalid, unknown or beyond the limits.
fn bound_self_report(report: &mut v1::SelfReport) {
    bound_conditions(report);
    bound_settings(report);
    bound_update(report);
    bound_connections(report);
    bound_targets(report);
}

fn bound_conditions(report: &mut v1::SelfReport) {
    let recovering = &mut report.recovering_resources;
    recovering.truncate(MAX_RESOURCES);
    recovering.sort_unstable();
    recovering.dedup();
    recovering.retain(|name| is_name(name));
    recovering.shrink_to_fit();

    let conditions = convert::reported_conditions_from_proto(&report.conditions);
    report.conditions = convert::reported_conditions_to_proto(&conditions);
    report
        .resource_conditions
        .retain(|name, code| is_resource_code(code) && is_name(name));
    report.resource_conditions = report
        .resource_conditions
        .drain()
        .take(MAX_RESOURCES)
        .collect();
}

fn bound_settings(report: &mut v1::SelfReport) {
    let bandwidth = report
        .bandwidth
        .take()
        .and_then(|text| text.parse::<BandwidthLimit>().ok());
    report.bandwidth = bandwidth.and_then(BandwidthLimit::to_optional_string);

    if !is_word(&report.platform) {
        report.platform = String::new();
    }
    if report.site_key.len() > MAX_FIELD_LEN {
        report.site_key = String::new();
    }
}

fn bound_update(report: &mut v1::SelfReport) {
    report.update.take_if(|update| !is_word(&update.version));
    if let Some(update) = &mut report.update {
        truncate_message(&mut update.disabled_reason);
        truncate_message(&mut update.reason);
    }
}

fn bound_connections(report: &mut v1::SelfReport) {
    bound_list(&mut report.gateway_urls, MAX_GATEWAY_URLS, |url| {
        is_word(url)
    });
    bound_list(&mut report.relayed_peers, MAX_MEMBERS, |peer| {
        peer.parse::<AgentId>().is_ok()
    });
    super::tcp_stats::bound_tcp_stats(&mut report.tcp_stats);
}

fn bound_targets(report: &mut v1::SelfReport) {
    bound_list(&mut report.busy_targets, MAX_RESOURCES, |busy| {
        busy.target.len() <= MAX_FIELD_LEN && is_name(&busy.resource)
    });
    bound_list(&mut report.failing_targets, MAX_RESOURCES, |failing| {
        is_resource_code(&failing.code)
            && failing.target.len() <= MAX_FIELD_LEN
            && is_name(&failing.resource)
    });
    for failing in &mut report.failing_targets {
        truncate_message(&mut failing.message);
    }

    bound_list(&mut report.resolved_targets, MAX_RESOURCES, |resolved| {
        resolved.target.len() <= MAX_FIELD_LEN
            && resolved.addresses.len() <= warren_core::net::destination::MAX_ADDRESSES
            && resolved
                .addresses
                .iter()
                .all(|address| address.parse::<std::net::IpAddr>().is_ok())
    });
}

fn is_name(text: &str) -> bool {
    text.parse::<Name>().is_ok()
}

fn is_resource_code(code: &str) -> bool {
    ConditionKind::from_code(code).is_some_and(|kind| kind.scope() == ConditionScope::Resource)
}

/// Returns whether `text` is short, and has only visible ASCII characters.
fn is_word(text: &str) -> bool {
    text.len() <= MAX_FIELD_LEN && text.bytes().all(|byte| byte.is_ascii_graphic())
}

/// Returns a member in which only the fields for `attributes` are set.
fn member_with_attributes(attributes: &AgentAttributes) -> v1::Member {
    let declared = attributes.quick_start.as_ref();
    v1::Member {
        labels: to_strings(&attributes.labels),
        quick_start_resource: declared
            .map(|declared| declared.resource.to_string())
            .unwrap_or_default(),
        quick_start_target: declared
            .map(|declared| declared.target.to_string())
            .unwrap_or_default(),
        ..Default::default()
    }
}

/// Decodes a member's attributes. Invalid ones are dropped, since no selector could match them.
fn attributes_from_proto(member: &v1::Member) -> AgentAttributes {
    let labels = member
        .labels
        .iter()
        .take(MAX_LABELS)
        .filter_map(|label| label.parse().ok());
    let declared = member
        .quick_start_resource
        .parse()
        .ok()
        .zip(member.quick_start_target.parse().ok());
    let quick_start = declared.map(|(resource, target)| QuickStartDeclaration { resource, target });
    AgentAttributes {
        labels: labels.collect(),
        quick_start,
    }
}

fn truncated_health_from_proto(health: Option<&v1::Health>) -> Result<HealthRecord, ConvertError> {
    let mut health = health_from_proto(health)?;
    truncate_message(&mut health.detail);
    Ok(health)
}

/// Truncates `text` to [`MAX_MESSAGE_LEN`] and releases the excess capacity.
fn truncate_message(text: &mut String) {
    if text.len() > MAX_MESSAGE_LEN {
        text.truncate(text.floor_char_boundary(MAX_MESSAGE_LEN));
        text.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use warren_core::{
        config::Resource,
        group::{
            signed_config::testing,
            state::{GroupCommand, GroupState, HealthChange, Proposal, RequestId},
            view::MembershipRole,
        },
    };

    use super::*;

    fn sample_state() -> GroupState {
        let mut state = GroupState::default();
        let member = AgentId::from_random(7);
        let name = "db".parse::<Name>().unwrap();
        let resource = "db.corp:5432".parse().unwrap();
        let resource = Resource {
            description: "main".into(),
            ..Resource::new(resource)
        };
        testing::install(&mut state, vec![testing::resource(name.clone(), resource)]);
        let commands = [
            GroupCommand::Join {
                member,
                name: "a".into(),
                peer_address: "10.0.0.1:7400".into(),
                version: "0.1".into(),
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
                .apply(&Proposal {
                    request,
                    at_ms: 9,
                    command,
                })
                .unwrap();
        }
        state
    }

    #[test]
    fn snapshot_round_trips() {
        let me = AgentId::from_random(7);
        let view = GroupView {
            leader: Some(me),
            term: 3,
            quorum: true,
            roles: BTreeMap::from([(me, MembershipRole::Voter)]),
            reachable_peers: BTreeSet::from([AgentId::from_random(8)]),
            exited_peers: BTreeSet::from([AgentId::from_random(9)]),
            lost_peers: BTreeSet::new(),
            last_log: 9,
            committed: 9,
            raft: RaftReport {
                log_id: 4,
                voters: BTreeSet::from([me]),
                ..Default::default()
            },
            applied: 8,
            epoch: 1,
            ..GroupView::new(me, Arc::new(sample_state()))
        };
        let mut own = v1::SelfReport {
            sessions: 4,
            ..Default::default()
        };
        let mut vitals = HostUsage::default();
        vitals.record(
            warren_core::status::host_usage::UsageMetric::FileDescriptors,
            99,
            100,
            7,
        );
        convert::set_usage(&mut own, &vitals);
        let read = snapshot_from_proto(&snapshot_to_proto(&view, own.clone())).unwrap();
        assert_eq!(
            (
                read.member,
                read.leader,
                read.term,
                read.quorum,
                read.applied
            ),
            (me, Some(me), 3, true, 8)
        );
        let db: Name = "db".parse().unwrap();
        assert_eq!(read.resource_status(me, &db), HealthState::Down);
        assert_eq!(read.raft, view.raft);
        assert_eq!(read.members[&me].role, Some(MembershipRole::Voter));
        assert_eq!(
            (read.config, read.self_report, read.usage),
            (view.state.signed_config.version(), own, vitals)
        );
        assert_eq!(
            (read.reachable_peers, read.exited_peers),
            (Some(view.reachable_peers), view.exited_peers)
        );
    }

    #[test]
    fn oversized_snapshot_is_rejected() {
        let members = vec![v1::Member::default(); MAX_MEMBERS + 1];
        let long = vec![v1::Member {
            name: "a".repeat(MAX_FIELD_LEN + 1),
            ..Default::default()
        }];
        let bulky = vec![
            v1::Member {
                name: "a".repeat(MAX_FIELD_LEN),
                ..Default::default()
            };
            MAX_MEMBERS
        ];
        let table = [
            (
                v1::GroupSnapshot {
                    members: bulky,
                    ..Default::default()
                },
                "the list of agents exceeds the limit",
            ),
            (
                v1::GroupSnapshot {
                    members,
                    ..Default::default()
                },
                "too many agents: 1001 exceeds the limit of 1000",
            ),
            (
                v1::GroupSnapshot {
                    members: long,
                    ..Default::default()
                },
                "exceeds the limit of 300 bytes",
            ),
        ];
        for (wire, expected) in table {
            let error = snapshot_from_proto(&wire).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    /// A malicious agent can invent health entries for other members, but they must not displace
    /// its own.
    #[test]
    fn health_entries_are_capped_and_the_senders_own_come_first() {
        let me = AgentId::from_random(7);
        let other = AgentId::from_random(8);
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
        let unknown = of(AgentId::from_random(9), "db");
        wire.health = vec![of(other, "db"), unknown.clone(), own.clone()];
        let keys = |wire: &v1::GroupSnapshot| -> Vec<_> {
            snapshot_from_proto(wire)
                .unwrap()
                .resource_health
                .into_keys()
                .map(|(member, _)| member)
                .collect()
        };
        assert_eq!(
            keys(&wire),
            BTreeSet::from([me, other]).into_iter().collect::<Vec<_>>()
        );
        wire.health = vec![unknown; MAX_HEALTH_ENTRIES];
        wire.health.extend([of(other, "db"), own.clone()]);
        assert_eq!(keys(&wire), [me], "the other one's comes too late");
    }

    #[test]
    fn long_messages_are_truncated() {
        let view = GroupView::new(AgentId::from_random(7), Arc::new(sample_state()));
        let mut wire = snapshot_to_proto(&view, Default::default());
        let long = "é".repeat(MAX_MESSAGE_LEN);
        wire.error.clone_from(&long);
        wire.health[0]
            .health
            .as_mut()
            .unwrap()
            .message
            .clone_from(&long);
        wire.members[0].health.as_mut().unwrap().message = long;
        let read = snapshot_from_proto(&wire).unwrap();
        let member = read.member_health.values().next().unwrap();
        let entry = read.resource_health.values().next().unwrap();
        let texts = [&read.error, &member.detail, &entry.detail];
        assert_eq!(texts.map(String::len), [MAX_MESSAGE_LEN; 3]);
    }

    #[test]
    fn update_report_is_bounded() {
        let long = "1".repeat(MAX_MESSAGE_LEN.max(MAX_FIELD_LEN) + 1);
        let read = |version: &str| {
            let view = GroupView::new(AgentId::from_random(7), Arc::new(sample_state()));
            let mut wire = snapshot_to_proto(&view, Default::default());
            wire.self_.as_mut().unwrap().update = Some(v1::UpdateReport {
                version: version.to_owned(),
                disabled_reason: long.clone(),
                reason: long.clone(),
                ..Default::default()
            });
            snapshot_from_proto(&wire).unwrap().self_report.update
        };
        let report = read("1.0.0").unwrap();
        assert_eq!(report.disabled_reason.len(), MAX_MESSAGE_LEN);
        assert_eq!(report.reason.len(), MAX_MESSAGE_LEN);
        assert_eq!([read(&long), read("1.0.0\n")], [None, None]);
    }

    #[test]
    fn invalid_member_id_is_rejected() {
        let wire = v1::GroupSnapshot {
            member: "bob".into(),
            ..Default::default()
        };
        assert!(
            snapshot_from_proto(&wire)
                .unwrap_err()
                .to_string()
                .contains("`bob` is not an agent ID")
        );
    }
}
