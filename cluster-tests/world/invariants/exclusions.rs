//! An excluded member gets no session while another member is not excluded.

use warren_balance::{RoutingPlan, SelectionRule, TunnelAvailability};
use warren_core::group::state::{HealthState, MemberAdminState};

use crate::simulation::Simulation;

/// Checks a routing plan against exclusions that are computed independently of the balancer.
pub(crate) fn check_exclusions(
    world: &Simulation,
    session: u64,
    plan: &RoutingPlan,
) -> Result<(), String> {
    let session = &world.sessions[&session];
    let gateway = &world.gateways[session.gateway];
    let Some(state) = &gateway.view else {
        return Err("a plan without a view".to_owned());
    };
    let required_revision = crate::gateway::target_revision(state, &session.resource);
    let mut free = Vec::new();
    let mut better = Vec::new();
    for record in &plan.records {
        let agent = world
            .ids
            .iter()
            .position(|id| *id == record.member)
            .unwrap();
        let facts = gateway.candidate(state, &session.resource, agent, record.member, world.now);
        let should_exclude = facts.tunnels != TunnelAvailability::Serving
            || facts.admin_state != MemberAdminState::Enabled
            || !facts.is_member
            || facts.revision < required_revision
            || facts.health == HealthState::Down
            || facts.exhausted
            || session.tried.contains(&record.member);
        if should_exclude && record.excluded.is_none() {
            return Err(format!("{} is not left out: {facts:?}", record.member));
        }
        if record.excluded.is_none() {
            free.push(record.member);
        }
        if !should_exclude {
            better.push((facts.tier, record.member));
        }
    }
    let first_tier = better
        .iter()
        .filter(|(_, id)| free.contains(id))
        .map(|(tier, _)| *tier)
        .min();
    for choice in &plan.choices {
        if !free.is_empty() && !free.contains(choice) {
            return Err(format!("{choice} is chosen while {free:?} are free"));
        }
        let tier = better
            .iter()
            .find(|(_, id)| id == choice)
            .map(|(tier, _)| *tier);
        if !free.is_empty() && tier > first_tier {
            return Err(format!(
                "{choice} of tier {tier:?} is chosen while tier {first_tier:?} has somebody"
            ));
        }
    }
    if plan.choices.is_empty() != (plan.rule == SelectionRule::NoCandidate) {
        return Err(format!(
            "{:?} with {} choices",
            plan.rule,
            plan.choices.len()
        ));
    }
    Ok(())
}
