//! Alternating health check results do not make the reported health flap.

#[cfg(test)]
mod tests {
    use crate::{faults::Fault, queue::Ms, setup::RunConfig, simulation::Simulation};

    /// Counts one resource's health changes over ten minutes, and over the last five of them. The
    /// path is down for `down` of every `down + up` milliseconds.
    fn count_health_changes(seed: u64, down: Ms, up: Ms) -> (u32, u32) {
        let mut setup = RunConfig {
            end: 600_000,
            session_interval: 5_000,
            ..RunConfig::without_faults()
        };
        let mut at = 5_000;
        while at + down < setup.end {
            setup = setup.with_fault(
                at,
                down,
                Fault::PathDown {
                    agent: 0,
                    resource: 0,
                },
            );
            at += down + up;
        }
        let mut world = Simulation::new(seed, |_| setup);
        let count = |world: &Simulation| {
            world
                .run_log
                .health_changes
                .get(&(0, 0))
                .copied()
                .unwrap_or_default()
        };
        world.run_until(300_000).unwrap();
        let first = count(&world);
        world.run().unwrap();
        (count(&world), count(&world) - first)
    }

    #[test]
    fn flapping_path_causes_few_health_changes() {
        for (down, up) in [
            (1_000, 1_000),
            (3_000, 3_000),
            (8_000, 6_000),
            (10_000, 10_000),
            (15_000, 5_000),
        ] {
            let all: Vec<_> = (1..4)
                .map(|seed| count_health_changes(seed, down, up))
                .collect();
            let settles = |(all, late): &(u32, u32)| *all <= 24 && *late <= 10;
            assert!(
                all.iter().all(settles),
                "{all:?} changes with {down} ms down and {up} ms up"
            );
        }
    }

    #[test]
    fn one_long_outage_is_reported_once() {
        assert!((2..=3).contains(&count_health_changes(9, 60_000, 600_000).0));
    }
}
