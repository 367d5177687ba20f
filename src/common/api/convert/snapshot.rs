//! Encodes and decodes snapshots: an agent's view of its group, as reported to a gateway.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use warren_core::{
    config::{RESOURCES_MAX, Resource},
    id::{AgentId, Name},
    state::{Intent, Judged, Revision, SECRETS_MAX, Verdict},
    view::{GroupView, Role},
    vitals::Vitals,
};

use super::{
    self as convert, ConvertError, ReportedConfig, intent, judged, read_agent, read_intent, read_judged,
    read_role, read_vitals, role,
    secret::{is_bounded, secret_info},
};
use crate::v1;

/// Maximum number of members in a snapshot. It bounds the memory that a malicious agent can make a gateway
/// use.
pub const MEMBERS_MAX: usize = 1_000;
/// Maximum number of resource health entries read from one snapshot. The sender's own are read first.
const VERDICTS_MAX: usize = 32_768;
/// Maximum length in bytes of a member's name, address or version.
const TEXT_MAX: usize = 300;
/// Maximum length in bytes of a description, health detail or error message. Longer ones are truncated.
const SENTENCE_MAX: usize = 1_000;
/// Maximum size of the config in bytes: twice what the admin API accepts.
pub(super) const DOCUMENT_MAX: usize = 8 << 20;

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
    /// Why the agent cannot participate in its group. Empty if it can.
    pub trouble: String,
    /// Unchanged resources are shared with the same agent's earlier snapshots.
    pub resources: Arc<BTreeMap<Name, Arc<SnapshotResource>>>,
    pub members: BTreeMap<AgentId, SnapshotMember>,
    /// The health of each resource as seen from each member. A missing entry means up.
    pub verdicts: BTreeMap<(AgentId, Name), Judged>,
    /// The full config, as YAML.
    pub document: Arc<String>,
    pub own: v1::SelfReport,
    /// The agent's own measurements of CPU, memory, file descriptors and disk.
    pub vitals: Vitals,
    /// The peers that the agent can reach, or `None` if it does not report them.
    pub hears: Option<BTreeSet<AgentId>>,
    /// The peers whose processes have exited, according to the agent.
    pub ended: BTreeSet<AgentId>,
    pub secrets: Vec<v1::SecretInfo>,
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
    pub intent: Intent,
    pub weight: u16,
    pub tier: u8,
    pub verdict: Judged,
    /// `None` until the agent is in the Raft membership.
    pub role: Option<Role>,
    pub version: String,
}

impl Snapshot {
    pub fn voters(&self) -> BTreeSet<AgentId> {
        let voters = self.members.iter().filter(|(_, member)| member.role == Some(Role::Voter));
        voters.map(|(id, _)| *id).collect()
    }

    pub fn resource_verdict(&self, member: AgentId, resource: &Name) -> Verdict {
        // This runs for every member on every session open, and the map is usually empty. Avoid cloning the
        // name.
        if self.verdicts.is_empty() {
            return Verdict::Up;
        }
        self.verdicts.get(&(member, resource.clone())).map_or(Verdict::Up, |judged| judged.verdict)
    }
}

/// Encodes `view` as a message.
pub fn snapshot(view: &GroupView, own: v1::SelfReport) -> v1::GroupSnapshot {
    let state = &view.state;
    let resources = state.config.resources.iter().map(|(name, resource)| {
        let revision = state.resource_revisions.get(name).copied().unwrap_or(state.revision);
        convert::resource(name, resource, revision)
    });
    let members = state.members.iter().map(|(id, member)| v1::Member {
        id: id.to_string(),
        name: member.name.clone(),
        peer_address: member.peer_address.clone(),
        admin_state: intent(member.intent).into(),
        weight: member.weight.into(),
        tier: member.tier.into(),
        health: Some(judged(&member.verdict)),
        role: role(view.roles.get(id).copied()).into(),
        version: member.version.clone(),
    });
    let health = state.resource_verdicts.iter().flat_map(|(member, resources)| {
        resources.iter().map(|(resource, verdict)| v1::ResourceHealth {
            agent_id: member.to_string(),
            resource: resource.to_string(),
            health: Some(judged(verdict)),
        })
    });
    v1::GroupSnapshot {
        member: view.me.to_string(),
        revision: state.revision,
        leader: view.leader.map(|id| id.to_string()).unwrap_or_default(),
        term: view.term,
        quorum: view.quorum,
        applied: view.applied,
        error: view.trouble.to_string(),
        epoch: view.epoch,
        resources: resources.collect(),
        members: members.collect(),
        health: health.collect(),
        document: state.config.to_yaml(),
        self_: Some(own),
        reachability: Some(v1::Reachability {
            reachable_peers: view.hears.iter().map(ToString::to_string).collect(),
            exited_peers: view.ended.iter().map(ToString::to_string).collect(),
        }),
        secrets: state.secrets.iter().map(|(name, sealed)| secret_info(name, sealed)).collect(),
        delta: None,
    }
}

