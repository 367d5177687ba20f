//! Evaluates the health of a group and its agents for status displays, metrics and alerts.

use std::collections::{BTreeMap, BTreeSet};

use warren_api::convert::Snapshot;
use warren_core::{
    id::{AgentId, Name},
    state::Verdict,
    status::{
        GroupFacts, GroupHealth, GroupJudged, Judged, MemberFacts, MemberStatus, Since, Witness, judge_group,
        judge_member,
    },
    view::Role,
};

use super::{GroupObserved, MemberObserved, observed::count};

/// How long an evaluation may be reused, in milliseconds. The gateway evaluates each group once a second.
const LATELY_MS: u64 = 2_000;

type Members = BTreeMap<AgentId, MemberObserved>;

/// The health of a group and of each of its agents.
#[derive(Debug, Clone)]
pub struct Judgement {
    pub group: GroupJudged,
    /// Covers all members, connected agents and enrolled agents.
    pub members: BTreeMap<AgentId, Judged<MemberStatus>>,
    /// Each agent's reachability, as its peers report it.
    pub witness: BTreeMap<AgentId, Witness>,
}

/// A health evaluation, and when each status last changed, in milliseconds since the Unix epoch.
#[derive(Debug, Clone)]
pub struct Standing {
    pub judgement: Judgement,
    pub since_ms: u64,
    pub members_since_ms: BTreeMap<AgentId, u64>,
}

/// Evaluates a group's health from what the gateway observes. `enrolled` lists its enrolled, unrevoked
/// agents.
pub fn judge(observed: Option<&GroupObserved>, enrolled: &[AgentId]) -> Judgement {
    let view = observed.and_then(|observed| observed.view.as_deref());
    let seen = observed.map(|observed| &observed.members);
    let mut ids: BTreeSet<AgentId> = enrolled.iter().copied().collect();
    ids.extend(view.iter().flat_map(|view| view.members.keys()));
    ids.extend(seen.iter().flat_map(|seen| seen.keys()));
    let missed = view.map(|view| missed(view, seen)).unwrap_or_default();
    let judged: BTreeMap<_, _> = ids
        .into_iter()
        .map(|id| {
            let missed = missed.get(&id).copied().unwrap_or_default();
            let facts = facts(view, seen, missed, id);
            let judged = judge_member(&facts);
            (id, (facts, judged))
        })
        .collect();
    let serves = |id: &AgentId| judged.get(id).is_some_and(|(_, judged)| judged.status.serves());
    let (resources_lost, resources_thin) = view.map_or((0, 0), |view| unreached(view, serves));
    let facts = GroupFacts {
        members: judged.values().map(|(facts, judged)| (facts.clone(), judged.status)).collect(),
        known: view.is_some(),
        quorum: view.is_some_and(|view| view.quorum),
        resources_lost,
        resources_thin,
    };
    let group = judge_group(&facts);
    let witness = judged.iter().map(|(id, (facts, _))| (*id, facts.witness)).collect();
    Judgement { group, members: judged.into_iter().map(|(id, (_, judged))| (id, judged)).collect(), witness }
}

fn facts(
    view: Option<&Snapshot>,
    members: Option<&Members>,
    resources_down: u32,
    id: AgentId,
) -> MemberFacts {
    let seen = members.and_then(|members| members.get(&id));
    let member = view.and_then(|view| view.members.get(&id));
    let tunnels = seen.map_or(0, |seen| count(seen.tunnels.iter()));
    let applied = seen.and_then(|seen| seen.snapshot.as_ref()).map(|snapshot| snapshot.revision);
    MemberFacts {
        intent: member.map(|member| member.intent),
        tunnels_serving: seen.map_or(0, MemberObserved::serving_tunnels),
        tunnels,
        draining: seen.is_some_and(|seen| seen.tunnels.iter().any(|tunnel| tunnel.draining)),
        drilled: seen.is_some_and(|seen| seen.drilled),
        verdict: member.map_or(Verdict::Up, |member| member.verdict.verdict),
        witness: if member.is_some() { witness(members, id) } else { Witness::default() },
        vitals: seen.and_then(|seen| seen.snapshot.as_ref()).map(|own| own.vitals).unwrap_or_default(),
        resources_down,
        behind: match (view, applied) {
            (Some(view), Some(applied)) => view.revision.saturating_sub(applied),
            _ => 0,
        },
        voter: member.is_some_and(|member| member.role == Some(Role::Voter)),
        trouble: seen
            .and_then(|seen| seen.snapshot.as_ref())
            .map_or_else(String::new, |snapshot| snapshot.trouble.clone()),
    }
}

