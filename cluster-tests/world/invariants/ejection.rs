//! At most half of the members are ejected, whatever they do.

use crate::simulation::Simulation;

pub(crate) fn check_at_most_half_ejected(world: &Simulation, gateway: usize) -> Result<(), String> {
    let there = &world.gateways[gateway];
    let is_out = |id: &&warren_core::id::AgentId| {
        there
            .balancer
            .ejected_until(**id, world.instant())
            .is_some()
    };
    let ejected = world.ids.iter().filter(is_out).count();
    match ejected * 2 <= world.agents.len() {
        true => Ok(()),
        false => Err(format!(
            "{ejected} of {} members are ejected at g{gateway}",
            world.agents.len()
        )),
    }
}

#[cfg(test)]
mod tests {
    use crate::{faults::Fault, setup::RunConfig, simulation::Simulation};

    #[test]
    fn half_the_group_stays_in_service_when_all_members_fail() {
        let mut setup = RunConfig {
            agents: 4,
            end: 40_000,
            ..RunConfig::without_faults()
        };
        for agent in 0..4 {
            setup = setup.with_fault(5_000, 20_000, Fault::FailsFast(agent));
        }
        let mut world = Simulation::new(5, |_| setup);
        let mut worst = 0;
        for at in (6_000..25_000).step_by(500) {
            world.run_until(at).unwrap();
            let there = &world.gateways[0];
            let out = world.ids.iter().filter(|id| {
                there
                    .balancer
                    .ejected_until(**id, world.instant())
                    .is_some()
            });
            worst = worst.max(out.count());
        }
        assert_eq!(worst, 2, "two of four, never three");
        world.run().unwrap();
        assert!(
            (0..4).all(|agent| world.run_log.attempts[&agent] > 10),
            "{:?}",
            world.run_log.attempts
        );
    }
}
