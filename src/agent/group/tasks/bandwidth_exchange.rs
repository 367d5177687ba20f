//! Exchanges bandwidth demand between members. It does not use the Raft log, so it works without
//! quorum.

use tokio::time::{Instant, timeout};
use warren_api::v1;
use warren_core::{
    bandwidth::{Demand, DemandReport, LimitKey, TrafficDirection},
    config::MAX_RESOURCES,
    id::AgentId,
};

use crate::{local_member_state::LocalMember, metrics::GROUP_BANDWIDTH_REPORT_FAILURES_TOTAL};

/// Sends `report` to all other members in the background.
pub(crate) fn broadcast(member: &LocalMember, report: &DemandReport) {
    let demands: Vec<_> = report
        .iter()
        .map(|(key, demand): (&LimitKey, &Demand)| v1::BandwidthDemand {
            resource: key
                .resource
                .as_ref()
                .map(ToString::to_string)
                .unwrap_or_default(),
            inbound: key.direction == TrafficDirection::Inbound,
            bytes_per_second: demand.rate,
            waiting_sessions: demand.sessions,
        })
        .collect();

    for (peer, node) in member.membership().nodes {
        if peer == member.me() {
            continue;
        }

        let mut client = member.pool.client(peer, &node.address);
        let envelope = member
            .pool
            .envelope(peer, member.log.identity(), node.log_id);
        let request = v1::ReportBandwidthRequest {
            envelope,
            demands: demands.clone(),
        };

        let limit = member.timeouts.ping;
        tokio::spawn(async move {
            let error = match timeout(limit, client.report_bandwidth(request)).await {
                Ok(Ok(_)) => return,
                Ok(Err(status)) => status.message().to_owned(),
                Err(_) => "timed out".to_owned(),
            };
            metrics::counter!(GROUP_BANDWIDTH_REPORT_FAILURES_TOTAL).increment(1);
            tracing::debug!(%peer, error, "failed to report bandwidth demand");
        });
    }
}

/// Stores a member's report, and forgets those of agents that have left the group.
pub(crate) fn record(member: &LocalMember, peer: AgentId, demands: &[v1::BandwidthDemand]) {
    let report = demands
        .iter()
        .take(2 * (MAX_RESOURCES + 1))
        .filter_map(demand_from_proto)
        .collect();
    let members = member.membership().nodes;
    member.context.peer_demands.send_modify(|all| {
        all.insert(peer, (Instant::now(), report));
        all.retain(|peer, _| members.contains_key(peer));
    });
}

/// Returns `None` if the resource name is invalid.
fn demand_from_proto(demand: &v1::BandwidthDemand) -> Option<(LimitKey, Demand)> {
    let resource = Some(&demand.resource).filter(|name| !name.is_empty());
    let key = LimitKey {
        resource: resource.map(|name| name.parse()).transpose().ok()?,
        direction: if demand.inbound {
            TrafficDirection::Inbound
        } else {
            TrafficDirection::Outbound
        },
    };
    Some((
        key,
        Demand {
            rate: demand.bytes_per_second,
            sessions: demand.waiting_sessions,
        },
    ))
}
