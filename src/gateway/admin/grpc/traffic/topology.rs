//! Builds a group's topology: tunnels to gateways, links between agents, and traffic to resources.

use warren_api::{
    convert::string_or_empty,
    time,
    v1::{AgentTunnels, GetTopologyRequest, PeerLink, PeerPath, Topology, TrafficEdge},
};
use warren_core::id::AgentId;
use warren_fleet::registry::{AgentObservation, GroupObservation};
use warren_problem::Problem;
use warren_tunnel::Liveness;

use super::{
    agent_names_in,
    convert::{self, AgentNames},
};
use crate::api::{
    ScopedApi, fanout::unreachable_gateways, pagination::count_u32, scoped_store::ListedGroup,
};

/// Maximum number of peer links from one gateway. Their number grows with the square of the group's
/// size.
const MAX_PEER_LINKS: usize = 4_096;

pub(super) async fn load_topology(
    api: &ScopedApi,
    request: GetTopologyRequest,
) -> Result<Topology, Problem> {
    let group = api.find_group(&request.group).await?;
    let names = agent_names_in(api, &group).await?;

    let observed = api.context.registry.group(group.id);
    let mut topology = Topology {
        edges: local_edges(api, &ListedGroup::from(&group), &names),
        ..local_links(&api.context.gateway.to_string(), observed.as_deref())
    };
    if let Some(fanout) = &api.fanout {
        let failures = api
            .query_all_peers(fanout, &request, |_, peer: Topology| {
                topology.gateways.extend(peer.gateways);
                topology.tunnels.extend(peer.tunnels);
                topology.peer_links.extend(peer.peer_links);
                topology.edges.extend(peer.edges);
            })
            .await?;
        topology.unreachable = unreachable_gateways(failures);
    }

    // Peers respond in any order, and the console must not redraw its diagram for that.
    topology.gateways.sort();
    topology.tunnels.sort_by(|a, b| a.gateway.cmp(&b.gateway));
    topology.edges.sort_by(|a, b| a.gateway.cmp(&b.gateway));
    topology
        .peer_links
        .sort_by(|a, b| (&a.agent_id, &a.peer_id).cmp(&(&b.agent_id, &b.peer_id)));
    topology
        .peer_links
        .dedup_by(|a, b| a.agent_id == b.agent_id && a.peer_id == b.peer_id);
    Ok(topology)
}

/// Returns the group's current traffic through this gateway, by agent and resource.
fn local_edges(api: &ScopedApi, group: &ListedGroup, names: &AgentNames) -> Vec<TrafficEdge> {
    let traffic = api.store.traffic();
    let Some(history) = traffic.group(group) else {
        return Vec::new();
    };
    history
        .edges()
        .map(|(key, current)| TrafficEdge {
            gateway: api.context.gateway.to_string(),
            group: group.label.to_string(),
            agent_id: string_or_empty(key.agent),
            agent_name: key.agent.map(|id| names.get(id)).unwrap_or_default(),
            resource: key.resource.to_string(),
            rates: Some(convert::rates(current, traffic.current_window_s())),
        })
        .collect()
}

/// Returns the tunnels to this gateway, and the peer links that their agents report.
fn local_links(gateway: &str, observed: Option<&GroupObservation>) -> Topology {
    let mut topology = Topology {
        gateways: vec![gateway.to_owned()],
        ..Default::default()
    };
    let Some(observed) = observed else {
        return topology;
    };

    // The agreed view says who is a member. One agent's report cannot add any.
    let members: Vec<AgentId> = observed
        .view
        .iter()
        .flat_map(|view| view.members.keys().copied())
        .collect();
    for (id, agent) in &observed.members {
        let count = count_u32(
            agent
                .tunnels
                .iter()
                .filter(|tunnel| tunnel.liveness == Liveness::Alive),
        );
        if count == 0 {
            continue;
        }

        let rtt = agent.rtt().map(time::duration);
        topology.tunnels.push(AgentTunnels {
            gateway: gateway.to_owned(),
            agent_id: id.to_string(),
            count,
            rtt,
        });

        let peers = members.iter().filter(|peer| *peer != id);
        let remaining = MAX_PEER_LINKS - topology.peer_links.len();
        for peer in peers.take(remaining) {
            if let Some(path) = reported_path(agent, *peer) {
                topology.peer_links.push(PeerLink {
                    agent_id: id.to_string(),
                    peer_id: peer.to_string(),
                    path: path.into(),
                });
            }
        }
    }
    topology
}

/// Returns how an agent reaches `peer`, or `None` if the agent has not reported yet.
fn reported_path(agent: &AgentObservation, peer: AgentId) -> Option<PeerPath> {
    let report = agent.snapshot.as_deref()?;
    Some(if !report.reachable_peers.as_ref()?.contains(&peer) {
        PeerPath::Down
    } else if report.self_report.relayed_peers.contains(&peer.to_string()) {
        PeerPath::Relayed
    } else {
        PeerPath::Direct
    })
}
