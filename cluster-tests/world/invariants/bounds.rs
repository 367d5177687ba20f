//! Retries stay within their budget, session counters are accurate, and memory is bounded.

use std::time::Duration;

use warren_core::group::state::MemberAdminState;

use super::RunLog;
use crate::{agent::SLOTS, simulation::Simulation};

/// Each resource's budget is 20% of first attempts, plus ten per second, plus an initial 100.
pub(crate) fn check_retry_budget(world: &Simulation, gateway: usize) -> Result<(), String> {
    for seconds in [1, 10, 60] {
        let within = Duration::from_secs(seconds);
        let retries =
            RunLog::count_recent(&world.run_log.retries, gateway, world.instant(), within);
        let first = RunLog::count_recent(
            &world.run_log.first_attempts,
            gateway,
            world.instant(),
            Duration::from_secs(86_400),
        );
        let reserve = 10 * usize::try_from(seconds).unwrap() + 101;
        let most = first / 5 + reserve * world.resources.len();
        if retries > most {
            return Err(format!(
                "{retries} retries within {seconds} s at g{gateway}, {first} first tries"
            ));
        }
    }
    Ok(())
}

pub(crate) fn check_final_counters(world: &Simulation) -> Result<(), String> {
    for gateway in &world.gateways {
        for (id, member) in &gateway.members {
            let open = world.sessions.values().filter(|session| {
                session.gateway == gateway.number
                    && session.gateway_boot == gateway.boot
                    && session
                        .attempt
                        .is_some_and(|on| session.tried[on.number - 1] == *id)
            });
            let open = u32::try_from(open.count()).unwrap();
            if member.in_flight != open {
                return Err(format!(
                    "g{} counts {} on {id}, {open} are open",
                    gateway.number, member.in_flight
                ));
            }
        }
    }
    for agent in &world.agents {
        // A slot that tries a gateway without a tunnel keeps its old connection meanwhile.
        if agent.tunnels.len() > SLOTS + 1 {
            return Err(format!(
                "a{} has {} connections",
                agent.number,
                agent.tunnels.len()
            ));
        }
        let unknown = agent
            .state
            .resource_health
            .keys()
            .find(|id| !agent.state.members.contains_key(id));
        if unknown.is_some()
            || agent.state.members.values().any(|m| {
                m.settings.admin_state == MemberAdminState::Enabled && m.settings.weight == 0
            })
        {
            return Err(format!(
                "a{} has health for an unknown member, or a member without weight",
                agent.number
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::{faults::Fault, session::SessionOutcome, setup::RunConfig, simulation::Simulation};

    #[test]
    fn retry_budget_limits_attempts_on_a_dead_target() {
        let mut setup = RunConfig {
            session_interval: 4,
            max_session_duration: 20,
            end: 12_000,
            ..RunConfig::without_faults()
        };
        setup = setup.with_fault(4_000, 8_000, Fault::TargetDown(0));
        let mut world = Simulation::new(6, |_| setup);
        world.run().unwrap();
        let failed = world
            .sessions_started_between(6_000, 12_000)
            .filter(|s| matches!(s.outcome, Some(SessionOutcome::Failed { .. })));
        let mut sessions = 0;
        let mut tries = 0;
        for session in failed {
            sessions += 1;
            tries += session.tried.len();
        }
        assert!(sessions > 1_000);
        let per_session = tries as f64 / f64::from(sessions);
        assert!(per_session < 1.35, "{per_session:.2} tries a session");
    }
}
