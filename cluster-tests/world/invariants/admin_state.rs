//! A drained or disabled member gets no new session from a gateway that has seen the change, even
//! if the members that reported it are gone and the others missed it.

use warren_balance::RoutingPlan;
use warren_core::group::state::MemberAdminState;

use crate::simulation::Simulation;

pub(crate) fn check_drained_member_not_chosen(
    world: &Simulation,
    session: u64,
    plan: &RoutingPlan,
) -> Result<(), String> {
    let gateway = world.sessions[&session].gateway;
    for choice in &plan.choices {
        let seen = world.run_log.admin_states.get(&(gateway, *choice));
        if let Some(state) = seen.filter(|state| **state != MemberAdminState::Enabled) {
            return Err(format!(
                "{choice} is chosen, and g{gateway} has seen that it is {state:?}"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use warren_core::group::{
        signed_config::{MemberSettings, Setting},
        state::MemberAdminState,
    };

    use crate::{faults::Fault, net::Node, setup::RunConfig, simulation::Simulation};

    #[test]
    fn drained_member_gets_no_sessions_even_if_it_missed_the_drain() {
        let agents = |other| (Node::Agent(2), Node::Agent(other));
        let mut setup = RunConfig {
            end: 40_000,
            ..RunConfig::without_faults()
        };
        for other in 0..2 {
            let (near, far) = agents(other);
            setup = setup.with_fault(4_000, 30_000, Fault::Partition(near, far));
            setup = setup.with_fault(
                10_000,
                20_000,
                Fault::Crash {
                    node: Node::Agent(other),
                    sends_reset: true,
                },
            );
        }
        let mut world = Simulation::new(1, |_| setup);
        world.schedule_action(7_000, |world| {
            let member = world.ids[2];
            let drained = MemberSettings {
                admin_state: MemberAdminState::Draining,
                ..MemberSettings::default()
            };
            world
                .edit(0, Setting::Agent(member, drained))
                .unwrap()
                .unwrap();
        });
        world.run().unwrap();
        let served = world
            .sessions_started_between(12_000, 24_000)
            .filter(|session| !session.tried.is_empty())
            .count();
        assert_eq!(served, 0, "nobody but the drained member was there");
    }
}
