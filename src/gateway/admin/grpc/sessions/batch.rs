//! Terminates or counts the open sessions that match a filter, on all gateways.

use axum::http::Uri;
use tracing::warn;
use warren_api::v1::{
    BatchTerminateSessionsRequest, BatchTerminateSessionsResponse, ListSessionsRequest,
};
use warren_core::id::GroupId;
use warren_fleet::registry::RoutingTable;
use warren_problem::Problem;
use warren_records::SessionFilter;
use warren_store::GroupRecord;

use super::build_session_filter;
use crate::api::{ScopedApi, fanout::unreachable_gateways, group_agent_status::routing_table};

const GRPC_PATH: &str = "/warren.v1.Sessions/BatchTerminate";

pub(super) async fn terminate(
    api: &ScopedApi,
    request: &BatchTerminateSessionsRequest,
) -> Result<BatchTerminateSessionsResponse, Problem> {
    if !has_filter(request) {
        return Err(Problem::invalid(
            "set at least one of `group`, `resource`, `agent`, `caller` and `outdated`",
        ));
    }

    let BatchTerminateSessionsRequest {
        group,
        resource,
        agent,
        caller,
        outdated,
        dry_run,
    } = request.clone();
    let list = ListSessionsRequest {
        group,
        resource,
        agent,
        caller,
        outdated,
        ..Default::default()
    };
    let filter = SessionFilter {
        limit: usize::MAX,
        ..build_session_filter(api, &list).await?
    };
    let sessions = api.store.sessions(filter).await?.sessions;

    let detail = format!("terminated by {}", api.user.label());
    let mut response = BatchTerminateSessionsResponse::default();
    // A forwarded session counts at the gateway that knows its agent.
    for session in sessions.iter().filter(|session| session.member.is_some()) {
        if dry_run {
            response.count += 1;
            continue;
        }

        let was_reset = api
            .context
            .registry
            .reset_session(&session.to_carried(), &detail);
        if was_reset {
            response.count += 1;
        }
    }

    if let Some(mut fanout) = api.fanout.clone() {
        fanout.head.uri = Uri::from_static(GRPC_PATH);
        let failures = api
            .query_all_peers(
                &fanout,
                request,
                |_, peer: BatchTerminateSessionsResponse| response.count += peer.count,
            )
            .await?;
        response.unreachable = unreachable_gateways(failures);
    }

    Ok(response)
}

/// Returns the number of sessions that a change has left on old targets. `before` is the group's
/// table before it.
pub(in crate::grpc) async fn count_left_behind(
    api: &ScopedApi,
    group: &GroupRecord,
    before: &RoutingTable,
) -> u32 {
    let after = routing_table(api, group);
    let mut kept = before
        .resources
        .iter()
        .filter_map(|(name, old)| Some((old, after.resources.get(name)?)));
    if kept.all(|(old, new)| new.has_targets(&old.targets)) {
        return 0;
    }
    count_outdated(api, Some(group.id)).await
}

/// Counts the outdated sessions of a group, or of all groups if `group` is `None`. The change that
/// they have missed has succeeded, so an error is only logged.
pub(in crate::grpc) async fn count_outdated(api: &ScopedApi, group: Option<GroupId>) -> u32 {
    let request = BatchTerminateSessionsRequest {
        group: group.map(|id| id.to_string()).unwrap_or_default(),
        outdated: true,
        dry_run: true,
        ..Default::default()
    };
    match Box::pin(terminate(api, &request)).await {
        Ok(response) => response.count,
        Err(problem) => {
            warn!(
                error = problem.message,
                "failed to count the sessions on old targets"
            );
            0
        }
    }
}

fn has_filter(request: &BatchTerminateSessionsRequest) -> bool {
    request.outdated || text_filters(request).next().is_some()
}

pub(super) fn describe_filters(request: &BatchTerminateSessionsRequest) -> String {
    let mut filters: Vec<_> = text_filters(request)
        .map(|(key, value)| format!("{key} {value}"))
        .collect();
    if request.outdated {
        filters.push("outdated".to_owned());
    }
    filters.join(", ")
}

/// Returns the name and value of each text filter that is set.
fn text_filters(
    request: &BatchTerminateSessionsRequest,
) -> impl Iterator<Item = (&'static str, &String)> {
    let all = [
        ("group", &request.group),
        ("resource", &request.resource),
        ("agent", &request.agent),
        ("caller", &request.caller),
    ];
    all.into_iter().filter(|(_, value)| !value.is_empty())
}
