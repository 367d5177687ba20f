//! The `Traffic` service: current rates, history and topology, added up over all gateways.
//!
//! Histories can be added up because their steps are aligned to the wall clock. Only users with
//! global scope get the gateway-wide total. For anyone else, a response sums the groups in their
//! scope.

use tonic::{Request, Response};
use warren_api::{
    time,
    v1::{
        GetGroupTrafficRequest, GetOverviewRequest, GetTopologyRequest, GroupTraffic, Overview,
        Topology, TrafficSeries, traffic_server::Traffic,
    },
};
use warren_problem::{Problem, RpcResult};
use warren_records::traffic::{GroupHistory, HistoryRange, TrafficCounts};
use warren_store::GroupRecord;

use super::AdminServices;
use crate::api::{ScopedApi, fanout::unreachable_gateways, scoped_store::ListedGroup};

mod convert;
mod merge;
mod overview;
mod topology;

use convert::AgentNames;
use overview::load_traffic_overview;
use topology::load_topology;

impl Traffic for AdminServices {
    async fn get_overview(&self, request: Request<GetOverviewRequest>) -> RpcResult<Overview> {
        let api = self.scoped_api(&request)?;
        Ok(Response::new(
            load_traffic_overview(&api, request.into_inner()).await?,
        ))
    }

    async fn get_group(&self, request: Request<GetGroupTrafficRequest>) -> RpcResult<GroupTraffic> {
        let api = self.scoped_api(&request)?;
        let params = request.into_inner();
        let group = api.find_group(&params.group).await?;
        let names = agent_names_in(&api, &group).await?;

        let mut traffic = local_group_traffic(
            &api,
            &ListedGroup::from(&group),
            convert::range(params.range()),
            &names,
        );
        if let Some(fanout) = &api.fanout {
            let failures = api
                .query_all_peers(fanout, &params, |_, peer: GroupTraffic| {
                    merge::add_group_traffic(&mut traffic, peer)
                })
                .await?;
            traffic.unreachable = unreachable_gateways(failures);
        }

        traffic
            .agents
            .sort_by(|a, b| (&a.agent_name, &a.agent_id).cmp(&(&b.agent_name, &b.agent_id)));
        merge::sort_newest_first(&mut traffic.markers, &mut traffic.failures);
        Ok(Response::new(traffic))
    }

    async fn get_topology(&self, request: Request<GetTopologyRequest>) -> RpcResult<Topology> {
        let api = self.scoped_api(&request)?;
        Ok(Response::new(
            load_topology(&api, request.into_inner()).await?,
        ))
    }
}

async fn agent_names_in(api: &ScopedApi, group: &GroupRecord) -> Result<AgentNames, Problem> {
    Ok(AgentNames::new(&api.store.agents_in(group).await?))
}

fn local_group_traffic(
    api: &ScopedApi,
    group: &ListedGroup,
    range: HistoryRange,
    names: &AgentNames,
) -> GroupTraffic {
    let traffic = api.store.traffic();
    let empty = GroupHistory::default();
    let history = traffic.group(group).unwrap_or(&empty);
    let timeline = traffic.timeline(range);

    let agents = history.agents().iter().filter_map(|(id, series)| {
        let steps = convert::sum_steps([series], range, &timeline);
        if steps.iter().all(|step| *step == TrafficCounts::default()) {
            return None;
        }
        Some(TrafficSeries {
            agent_id: id.to_string(),
            agent_name: names.get(*id),
            ..convert::series(&steps, &timeline)
        })
    });
    let markers = history
        .markers()
        .filter(|marker| marker.time_ms >= timeline.start_s * 1_000);
    let failures = history.failures().iter();

    GroupTraffic {
        start_time: time::from_seconds(timeline.start_s),
        step: Some(time::seconds(timeline.step_s)),
        recorded_since_time: time::from_seconds(timeline.recorded_since_s),
        rates: Some(convert::rates(
            history.current(),
            traffic.current_window_s(),
        )),
        total: Some(convert::series(
            &convert::sum_steps([history.total()], range, &timeline),
            &timeline,
        )),
        agents: agents.collect(),
        markers: markers
            .map(|marker| convert::marker(marker, group, names))
            .collect(),
        failures: failures
            .map(|failure| convert::failure(failure, Some(group), &traffic))
            .collect(),
        unreachable: Vec::new(),
    }
}
