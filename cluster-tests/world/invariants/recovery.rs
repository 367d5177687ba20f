//! After the last fault, everything recovers within the stated time; then every caller is served at
//! once.

use warren_balance::TunnelAvailability;
use warren_core::group::state::{HealthState, MemberAdminState};

use super::format_sorted;
use crate::{agent::SLOTS, gateway::SimGateway, session::SessionOutcome, simulation::Simulation};

/// Checks that all tunnels are up, replicas agree, health is accurate and no member is excluded.
pub(crate) fn check_recovered(world: &Simulation) -> Result<(), String> {
    if !world.has_no_active_fault() {
        return Err("a fault is still on".to_owned());
    }
    let behind = world
        .agents
        .iter()
        .filter(|agent| agent.applied != world.raft.log.len());
    let behind: Vec<_> = behind.map(|agent| agent.number).collect();
    if !behind.is_empty() {
        return Err(format!(
            "members {} have not applied all",
            format_sorted(behind)
        ));
    }
    let state = world.raft.latest_state();
    for (id, member) in &state.members {
        if member.health.status != HealthState::Up {
            return Err(format!(
                "{id} is reported as {:?} by its peers",
                member.health
            ));
        }
        for resource in &world.resources {
            if state.resource_status(*id, resource) != HealthState::Up {
                return Err(format!(
                    "{id} reports {resource} as {:?}",
                    state.resource_status(*id, resource)
                ));
            }
        }
    }
    for agent in &world.agents {
        let verified = agent.uplink.verified_tunnel_count();
        if verified != SLOTS {
            return Err(format!("a{} has {verified} tunnels", agent.number));
        }
    }
    world
        .gateways
        .iter()
        .try_for_each(|gateway| check_gateway_recovered(world, gateway))
}

fn check_gateway_recovered(world: &Simulation, gateway: &SimGateway) -> Result<(), String> {
    let number = gateway.number;
    let Some(view) = &gateway.view else {
        return Err(format!("g{number} knows nothing of the group"));
    };
    if *view != world.raft.latest_state() {
        return Err(format!("g{number} knows an old state"));
    }
    for (agent, id) in world.ids.iter().enumerate() {
        if gateway.tunnel_availability(agent, world.now) != TunnelAvailability::Serving {
            let uplink = &world.agents[agent].uplink;
            return Err(format!(
                "a{agent} has no good tunnel to g{number}: {uplink:?}"
            ));
        }
        if let Some(until) = gateway.balancer.ejected_until(*id, world.instant()) {
            return Err(format!(
                "a{agent} is ejected at g{number} for {:?}",
                until - world.instant()
            ));
        }
        for resource in &world.resources {
            let candidate = gateway.candidate(view, resource, agent, *id, world.now);
            let fits = candidate.revision >= crate::gateway::target_revision(view, resource)
                && candidate.health == HealthState::Up
                && !candidate.exhausted
                && candidate.is_member;
            if !fits {
                return Err(format!(
                    "a{agent} does not fit {resource} at g{number}: {candidate:?}"
                ));
            }
        }
    }
    Ok(())
}

/// After recovery, every session succeeds on its first attempt, unless operators have drained all
/// members.
pub(crate) fn check_session_after_recovery(world: &Simulation, session: u64) -> Result<(), String> {
    let number = session;
    let session = &world.sessions[&session];
    if session.started_at < world.setup.recovered_at {
        return Ok(());
    }
    let anybody = world
        .raft
        .latest_state()
        .members
        .values()
        .any(|member| member.settings.admin_state == MemberAdminState::Enabled);
    match session.outcome {
        Some(SessionOutcome::Open) if session.tried.len() == 1 => Ok(()),
        Some(SessionOutcome::NoMember) if !anybody => Ok(()),
        outcome => Err(format!(
            "session {number} after recovery: {outcome:?}, tried {:?}",
            session.tried
        )),
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        faults::Fault,
        net::Node,
        setup::{RECOVERED_AT, RunConfig},
        simulation::Simulation,
    };

    #[test]
    fn tunnels_rebalance_after_a_rolling_gateway_restart() {
        let mut setup = RunConfig {
            gateways: 2,
            recovered_at: RECOVERED_AT,
            end: RECOVERED_AT + 5_000,
            ..RunConfig::without_faults()
        };
        for gateway in 0..2 {
            setup = setup.with_fault(
                5_000 + 15_000 * gateway as u64,
                10_000,
                Fault::GatewayDrains(gateway),
            );
        }
        Simulation::new(30, |_| setup).run().unwrap();
    }

    #[test]
    fn group_recovers_after_all_agents_crash() {
        let mut setup = RunConfig {
            recovered_at: RECOVERED_AT,
            end: RECOVERED_AT + 5_000,
            ..RunConfig::without_faults()
        };
        for agent in 0..3 {
            setup = setup.with_fault(
                10_000,
                20_000,
                Fault::Crash {
                    node: Node::Agent(agent),
                    sends_reset: false,
                },
            );
        }
        Simulation::new(31, |_| setup).run().unwrap();
    }
}
