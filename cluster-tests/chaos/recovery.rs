//! Checks that the site recovers fully after all faults are undone.

use std::{
    sync::Mutex,
    time::{Duration, Instant},
};

use warren_testkit::{
    poll_until,
    rpc::{
        RpcClient,
        admin::{AgentStatus, MemberRole},
    },
    thread_group::lock,
    wait::uptime,
};

use super::{
    admin_worker::{AdminAction, AdminState, execute_action},
    callers::ECHO_RESOURCE,
};
use crate::{
    cluster::Cluster,
    oracle::{InvariantResult, gateway_log::GatewayLog},
};

/// The timeout of each step of the recovery.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until all members are active, have the same revision and receive new sessions, and one is
/// the leader. `cloned` holds the IDs of the agents that were cloned.
pub(super) fn check(
    cluster: &mut Cluster,
    cloned: &[String],
    gateway: &Mutex<GatewayLog>,
) -> InvariantResult {
    let started = Instant::now();
    let failure = wait_for_recovery(cluster, cloned, gateway).err();
    let summary = format!("{:.1?} after the last fault", started.elapsed());
    InvariantResult::new("the group recovers fully", summary, Vec::from_iter(failure))
}

fn wait_for_recovery(
    cluster: &mut Cluster,
    cloned: &[String],
    gateway: &Mutex<GatewayLog>,
) -> Result<(), String> {
    let admin = cluster.site.admin_client();
    let ids: Vec<_> = cluster
        .site
        .agents
        .iter()
        .map(|agent| agent.id.clone())
        .collect();
    let enable = ids
        .iter()
        .map(|id| AdminAction::SetAdminState(id.clone(), AdminState::Enabled));
    // A cloned agent serves, but is degraded until an admin has looked into it. Other agents must
    // not be flagged.
    let clear = cloned.iter().cloned().map(AdminAction::ClearClone);
    for action in enable.chain(clear) {
        retry(|| execute_action(&admin, &action).map_err(|error| format!("{action:?}: {error}")))?;
    }
    retry(|| check_group_health(cluster, &admin))?;
    let healthy_at = uptime();
    retry(|| {
        ids.iter()
            .try_for_each(|id| check_serves(&lock(gateway), id, healthy_at))
    })
}

/// Repeats `step` until it succeeds. On timeout, returns its last error.
fn retry<T>(mut step: impl FnMut() -> Result<T, String>) -> Result<(), String> {
    let mut result = Ok(());
    poll_until(STEP_TIMEOUT, || {
        result = step().map(drop);
        result.is_ok().then_some(())
    });
    result
}

fn check_serves(gateway: &GatewayLog, id: &str, since: Duration) -> Result<(), String> {
    let mut records = gateway.records.values();
    let found = records.find(|record| {
        record.started >= since && record.resource == ECHO_RESOURCE && record.member == id
    });
    found
        .map(drop)
        .ok_or_else(|| format!("{id} gets no new sessions"))
}

fn check_group_health(cluster: &mut Cluster, admin: &RpcClient) -> Result<(), String> {
    let status = admin
        .group_status()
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
    let members: Vec<_> = (0..status.members.len())
        .filter_map(|index| cluster.raft_status(index))
        .collect();
    let leaders = members.iter().filter(|raft| raft.is_leader).count();
    // Editors still write, so the members' revisions are compared with one that was read before.
    let current = members
        .iter()
        .filter(|raft| raft.revision >= status.revision)
        .count();
    if leaders != 1 || current != status.members.len() {
        return Err(format!(
            "at revision {}, the members report {members:?}",
            status.revision
        ));
    }
    Ok(())
}