/// Summarizes what the other connected agents report about agent `id`.
fn witness(members: Option<&Members>, id: AgentId) -> Witness {
    let others =
        members.into_iter().flatten().filter(|(other, seen)| **other != id && seen.serving_tunnels() > 0);
    let words = others.filter_map(|(_, seen)| {
        let own = seen.snapshot.as_deref()?;
        Some((own.hears.as_ref()?, &own.ended))
    });
    words.fold(Witness::default(), |sum, (hears, ended)| Witness {
        heard_by: sum.heard_by + u32::from(hears.contains(&id)),
        asked: sum.asked + 1,
        ended: sum.ended + u32::from(ended.contains(&id)),
    })
}

/// Returns each resource that is down for some agents, with those agents.
fn downs(view: &Snapshot) -> BTreeMap<&Name, BTreeSet<AgentId>> {
    let mut downs: BTreeMap<&Name, BTreeSet<AgentId>> = BTreeMap::new();
    let down = view.verdicts.iter().filter(|(_, judged)| judged.verdict == Verdict::Down);
    for ((member, resource), _) in down.filter(|((_, resource), _)| view.resources.contains_key(resource)) {
        downs.entry(resource).or_default().insert(*member);
    }
    downs
}

/// Counts, for each agent, the resources that are down for it but that another serving agent reaches. If no
/// agent reaches a target, the target is at fault. All agents are counted in one pass, because a group may
/// have very many health entries.
fn missed(view: &Snapshot, seen: Option<&Members>) -> BTreeMap<AgentId, u32> {
    let serving = seen.into_iter().flatten().filter(|(_, member)| member.serving_tunnels() > 0);
    let serving: BTreeSet<AgentId> = serving.map(|(id, _)| *id).collect();
    let mut without: BTreeMap<&Name, usize> = BTreeMap::new();
    for ((member, resource), judged) in &view.verdicts {
        if judged.verdict != Verdict::Up && serving.contains(member) {
            *without.entry(resource).or_default() += 1;
        }
    }
    let reached = |resource: &Name| without.get(resource).copied().unwrap_or_default() < serving.len();
    let mut missed = BTreeMap::new();
    for (_, down) in downs(view).into_iter().filter(|(resource, _)| reached(resource)) {
        for member in down {
            *missed.entry(member).or_default() += 1;
        }
    }
    missed
}

/// Counts the resources that no serving agent reaches, and those that only one of several reaches.
fn unreached(view: &Snapshot, serves: impl Fn(&AgentId) -> bool) -> (u32, u32) {
    let serving: BTreeSet<AgentId> = view.members.keys().copied().filter(serves).collect();
    let left = |down: &BTreeSet<AgentId>| serving.difference(down).count();
    let downs = downs(view);
    let with = |many: usize| count(downs.values().filter(|down| serving.len() > many && left(down) == many));
    (with(0), with(1))
}

/// What the gateway remembers between health evaluations of a group.
#[derive(Debug, Default)]
pub(super) struct Stand {
    /// The enrolled, unrevoked agents and their names, as last read from the store.
    pub(super) enrolled: BTreeMap<AgentId, Name>,
    /// The latest result, its time in milliseconds, and the number of enrolled agents at that time.
    latest: Option<(GroupJudged, u64, usize)>,
    group: Since<GroupHealth>,
    members: BTreeMap<AgentId, Since<MemberStatus>>,
}

impl Stand {
    pub(super) fn lately(&self, enrolled: usize, now_ms: u64) -> Option<GroupJudged> {
        let (judged, at_ms, counted) = self.latest?;
        (counted == enrolled && now_ms.abs_diff(at_ms) <= LATELY_MS).then_some(judged)
    }

    pub(super) fn note(&mut self, judgement: Judgement, now_ms: u64) -> Standing {
        self.latest = Some((judgement.group, now_ms, self.enrolled.len()));
        self.members.retain(|id, _| judgement.members.contains_key(id));
        let since_ms = self.group.note(&judgement.group.status, now_ms);
        let members = judgement.members.iter().map(|(id, judged)| {
            let since = self.members.entry(*id).or_default();
            (*id, since.note(&judged.status, now_ms))
        });
        Standing { since_ms, members_since_ms: members.collect(), judgement }
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Instant};

    use warren_core::state::Judged as ReportedHealth;
    use warren_store::testing::{agent, group, name};
    use warren_tunnel::Liveness;

    use super::*;
    use crate::{registry::TunnelObserved, testing::snapshot};

    fn tunnel() -> TunnelObserved {
        TunnelObserved {
            slot: 0,
            since: Instant::now(),
            liveness: Liveness::Alive,
            rtt: None,
            draining: false,
        }
    }

