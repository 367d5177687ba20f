//! Compares failures with the true state of the world: each needs a cause.

use crate::{
    active_faults::FaultScope,
    net::Node,
    session::{Attempt, MAX_RETRIES, OpenFailure, SessionOutcome},
    simulation::Simulation,
    tunnel,
};

/// A fault may show this much later: silence is detected after 8 s, and an answer times out after
/// 6.5 s.
const MAX_DETECTION_DELAY: u64 = 16_000;

/// A member in touch with its group applies a change within this time.
const MAX_APPLY_LAG: u64 = 3_000;

/// Every failed open has a cause in the world.
pub(crate) fn check_failure_has_cause(
    world: &Simulation,
    session: u64,
    attempt: Attempt,
    failed: OpenFailure,
) -> Result<(), String> {
    let session = &world.sessions[&session];
    let agent = attempt.tunnel.agent;
    let gateway = session.gateway;
    let resource = world
        .resources
        .iter()
        .position(|name| *name == session.resource)
        .unwrap();
    let was = |of| {
        world
            .active_faults
            .was_active_within(of, MAX_DETECTION_DELAY, world.now)
    };
    let near = Node::Agent(agent);
    let far = Node::Gateway(gateway);
    let link = was(FaultScope::Process(near))
        || was(FaultScope::Process(far))
        || was(FaultScope::Link(near, far))
        || was(FaultScope::Member(agent));
    let site = link
        || (0..world.agents.len()).any(|other| {
            let other = Node::Agent(other);
            was(FaultScope::Process(other))
                || was(FaultScope::Link(near.min(other), near.max(other)))
        });
    let cause = match failed {
        OpenFailure::Rejected(tunnel::OpenResult::Refused) => {
            was(FaultScope::Target(resource)) || was(FaultScope::Path(agent, resource))
        }
        // A member behind its group refuses opens: just after each change, and during faults in the
        // group.
        OpenFailure::Rejected(tunnel::OpenResult::Internal) => {
            was(FaultScope::Member(agent))
                || site
                || world.now < world.run_log.config_changed + MAX_APPLY_LAG
        }
        OpenFailure::Rejected(tunnel::OpenResult::Draining) => was(FaultScope::Member(agent)),
        OpenFailure::Rejected(tunnel::OpenResult::Ok) => false,
        OpenFailure::TunnelLost | OpenFailure::TimedOut => link,
    };
    match cause {
        true => Ok(()),
        false => Err(format!(
            "a{agent} failed with {failed:?}, and nothing was wrong with it"
        )),
    }
}

/// A session ends only for a known reason, and only after all allowed tries.
pub(crate) fn check_outcome_allowed(world: &Simulation, session: u64) -> Result<(), String> {
    let number = session;
    let session = &world.sessions[&session];
    let tries = session.tried.len();
    let mut different = session.tried.clone();
    different.sort();
    different.dedup();
    if tries > MAX_RETRIES + 1 || different.len() != tries {
        return Err(format!("session {number} was tried on {:?}", session.tried));
    }
    match session.outcome {
        Some(SessionOutcome::Failed { failed, exhausted }) => {
            let late = world.now >= session.started_at + crate::session::RETRY_DEADLINE;
            let out = tries == MAX_RETRIES + 1 || late || !has_retry_budget(world, session.gateway);
            match exhausted && !out {
                true => Err(format!(
                    "session {number} ended with {failed:?} after {tries} tries"
                )),
                false => Ok(()),
            }
        }
        Some(SessionOutcome::Open) if tries == 0 => {
            Err(format!("session {number} is open nowhere"))
        }
        _ => Ok(()),
    }
}

/// With few retries in the last ten seconds, the budget cannot be empty.
fn has_retry_budget(world: &Simulation, gateway: usize) -> bool {
    let again = world
        .run_log
        .retries
        .get(&gateway)
        .map_or(0, std::collections::VecDeque::len);
    again < 90
}

#[cfg(test)]
mod tests {
    use crate::{faults::Fault, session::SessionOutcome, setup::RunConfig, simulation::Simulation};

    #[test]
    fn one_faulty_member_of_three_fails_no_session() {
        let bad = [
            Fault::FailsFast(0),
            Fault::PathDown {
                agent: 0,
                resource: 0,
            },
            Fault::Exhausted(0),
            Fault::Slow(0),
            Fault::Drains(0),
        ];
        for (seed, fault) in (10..).zip(bad) {
            let setup = RunConfig {
                end: 60_000,
                ..RunConfig::without_faults()
            }
            .with_fault(5_000, 40_000, fault.clone());
            let mut world = Simulation::new(seed, |_| setup);
            world.run().unwrap();
            let lost = world
                .sessions_started_between(2_000, 59_000)
                .find(|session| session.outcome != Some(SessionOutcome::Open));
            assert!(lost.is_none(), "{fault:?}: {lost:?}");
        }
    }
}
