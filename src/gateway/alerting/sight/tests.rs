use std::{sync::Arc, time::Instant};

use warren_core::state::Judged as Said;
use warren_proxy::{
    registry::{MemberObserved, TunnelObserved, judge},
    testing::snapshot,
};
use warren_store::testing::{agent, group, name};

use warren_api::convert::SnapshotMember;

use super::*;

const LATER_MS: u64 = RETURN_MS * 2;

/// An evaluator and a group of three agents, some of which are connected to this gateway.
struct Scene {
    eyes: Eyes,
    view: Snapshot,
    here: Vec<u64>,
    stopped: Vec<u64>,
}

impl Scene {
    fn new() -> Self {
        let mut scene = Self {
            eyes: Eyes::new(0, 400),
            view: snapshot(1, &[1, 2, 3], &["db", "web"]),
            here: vec![1, 2, 3],
            stopped: Vec::new(),
        };
        assert_eq!(scene.look(0), Seen::Here(Vec::new()));
        scene
    }

    fn look(&mut self, now_ms: u64) -> Seen {
        let tunnel = || TunnelObserved {
            slot: 0,
            since: Instant::now(),
            liveness: warren_tunnel::Liveness::Alive,
            rtt: None,
            draining: false,
        };
        let member = |number: u64| {
            let tunnels = if self.here.contains(&number) { vec![tunnel()] } else { Vec::new() };
            let stopped = self.stopped.contains(&number);
            let snapshot = Some(Arc::new(self.view.clone()));
            (agent(number), MemberObserved { tunnels, snapshot, stopped, ..Default::default() })
        };
        let members = if self.here.is_empty() && self.eyes.came.is_empty() {
            BTreeMap::new()
        } else {
            (1..=3).map(member).collect()
        };
        let group = GroupObserved {
            group: group(),
            label: "site".into(),
            view: Some(Arc::new(self.view.clone())),
            members,
        };
        let judgement = judge(Some(&group).filter(|group| !group.members.is_empty()), &[]);
        let standing = Standing { judgement, since_ms: 0, members_since_ms: BTreeMap::new() };
        self.eyes.look(&group, &standing, &BTreeMap::new(), |id| id == agent(9), now_ms)
    }
}

fn keys(troubles: &[Trouble]) -> Vec<String> {
    troubles.iter().map(|trouble| format!("{} {}", trouble.what.as_str(), trouble.name)).collect()
}

fn here(seen: Seen) -> Vec<Trouble> {
    let Seen::Here(troubles) = seen else { panic!("{seen:?}") };
    troubles
}

#[test]
fn a_member_without_a_tunnel_is_lost_unless_people_took_it_out() {
    let mut scene = Scene::new();
    scene.here = vec![1, 2];
    assert_eq!(keys(&here(scene.look(1))), ["agent_not_responding a3"]);
    scene.stopped = vec![3];
    assert!(here(scene.look(1))[0].expected, "the agent shut down gracefully");
    for intent in [Intent::Draining, Intent::Disabled] {
        scene.view.members.get_mut(&agent(3)).unwrap().intent = intent;
        assert_eq!(here(scene.look(1)), []);
    }
    // A revoked agent that the group has not removed yet.
    let member = scene.view.members.remove(&agent(3)).unwrap();
    scene.view.members.insert(agent(9), SnapshotMember { intent: Intent::Enabled, ..member });
    assert_eq!(here(scene.look(1)), []);
}

#[test]
fn a_group_without_members_is_down_and_one_that_people_took_out_is_not() {
    let mut scene = Scene::new();
    scene.here = Vec::new();
    let Seen::NotHere(troubles) = scene.look(1) else { panic!() };
    assert_eq!(
        keys(&troubles),
        ["agent_not_responding a1", "agent_not_responding a2", "agent_not_responding a3", "group_down site"]
    );
    scene.view.members.values_mut().for_each(|member| member.intent = Intent::Disabled);
    assert_eq!(scene.look(1), Seen::Unknown);
}

