//! Tells an agent which targets the group's other agents are using, so that its health checks leave
//! them alone. This goes through the gateway because it must work without quorum and without a peer
//! connection.

use std::collections::BTreeMap;

use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tracing::debug;
use warren_api::v1::{BusyTarget, UpdateBusyTargetsRequest, control_client::ControlClient};
use warren_core::{
    config::MAX_RESOURCES,
    id::{AgentId, Name},
};
use warren_store::Store;

use crate::registry::{AgentTunnel, GroupObservation, Registry};

/// Sends the list after each change. Never returns.
pub(super) async fn send_busy_targets(
    registry: &Registry,
    store: &Store,
    tunnel: &AgentTunnel,
    mut client: ControlClient<Channel>,
) {
    let timeouts = registry.control_timeouts();
    let mut changes = registry.watch_group(tunnel.group);
    let mut sent = Some(Vec::new());

    loop {
        changes.mark_unchanged();
        let group = registry.group(tunnel.group);
        let targets = group
            .as_ref()
            .map(|group| busy_elsewhere(group, tunnel.agent, store.is_shared()))
            .unwrap_or_default();
        let entries = targets.len() + group.map_or(0, |group| group.members.len());

        if sent.as_ref() != Some(&targets) {
            let request = UpdateBusyTargetsRequest {
                targets: targets.clone(),
            };
            let result = timeout(timeouts.busy_update, client.update_busy_targets(request)).await;
            if let Ok(Ok(_)) = result {
                sent = Some(targets);
            } else {
                // The request may have been applied all the same, so the agent's list is unknown.
                sent = None;
                debug!(agent = %tunnel.agent, "failed to send busy targets to agent, retrying");
            }
        }

        let entries = u32::try_from(entries).unwrap_or(u32::MAX);
        sleep(
            timeouts.min_busy_update_interval + timeouts.busy_update_interval_per_entry * entries,
        )
        .await;

        if sent.is_none() {
            sleep(timeouts.retry_interval).await;
        } else if changes.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

/// Returns the busy targets that connected agents other than `receiver` report. An agent speaks
/// only for the resources that select it, and only while it has a session. If there may be other
/// gateways, this one cannot check the latter.
fn busy_elsewhere(
    group: &GroupObservation,
    receiver: AgentId,
    has_peer_gateways: bool,
) -> Vec<BusyTarget> {
    // The list is part of the group's config, which an agent must not see before it has joined.
    let Some(view) = group
        .view
        .as_ref()
        .filter(|view| view.members.contains_key(&receiver))
    else {
        return Vec::new();
    };

    let mut merged = BTreeMap::<_, bool>::new();
    for (id, agent) in &group.members {
        let may_be_busy = !agent.tunnels.is_empty() && (agent.sessions > 0 || has_peer_gateways);
        if *id == receiver || !may_be_busy {
            continue;
        }
        let Some(report) = &agent.snapshot else {
            continue;
        };

        for busy in &report.self_report.busy_targets {
            if let Ok(name) = busy.resource.parse::<Name>()
                && view.selects(*id, &name)
            {
                *merged.entry((&busy.resource, &busy.target)).or_default() |= busy.full;
            }
        }
    }

    merged
        .into_iter()
        .take(MAX_RESOURCES)
        .map(|((resource, target), full)| BusyTarget {
            resource: resource.clone(),
            target: target.clone(),
            full,
        })
        .collect()
}
