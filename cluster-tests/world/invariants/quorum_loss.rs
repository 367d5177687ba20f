//! Losing quorum stops config changes but never traffic. Losing the gateway stops traffic but never
//! the group.

use crate::{active_faults::FaultScope, session::SessionOutcome, simulation::Simulation};

/// A tunnel is back this long after the fault that broke it: the longest wait for a dial, plus the
/// dial.
pub(crate) const MAX_RECONNECT_TIME: u64 = 40_000;

/// A session fails for lack of a member only if no member has been usable for a long time.
pub(crate) fn check_no_member_was_available(
    world: &Simulation,
    session: u64,
) -> Result<(), String> {
    let session = &world.sessions[&session];
    if session.outcome != Some(SessionOutcome::NoMember) {
        return Ok(());
    }
    let gateway = &world.gateways[session.gateway];
    let Some(state) = &gateway.view else {
        // No member has connected yet.
        return if world.now < MAX_RECONNECT_TIME || !gateway.members.is_empty() {
            Ok(())
        } else {
            check_no_agent_could_connect(world, session.gateway)
        };
    };
    let enabled = |id| {
        state.members.get(id).is_some_and(|m| {
            m.settings.admin_state == warren_core::group::state::MemberAdminState::Enabled
        })
    };
    for (agent, id) in world.ids.iter().enumerate() {
        let drains = gateway
            .tunnels
            .iter()
            .any(|(tunnel, own)| tunnel.agent == agent && own.drains);
        if enabled(id)
            && !session.tried.contains(id)
            && !drains
            && gateway.best_tunnel(agent, world.now).is_some()
        {
            return Err(format!(
                "no member, and a{agent} has a tunnel to g{}",
                session.gateway
            ));
        }
    }
    Ok(())
}

fn check_no_agent_could_connect(world: &Simulation, gateway: usize) -> Result<(), String> {
    let node = world.gateways[gateway].node();
    let is_healthy = |of| {
        !world
            .active_faults
            .was_active_within(of, MAX_RECONNECT_TIME, world.now)
    };
    let able = |agent: &crate::agent::SimAgent| {
        is_healthy(FaultScope::Process(agent.node()))
            && is_healthy(FaultScope::Link(
                agent.node().min(node),
                agent.node().max(node),
            ))
    };
    match world.agents.iter().find(|agent| able(agent)) {
        Some(agent) if is_healthy(FaultScope::Process(node)) => Err(format!(
            "g{gateway} knows no agent, but a{} is healthy",
            agent.number
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use warren_core::group::state::{GroupCommand, HealthChange, HealthState};

    use crate::{
        faults::Fault, net::Node, session::SessionOutcome, setup::RunConfig, simulation::Simulation,
    };

    /// No member can reach another for 50 s.
    fn fully_partitioned() -> RunConfig {
        let mut setup = RunConfig {
            end: 60_000,
            ..RunConfig::without_faults()
        };
        for near in 0..3 {
            for far in (0..3).filter(|far| *far != near) {
                setup = setup.with_fault(
                    5_000,
                    50_000,
                    Fault::Partition(Node::Agent(near), Node::Agent(far)),
                );
            }
        }
        setup
    }

    #[test]
    fn quorum_loss_blocks_edits_but_not_sessions() {
        let mut world = Simulation::new(2, |_| fully_partitioned());
        for at in [10_000, 30_000, 50_000] {
            world.schedule_action(at, |world| {
                assert_eq!(world.edit(0, world.resource_setting(0, "db:2")), None);
            });
        }
        world.run().unwrap();
        assert!(world.run_log.edits_refused >= 3);
        let mut sessions = world.sessions_started_between(6_000, 59_000);
        assert!(sessions.all(
            |session| session.outcome == Some(SessionOutcome::Open) && session.tried.len() == 1
        ));
        assert!(world.sessions_started_between(6_000, 59_000).count() > 400);
    }

    #[test]
    fn group_shares_health_while_the_gateway_is_down() {
        let gone = Fault::Crash {
            node: Node::Gateway(0),
            sends_reset: true,
        };
        let mut world = Simulation::new(3, |_| {
            RunConfig {
                end: 60_000,
                ..RunConfig::without_faults()
            }
            .with_fault(5_000, 50_000, gone)
        });
        for at in [10_000, 30_000, 50_000] {
            world.schedule_action(at, |world| {
                let member = world.ids[0];
                let change = HealthChange {
                    member,
                    resource: None,
                    status: HealthState::Suspect,
                    detail: String::new(),
                };
                world
                    .propose(
                        1,
                        GroupCommand::Health {
                            changes: vec![change],
                        },
                    )
                    .unwrap()
                    .unwrap();
            });
        }
        world.run().unwrap();
        assert!(
            world
                .agents
                .iter()
                .all(|agent| agent.applied == world.raft.log.len())
        );
    }
}