/// Returns the config and member settings of a snapshot, which a gateway stores for when no agent is
/// connected.
pub fn lasting(view: &Snapshot) -> v1::GroupSnapshot {
    let resources =
        view.resources.iter().map(|(name, known)| convert::resource(name, &known.resource, known.revision));
    let members = view.members.iter().map(|(id, member)| v1::Member {
        id: id.to_string(),
        name: member.name.clone(),
        peer_address: member.peer_address.clone(),
        admin_state: intent(member.intent).into(),
        weight: member.weight.into(),
        tier: member.tier.into(),
        health: Some(judged(&Judged::default())),
        role: role(member.role).into(),
        version: member.version.clone(),
    });
    v1::GroupSnapshot {
        member: view.member.to_string(),
        revision: view.revision,
        applied: view.applied,
        epoch: view.epoch,
        resources: resources.collect(),
        members: members.collect(),
        document: view.document.to_string(),
        ..Default::default()
    }
}

/// Decodes a full snapshot. Health entries beyond the limit, or for unknown members or resources, are
/// dropped.
///
/// # Errors
///
/// Fails if a field is invalid or the snapshot exceeds a limit.
pub fn read_snapshot(snapshot: &v1::GroupSnapshot) -> Result<Snapshot, ConvertError> {
    ReportedConfig::default().read(snapshot)
}

/// Decodes a snapshot whose config has already been applied to `config`.
pub(super) fn read_rest(
    snapshot: &v1::GroupSnapshot,
    config: &ReportedConfig,
) -> Result<Snapshot, ConvertError> {
    let (resources, document) = (config.resources.clone(), config.document.clone());
    if snapshot.members.len() > MEMBERS_MAX {
        return Err(ConvertError::TooMany {
            what: "agents",
            found: snapshot.members.len(),
            max: MEMBERS_MAX,
        });
    }
    let long = |member: &v1::Member| {
        [&member.name, &member.peer_address, &member.version].into_iter().any(|text| text.len() > TEXT_MAX)
    };
    if snapshot.members.iter().any(long) {
        return Err(ConvertError::TooLong { what: "an agent's name, address or version", max: TEXT_MAX });
    }
    let mut members = BTreeMap::new();
    for member in &snapshot.members {
        let weight = u16::try_from(member.weight).map_err(|_| ConvertError::Weight(member.weight))?;
        let read = SnapshotMember {
            name: member.name.clone(),
            peer_address: member.peer_address.clone(),
            intent: read_intent(member.admin_state)?,
            weight,
            tier: u8::try_from(member.tier).map_err(|_| ConvertError::Tier(member.tier))?,
            verdict: read_short(member.health.as_ref())?,
            role: read_role(member.role)?,
            version: member.version.clone(),
        };
        members.insert(member.id.parse()?, read);
    }
    let (own, others): (Vec<_>, Vec<_>) =
        snapshot.health.iter().partition(|verdict| verdict.agent_id == snapshot.member);
    let mut verdicts = BTreeMap::new();
    for verdict in own.into_iter().chain(others).take(VERDICTS_MAX) {
        let (member, resource) = (verdict.agent_id.parse()?, verdict.resource.parse()?);
        if members.contains_key(&member) && resources.contains_key(&resource) {
            verdicts.insert((member, resource), read_short(verdict.health.as_ref())?);
        }
    }
    let mut own = snapshot.self_.clone().unwrap_or_default();
    own.recovering_resources.truncate(RESOURCES_MAX);
    own.recovering_resources.sort_unstable();
    own.recovering_resources.dedup();
    own.recovering_resources
        .retain(|name| name.parse::<Name>().is_ok_and(|name| resources.contains_key(&name)));
    let ids = |ids: &[String]| ids.iter().take(MEMBERS_MAX).map(|id| id.parse()).collect::<Result<_, _>>();
    let hears = snapshot.reachability.as_ref().map(|witness| ids(&witness.reachable_peers));
    let ended = snapshot.reachability.as_ref().map(|witness| ids(&witness.exited_peers));
    let mut trouble = snapshot.error.clone();
    cut(&mut trouble);
    Ok(Snapshot {
        member: read_agent(&snapshot.member)?.ok_or(ConvertError::Missing("member"))?,
        revision: snapshot.revision,
        leader: read_agent(&snapshot.leader)?,
        term: snapshot.term,
        quorum: snapshot.quorum,
        applied: snapshot.applied,
        trouble,
        epoch: snapshot.epoch,
        resources,
        members,
        verdicts,
        document,
        vitals: read_vitals(&own)?,
        own,
        hears: hears.transpose()?,
        ended: ended.transpose()?.unwrap_or_default(),
        secrets: snapshot
            .secrets
            .iter()
            .filter(|secret| is_short(secret))
            .take(SECRETS_MAX)
            .cloned()
            .collect(),
    })
}

