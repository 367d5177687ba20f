//! Terminates or counts the open sessions that match a filter, on all gateways.

use axum::http::Uri;
use tracing::warn;
use warren_api::v1::{
    BatchTerminateSessionsRequest, BatchTerminateSessionsResponse, ListSessionsRequest,
};
use warren_fleet::registry::RoutingTable;
use warren_problem::Problem;
use warren_records::SessionFilter;
use warren_store::GroupRecord;

use super::build_session_filter;
use crate::api::{ScopedApi, fanout::unreachable_gateways, group_agent_status::routing_table};

const GRPC_PATH: &str = "/warren.v1.Sessions/BatchTerminate";

pub(super) async fn terminate(
    api: &ScopedApi,
    user: &str,
    request: &BatchTerminateSessionsRequest,
) -> Result<BatchTerminateSessionsResponse, Problem> {
    if describe_filters(request).is_empty() {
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
    let (sessions, _) = api.store.sessions(filter).await?;

    let detail = format!("terminated by {user}");
    let mut response = BatchTerminateSessionsResponse::default();
    // A forwarded session counts at the gateway that knows its agent.
    for session in sessions.iter().filter(|session| session.member.is_some()) {
        if dry_run
            || api
                .context
                .registry
                .reset_session(&session.to_carried(), &detail)
        {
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
    count_outdated(api, group.id.to_string()).await
}

/// Counts the outdated sessions of a group, or of all groups if `group` is empty. The change that
/// they have missed has succeeded, so an error is only logged.
pub(in crate::grpc) async fn count_outdated(api: &ScopedApi, group: String) -> u32 {
    let request = BatchTerminateSessionsRequest {
        group,
        outdated: true,
        dry_run: true,
        ..Default::default()
    };
    match Box::pin(terminate(api, "", &request)).await {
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

pub(super) fn describe_filters(request: &BatchTerminateSessionsRequest) -> String {
    let BatchTerminateSessionsRequest {
        group,
        resource,
        agent,
        caller,
        outdated,
        ..
    } = request;
    let named = [
        ("group", group),
        ("resource", resource),
        ("agent", agent),
        ("caller", caller),
    ];
    let set = named
        .into_iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(key, value)| format!("{key} {value}"));
    set.chain(outdated.then(|| "outdated".to_owned()))
        .collect::<Vec<_>>()
        .join(", ")
}
