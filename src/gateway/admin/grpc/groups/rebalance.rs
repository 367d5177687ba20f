//! Rebalances a group's database sessions, on all gateways.

use warren_api::v1::{RebalanceGroupRequest, RebalanceGroupResponse};
use warren_fleet::registry::retirement::{is_balanced, rebalance};
use warren_problem::Problem;
use warren_records::{SessionFilter, SessionRecord};

use crate::api::{ScopedApi, fanout::unreachable_gateways};

pub(super) async fn rebalance_group(
    api: &ScopedApi,
    request: &RebalanceGroupRequest,
) -> Result<RebalanceGroupResponse, Problem> {
    let group = api.find_group(&request.group).await?.id;
    let filter = SessionFilter {
        group: Some(group),
        limit: usize::MAX,
        ..Default::default()
    };
    let open = api.store.sessions(filter).await?.sessions;
    let open: Vec<_> = open.iter().map(SessionRecord::to_carried).collect();

    let count = rebalance(&api.context.registry, group, &open, request.dry_run);
    let mut response = RebalanceGroupResponse {
        count,
        unreachable: Vec::new(),
    };

    if let Some(mut fanout) = api.fanout.clone() {
        // An old process cannot tell, and would close all of its sessions.
        fanout.includes_predecessors &= !is_balanced(&api.context.registry, group);
        let failures = api
            .query_all_peers(&fanout, request, |_, peer: RebalanceGroupResponse| {
                response.count += peer.count
            })
            .await?;
        response.unreachable = unreachable_gateways(failures);
    }

    Ok(response)
}
