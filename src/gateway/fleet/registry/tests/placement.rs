//! However tunnels are placed on three gateways, each of them routes as a single gateway would.

use proptest::prelude::*;
use warren_core::{
    config::{Policy, Resource},
    group::{
        signed_config::{MemberSettings, testing},
        state::{HealthRecord, MemberAdminState},
    },
};

use super::*;

const GATEWAYS: usize = 3;

#[derive(Debug, Clone)]
struct PlacedAgent {
    /// Whether it has a tunnel to each gateway.
    tunnels: [bool; GATEWAYS],
    settings: MemberSettings,
    is_target_down: bool,
}

fn any_agent() -> impl Strategy<Value = PlacedAgent> {
    let admin_state =
        prop_oneof![5 => Just(MemberAdminState::Enabled), 1 => Just(MemberAdminState::Draining)];
    (
        any::<[bool; GATEWAYS]>(),
        admin_state,
        1..200_u16,
        0..2_u8,
        proptest::bool::weighted(0.2),
    )
        .prop_map(
            |(tunnels, admin_state, weight, tier, is_target_down)| PlacedAgent {
                tunnels,
                settings: MemberSettings {
                    admin_state,
                    weight,
                    tier,
                    drain: None,
                },
                is_target_down,
            },
        )
}

/// Returns a gateway to which the agents that `is_here` selects have connected and reported.
async fn start_gateway(
    agents: &[PlacedAgent],
    policy: Policy,
    is_here: impl Fn(&PlacedAgent) -> bool,
) -> (Registry, Vec<ConnectedAgent>) {
    let numbers: Vec<u64> = (1..=agents.len() as u64).collect();
    let resource = Resource {
        policy,
        ..Resource::new("db.corp:5432".parse().unwrap())
    };
    let settings = (1..)
        .zip(agents)
        .map(|(number, agent)| Setting::Agent(test_agent_id(number), agent.settings));
    let group = group_at(1, &numbers, &[]).with(
        settings
            .chain([testing::resource(name("db"), resource)])
            .collect(),
    );
    let registry = Registry::default();
    registry.set_routing_inputs(test_group_id(), group.inputs());
    let mut connected = Vec::new();
    for (number, agent) in (1..).zip(agents).filter(|(_, agent)| is_here(agent)) {
        let mut snapshot = Snapshot {
            member: test_agent_id(number),
            ..group.snapshot.clone()
        };
        if agent.is_target_down {
            let down = HealthRecord {
                status: HealthState::Down,
                ..Default::default()
            };
            snapshot
                .resource_health
                .insert((snapshot.member, name("db")), down);
        }
        let one = connect_agent(&registry, number, echo_handler).await;
        registry.apply_snapshot(&one.tunnel, snapshot);
        connected.push(one);
    }
    (registry, connected)
}

pub(super) fn published_agents(registry: &Registry) -> BTreeMap<AgentId, RemoteAgent> {
    let observed = registry.observe_group(test_group_id()).unwrap();
    describe_local_agents(&observed, &evaluate_group(&observed, &Default::default()))
}

/// Returns the agents that a session may go to. Peers decline those that have no tunnel anywhere.
fn allowed_agents(
    registry: &Registry,
    policy: Policy,
    tried: &[AgentId],
    offline: &[AgentId],
) -> Vec<AgentId> {
    let resource = name("db");
    let mut declined = Vec::new();
    loop {
        let request = RouteRequest {
            tried,
            may_forward: true,
            declined: &declined,
            ..RouteRequest::new(&resource, 7)
        };
        let routed =
            registry
                .get_or_create_group(test_group_id())
                .route(request, 1, Instant::now());
        let RouteResult::Agent(chosen) = routed else {
            return Vec::new();
        };
        if offline.contains(&chosen.session.agent) {
            declined.push(chosen.session.agent);
            continue;
        }
        let mut allowed = chosen.plan.choices;
        allowed.retain(|agent| !offline.contains(agent));
        if !matches!(policy, Policy::Sticky | Policy::ActiveStandby) {
            allowed.sort();
        }
        return allowed;
    }
}

async fn compare_with_one_gateway(agents: &[PlacedAgent], policy: Policy) {
    let is_online = |agent: &PlacedAgent| agent.tunnels.contains(&true);
    let offline = (1..).zip(agents).filter(|(_, agent)| !is_online(agent));
    let offline: Vec<_> = offline.map(|(number, _)| test_agent_id(number)).collect();
    let (single, _tunnels) = start_gateway(agents, policy, is_online).await;
    single.confirm_peer_reports();
    let mut gateways = Vec::new();
    for index in 0..GATEWAYS {
        gateways.push(start_gateway(agents, policy, |agent| agent.tunnels[index]).await);
    }
    let published: Vec<_> = gateways
        .iter()
        .map(|(registry, _)| published_agents(registry))
        .collect();
    for (index, (registry, _)) in gateways.iter().enumerate() {
        let of_peers = published
            .iter()
            .enumerate()
            .filter(|(peer, _)| *peer != index);
        let at_peers = of_peers.flat_map(|(_, agents)| agents.clone()).collect();
        registry.set_peer_reports(
            test_group_id(),
            PeerGroupReports {
                agents: at_peers,
                ..Default::default()
            },
        );
        registry.confirm_peer_reports();
        // The first attempt, and each retry.
        let mut tried = Vec::new();
        loop {
            let expected = allowed_agents(&single, policy, &tried, &offline);
            assert_eq!(
                allowed_agents(registry, policy, &tried, &offline),
                expected,
                "gateway {index}, after {tried:?}"
            );
            let Some(first) = expected.first() else { break };
            tried.push(*first);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn every_gateway_allows_the_same_agents_as_a_single_one(
        agents in proptest::collection::vec(any_agent(), 1..5),
        policy in proptest::sample::select([&Policy::BALANCING[..], &[Policy::ActiveStandby]].concat()),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(compare_with_one_gateway(&agents, policy));
    }
}