    fn observed(view: Snapshot, members: [(bool, Option<&[u64]>); 3]) -> GroupObserved {
        let view = Arc::new(view);
        let member = |(connected, hears): (bool, Option<&[u64]>)| {
            let hears = hears.map(|hears| hears.iter().copied().map(agent).collect());
            let tunnels = if connected { vec![tunnel()] } else { Vec::new() };
            let snapshot = Snapshot { hears, ..(*view).clone() };
            MemberObserved { tunnels, snapshot: Some(Arc::new(snapshot)), ..Default::default() }
        };
        let members = (1..).map(agent).zip(members.map(member)).collect();
        GroupObserved { group: group(), label: "site".into(), view: Some(view), members }
    }

    /// Returns the status of the first two of three agents, given each one's health for a resource. The third
    /// agent is disconnected.
    fn status(said: [Verdict; 3]) -> [MemberStatus; 2] {
        let mut view = snapshot(1, &[1, 2, 3], &["db"]);
        for (number, verdict) in (1..).zip(said) {
            view.verdicts
                .insert((agent(number), name("db")), ReportedHealth { verdict, ..ReportedHealth::default() });
        }
        let observed = observed(view, [(true, None), (true, None), (false, None)]);
        let judgement = judge(Some(&observed), &[]);
        [1, 2].map(|number| judgement.members[&agent(number)].status)
    }

    #[test]
    fn those_who_are_left_tell_whether_a_silent_member_lives() {
        let told = |members| {
            let judgement = judge(Some(&observed(snapshot(1, &[1, 2, 3], &[]), members)), &[]);
            judgement.members[&agent(3)].clone()
        };
        let table: [(_, &str); 4] = [
            ([(true, Some(&[2][..])), (true, Some(&[1])), (false, None)], "unreachable from 2 peers"),
            ([(true, Some(&[2, 3])), (true, Some(&[1])), (false, None)], "reachable from 1 of 2 peers"),
            // The report of an agent without a tunnel is stale and does not count.
            ([(false, Some(&[2, 3])), (true, Some(&[1])), (false, None)], "unreachable from 1 peer"),
            ([(true, None), (true, None), (false, None)], "no peers are available"),
        ];
        for (members, expected) in table {
            let told = told(members);
            assert_eq!(told.status, MemberStatus::NoResponse);
            assert!(told.reason.contains(expected), "{} {expected}", told.reason);
        }
        let cut_off = told([(true, Some(&[2])), (true, Some(&[1])), (true, Some(&[]))]);
        assert_eq!(cut_off.status, MemberStatus::Degraded, "{}", cut_off.reason);
    }

    #[test]
    fn a_resource_on_one_member_is_a_risk_and_on_none_a_loss() {
        let of = |down: &[u64]| {
            let mut view = snapshot(1, &[1, 2, 3], &["db"]);
            for number in down {
                let said = ReportedHealth { verdict: Verdict::Down, ..ReportedHealth::default() };
                view.verdicts.insert((agent(*number), name("db")), said);
            }
            judge(Some(&observed(view, [(true, None); 3])), &[]).group.why.as_str()
        };
        assert_eq!(of(&[1]), "all_agents_serving");
        assert_eq!(of(&[1, 2]), "resources_at_risk");
        assert_eq!(of(&[1, 2, 3]), "resources_unreachable");
    }

    #[test]
    fn a_standing_has_its_time() {
        let mut stand = Stand::default();
        let mut at = |connected: bool, now_ms| {
            let members = [(true, None), (true, None), (connected, None)];
            let observed = observed(snapshot(1, &[1, 2, 3], &[]), members);
            let standing = stand.note(judge(Some(&observed), &[]), now_ms);
            (standing.since_ms, standing.members_since_ms[&agent(3)], standing.members_since_ms[&agent(1)])
        };
        assert_eq!(at(true, 10), (10, 10, 10));
        assert_eq!(at(true, 20), (10, 10, 10));
        assert_eq!(at(false, 30), (30, 30, 10));
        assert_eq!(at(false, 40), (30, 30, 10));
    }

    #[test]
    fn a_judgement_is_used_again_while_it_is_young_and_of_as_many_agents() {
        let mut stand = Stand::default();
        assert_eq!(stand.lately(0, 0), None);
        let judged = stand.note(judge(None, &[]), 5_000).judgement.group;
        assert_eq!(stand.lately(0, 7_000), Some(judged));
        assert_eq!([stand.lately(0, 7_001), stand.lately(0, 0), stand.lately(1, 5_000)], [None; 3]);
    }

    #[test]
    fn a_target_that_nobody_reaches_is_not_the_members_fault() {
        use MemberStatus::{Active, Degraded};
        use Verdict::{Down, Suspect, Up};
        assert_eq!(status([Down, Up, Up]), [Degraded, Active]);
        assert_eq!(status([Down, Down, Down]), [Active, Active]);
        // Neither a disconnected agent's stale report nor a suspect result proves that the target is
        // reachable.
        assert_eq!(status([Down, Down, Up]), [Active, Active]);
        assert_eq!(status([Down, Suspect, Down]), [Active, Active]);
    }
}