#[test]
fn a_target_that_no_member_reaches_is_told_with_its_reason() {
    let mut scene = Scene::new();
    let down = |detail: &str| Said { verdict: Verdict::Down, detail: detail.into(), ..Said::default() };
    scene.view.verdicts =
        [1, 2].map(|number| ((agent(number), name("db")), down("refused\r\nBcc: x"))).into();
    assert!(
        !keys(&here(scene.look(1))).contains(&"resource_down db".to_owned()),
        "one agent still reaches the target"
    );
    scene.view.verdicts.insert((agent(3), name("db")), down("refused\r\nBcc: x"));
    let troubles = here(scene.look(1));
    assert_eq!(keys(&troubles), ["resource_down db"]);
    assert_eq!(troubles[0].reason, "refused  Bcc: x", "line breaks are replaced");
    scene.view.quorum = false;
    assert_eq!(keys(&here(scene.look(1))), ["no_quorum site", "resource_down db"]);
}

#[test]
fn after_a_restart_members_have_time_to_come_back() {
    let view = snapshot(1, &[1, 2, 3], &[]);
    let mut scene = Scene { eyes: Eyes::new(0, 400), view, here: Vec::new(), stopped: Vec::new() };
    assert_eq!(scene.look(1_000), Seen::Unknown);
    scene.here = vec![1];
    assert_eq!(scene.look(2_000), Seen::Unknown);
    assert_eq!(keys(&here(scene.look(LATER_MS))), ["agent_not_responding a2", "agent_not_responding a3"]);
    scene.eyes = Eyes::new(0, 400);
    scene.here = Vec::new();
    let Seen::NotHere(troubles) = scene.look(LATER_MS) else { panic!("expected a disconnected group") };
    assert_eq!(troubles.len(), 4);
}

#[test]
fn a_certificate_that_is_not_renewed_in_time_is_told() {
    let mut scene = Scene::new();
    scene.view.own.certificate_expires_s = 1_101;
    assert_eq!(here(scene.look(1_000_000)), []);
    scene.view.own.certificate_expires_s = 1_099;
    let troubles = here(scene.look(1_000_000));
    assert_eq!(keys(&troubles)[0], "certificate_expiring a1");
    assert_eq!(troubles[0].reason, "valid until 1970-01-01 00:18:19 UTC");
}

#[test]
fn gateways_agree_on_what_all_of_them_see() {
    let lost = |id: &str, expected| Trouble {
        what: What::AgentNotResponding,
        id: id.into(),
        name: id.into(),
        reason: String::new(),
        expected,
    };
    let [one, two] = [vec![lost("a", false), lost("b", false)], vec![lost("b", true), lost("c", false)]];
    assert_eq!(agreed([&one, &two].into_iter()), Some(vec![lost("b", true)]));
    assert_eq!(agreed([&one, &Vec::new()].into_iter()), Some(Vec::new()), "one gateway observes no alerts");
    assert_eq!(agreed(std::iter::empty()), None);
}

#[test]
fn deleted_resource_is_not_reported_as_recovered() {
    let mut scene = Scene::new();
    let down = || Said { verdict: Verdict::Down, ..Said::default() };
    scene.view.verdicts = [1, 2, 3].map(|number| ((agent(number), name("db")), down())).into();
    let alert = here(scene.look(1)).remove(0);
    assert_eq!(resolution(&alert, &scene.view, |_| false), Resolution::Recovered);
    Arc::make_mut(&mut scene.view.resources).remove(&name("db"));
    assert_eq!(here(scene.look(1)), []);
    let ended = resolution(&alert, &scene.view, |_| false);
    assert_eq!(alert.describe_resolution(ended), "resource db was deleted");
}

#[test]
fn removed_or_disabled_agent_is_not_reported_as_recovered() {
    let mut scene = Scene::new();
    scene.here = vec![1, 2];
    let alert = here(scene.look(1)).remove(0);
    assert_eq!(resolution(&alert, &scene.view, |_| false), Resolution::Recovered);
    assert_eq!(resolution(&alert, &scene.view, |id| id == agent(3)), Resolution::Removed);
    scene.view.members.get_mut(&agent(3)).unwrap().intent = Intent::Disabled;
    assert_eq!(resolution(&alert, &scene.view, |_| false), Resolution::OutOfService);
    scene.view.members.remove(&agent(3));
    assert_eq!(resolution(&alert, &scene.view, |_| false), Resolution::Removed);
}
