//! Checks that the site recovers fully after all faults are undone.

use std::time::{Duration, Instant};

use warren_testkit::{
    GROUP, http, poll_until,
    rpc::{
        RpcClient,
        admin::{
            AgentStatus, ClearAgentCloneRequest, EmptyResponse, GetStatusRequest,
            GetStatusResponse, MemberRole,
        },
    },
};

use super::{
    admin_worker::{AdminAction, AdminState, execute_action},
    cluster::ChaosCluster,
};
use crate::oracle::gateway_poller::GatewayPoller;

const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(60);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits until all members are active, have the same revision and receive new sessions, and one is
/// the leader. On timeout, returns the condition that is not met.
pub(super) fn wait_for_recovery(
    cluster: &mut ChaosCluster,
    records: &GatewayPoller,
    start: Instant,
    log: &mut dyn FnMut(&str),
) -> Result<(), String> {
    let started = Instant::now();
    cluster.temporary_agent = None;
    for relays in &cluster.relays {
        relays.heal_tunnels();
        relays.peers.heal();
    }
    let admin = cluster.site.admin_client();
    for agent in &cluster.site.agents {
        poll_until(CONVERGENCE_TIMEOUT, || {
            execute_action(
                &admin,
                &AdminAction::SetAdminState(agent.id.clone(), AdminState::Enabled),
            )
            .ok()
        })
        .ok_or_else(|| format!("{} cannot be enabled", agent.name))?;
    }
    // A cloned agent serves, but is degraded until an admin has looked into it. Other agents must
    // not be flagged.
    for agent in &cluster.cloned {
        let request = ClearAgentCloneRequest {
            agent: agent.clone(),
        };
        let clear = || {
            admin
                .call::<_, EmptyResponse>("Agents/ClearClone", request.clone(), CALL_TIMEOUT)
                .ok()
        };
        poll_until(CONVERGENCE_TIMEOUT, clear)
            .ok_or_else(|| format!("the clone flag of {agent} cannot be cleared"))?;
    }
    let mut last_error = String::new();
    let healthy = poll_until(CONVERGENCE_TIMEOUT, || {
        match check_group_health(cluster, &admin) {
            Ok(()) => Some(()),
            Err(reason) => {
                last_error = reason;
                None
            }
        }
    });
    healthy.ok_or_else(|| format!("after {CONVERGENCE_TIMEOUT:?} {last_error}"))?;
    let at = start.elapsed();
    log(&format!(
        "{:9.3} healthy again, {:.1?} after the last fault",
        at.as_secs_f64(),
        started.elapsed()
    ));
    let ids: Vec<&String> = cluster.site.agents.iter().map(|agent| &agent.id).collect();
    let spread = poll_until(REBALANCE_TIMEOUT, || {
        let serving = records.serving_members("answers", at);
        ids.iter().all(|id| serving.contains(id)).then_some(())
    });
    let serving = || format!("{:?} of {ids:?}", records.serving_members("answers", at));
    spread.ok_or_else(|| format!("new sessions go to some members only: {}", serving()))?;
    log(&format!(
        "{:9.3} new sessions on every member",
        start.elapsed().as_secs_f64()
    ));
    Ok(())
}

fn check_group_health(cluster: &mut ChaosCluster, admin: &RpcClient) -> Result<(), String> {
    let request = GetStatusRequest {
        group: GROUP.to_owned(),
    };
    let status: GetStatusResponse = admin
        .call("Groups/GetStatus", request, CALL_TIMEOUT)
        .map_err(|failure| format!("cannot get group status: {failure}"))?;
    let unhealthy = status.members.iter().find(|member| {
        member.status() != AgentStatus::Active
            || member.revision != status.revision
            || !matches!(member.role(), MemberRole::Leader | MemberRole::Voter)
    });
    if let Some(member) = unhealthy {
        return Err(format!(
            "a member is unhealthy at revision {}: {member:?}",
            status.revision
        ));
    }
    if status.members.len() != cluster.site.agents.len() || !status.quorum {
        return Err(format!("the group is {status:?}"));
    }
    // Checks the members' own metrics: one leads, and all have applied the same revision.
    let mut leaders = 0.0;
    let mut applied = Vec::new();
    for agent in &mut cluster.site.agents {
        let address = agent.process.address("metrics");
        let (_, text) =
            http::get(address, "/metrics").map_err(|error| format!("{}: {error}", agent.name))?;
        leaders += http::sum_samples(&text, "warren_raft_is_leader", "");
        applied.push(http::sum_samples(&text, "warren_group_config_revision", ""));
    }
    if leaders != 1.0 {
        return Err(format!("{leaders} members lead"));
    }
    // Editors still write, so the members' revisions are compared with one that was read before.
    if applied
        .iter()
        .any(|revision| *revision < status.revision as f64)
    {
        return Err(format!(
            "members have applied {applied:?} of revision {}",
            status.revision
        ));
    }
    Ok(())
}