fn is_short(secret: &v1::SecretInfo) -> bool {
    [&secret.name, &secret.author, &secret.sealed_for].into_iter().all(|text| text.len() <= TEXT_MAX)
        && secret.policy.as_ref().is_none_or(is_bounded)
}

fn read_short(judged: Option<&v1::Health>) -> Result<Judged, ConvertError> {
    let mut judged = read_judged(judged)?;
    cut(&mut judged.detail);
    Ok(judged)
}

/// Truncates `text` to [`MAX_MESSAGE_LEN`] and releases the excess capacity.
pub(super) fn cut(text: &mut String) {
    if text.len() > SENTENCE_MAX {
        text.truncate(text.floor_char_boundary(SENTENCE_MAX));
        text.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use warren_core::state::{Change, Command, GroupState, Proposal, RequestId, VerdictChange};

    use super::*;

    fn state() -> GroupState {
        let mut state = GroupState::default();
        let member = AgentId::from_random(7);
        let (name, resource) = ("db".parse::<Name>().unwrap(), "db.corp:5432".parse().unwrap());
        let resource = Resource { description: "main".into(), ..Resource::new(resource) };
        let commands = [
            Command::Join {
                member,
                name: "a".into(),
                peer_address: "10.0.0.1:7400".into(),
                version: "0.1".into(),
            },
            Command::Config {
                expected: None,
                change: Change::CreateResource { name: name.clone(), resource },
            },
            Command::Verdicts {
                changes: vec![VerdictChange {
                    member,
                    resource: Some(name),
                    verdict: Verdict::Down,
                    detail: "refused".into(),
                }],
            },
        ];
        for (number, command) in commands.into_iter().enumerate() {
            let request = RequestId(number as u128);
            state.apply(&Proposal { request, author: "t".into(), through: None, at_ms: 9, command }).unwrap();
        }
        state
    }

    #[test]
    fn a_view_reads_back_what_was_written() {
        let me = AgentId::from_random(7);
        let view = GroupView {
            me,
            state: Arc::new(state()),
            leader: Some(me),
            term: 3,
            quorum: true,
            roles: BTreeMap::from([(me, Role::Voter)]),
            hears: BTreeSet::from([AgentId::from_random(8)]),
            ended: BTreeSet::from([AgentId::from_random(9)]),
            last_log: 9,
            committed: 9,
            applied: 8,
            trouble: "".into(),
            epoch: 1,
        };
        let mut own = v1::SelfReport { sessions: 4, ..Default::default() };
        let mut vitals = Vitals::default();
        vitals.read(warren_core::vitals::Vital::Files, 99, 100, 7);
        convert::tell_vitals(&mut own, &vitals);
        let read = read_snapshot(&snapshot(&view, own.clone())).unwrap();
        assert_eq!(
            (read.member, read.leader, read.term, read.quorum, read.applied),
            (me, Some(me), 3, true, 8)
        );
        let db: Name = "db".parse().unwrap();
        assert_eq!(read.resources[&db].resource, view.state.config.resources[&db]);
        assert_eq!(read.resource_verdict(me, &db), Verdict::Down);
        assert_eq!(read.members[&me].role, Some(Role::Voter));
        assert_eq!((read.revision, read.own, read.vitals), (1, own, vitals));
        assert_eq!((read.hears, read.ended), (Some(view.hears), view.ended));
        assert_eq!(warren_core::config::GroupConfig::parse("t", &read.document).unwrap(), view.state.config);
    }

    #[test]
    fn what_lasts_of_a_view_reads_back() {
        let me = AgentId::from_random(7);
        let roles = BTreeMap::from([(me, Role::Voter)]);
        let view = GroupView { roles, applied: 8, epoch: 1, ..GroupView::new(me, Arc::new(state())) };
        let mut told = read_snapshot(&snapshot(&view, Default::default())).unwrap();
        told.members.get_mut(&me).unwrap().verdict = Judged::default();
        let kept = read_snapshot(&lasting(&told)).unwrap();
        assert_eq!((&kept.resources, &kept.document), (&told.resources, &told.document));
        assert_eq!((&kept.members, kept.voters()), (&told.members, BTreeSet::from([me])));
        assert_eq!((kept.epoch, kept.applied, kept.revision), (1, 8, 1));
    }

    #[test]
    fn a_snapshot_beyond_a_groups_bounds_is_refused() {
        let resources = vec![v1::Resource::default(); RESOURCES_MAX + 1];
        let members = vec![v1::Member::default(); MEMBERS_MAX + 1];
        let long = vec![v1::Member { name: "a".repeat(TEXT_MAX + 1), ..Default::default() }];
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
                v1::GroupSnapshot { document: "a".repeat(DOCUMENT_MAX + 1), ..Default::default() },
                "the config exceeds the limit of 8388608 bytes",
            ),
        ];
        for (wire, expected) in table {
            let refused = read_snapshot(&wire).unwrap_err().to_string();
            assert!(refused.contains(expected), "{refused}");
        }
    }

    /// A malicious agent can invent health entries for other members, but they must not displace its own.
    #[test]
    fn of_verdicts_the_speakers_own_are_taken_first_and_the_rest_up_to_a_bound() {
        let (me, other) = (AgentId::from_random(7), AgentId::from_random(8));
        let view = GroupView::new(me, Arc::new(state()));
        let mut wire = snapshot(&view, Default::default());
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
            read_snapshot(wire).unwrap().verdicts.into_keys().map(|(member, _)| member).collect()
        };
        assert_eq!(keys(&wire), BTreeSet::from([me, other]).into_iter().collect::<Vec<_>>());
        wire.health = vec![unnamed[0].clone(); VERDICTS_MAX];
        wire.health.extend([of(other, "db"), own.clone()]);
        assert_eq!(keys(&wire), [me], "the other one's comes too late");
    }

    #[test]
    fn long_texts_of_a_snapshot_are_cut() {
        let view = GroupView::new(AgentId::from_random(7), Arc::new(state()));
        let (mut wire, long) = (snapshot(&view, Default::default()), "é".repeat(SENTENCE_MAX));
        wire.error.clone_from(&long);
        wire.resources[0].description.clone_from(&long);
        wire.health[0].health.as_mut().unwrap().message.clone_from(&long);
        wire.members[0].health.as_mut().unwrap().message = long;
        let read = read_snapshot(&wire).unwrap();
        let resource = read.resources.values().next().unwrap();
        let member = read.members.values().next().unwrap();
        let verdict = read.verdicts.values().next().unwrap();
        let texts = [&read.trouble, &resource.resource.description, &member.verdict.detail, &verdict.detail];
        assert_eq!(texts.map(String::len), [SENTENCE_MAX; 4]);
    }

    #[test]
    fn an_unknown_member_id_is_refused() {
        let wire = v1::GroupSnapshot { member: "bob".into(), ..Default::default() };
        assert!(read_snapshot(&wire).unwrap_err().to_string().contains("`bob` is not an agent ID"));
    }
}
