//! The balancer's rules over time: slow or failing members get few sessions, members that return
//! start slowly, and sticky callers keep their member.

#[cfg(test)]
mod tests {
    use warren_core::config::Policy;

    use crate::{faults::Fault, net::Node, setup::RunConfig, simulation::Simulation};

    fn short_sessions() -> RunConfig {
        RunConfig {
            max_session_duration: 400,
            ..heavy_traffic()
        }
    }

    fn heavy_traffic() -> RunConfig {
        RunConfig {
            session_interval: 40,
            max_session_duration: 4_000,
            end: 50_000,
            ..RunConfig::without_faults()
        }
    }

    /// The share of all sessions that a member got while it had this fault.
    fn traffic_share_with_fault(fault: Fault, setup: RunConfig) -> f64 {
        let mut world = Simulation::new(20, |_| setup.with_fault(5_000, 44_000, fault));
        world.run_until(6_000).unwrap();
        world.run_log.attempts.clear();
        world.run_until(48_000).unwrap();
        world.run_log.attempt_share(0)
    }

    #[test]
    fn very_slow_member_gets_under_5_percent() {
        let share = traffic_share_with_fault(Fault::Slow(0), short_sessions());
        assert!(share < 0.05, "{share:.3}");
        let share = traffic_share_with_fault(
            Fault::Slow(0),
            RunConfig {
                agents: 2,
                ..short_sessions()
            },
        );
        assert!(share < 0.05, "{share:.3} of two");
    }

    #[test]
    fn fast_failures_do_not_attract_sessions() {
        for policy in Policy::BALANCING {
            let share = traffic_share_with_fault(
                Fault::FailsFast(0),
                RunConfig {
                    policies: vec![policy],
                    ..heavy_traffic()
                },
            );
            assert!(share < 0.05, "{policy}: {share:.3}");
        }
        let share = traffic_share_with_fault(
            Fault::PathDown {
                agent: 0,
                resource: 0,
            },
            heavy_traffic(),
        );
        assert!(share < 0.05, "by its way: {share:.3}");
    }

    /// In one run, a share varies by about 0.04 around its mean; in the mean of all these runs, by
    /// 0.01.
    #[test]
    fn restarted_member_ramps_up() {
        const RUNS: u32 = 16;
        let mut shares = [0.0; 3];
        for run in 0..RUNS {
            let gone = Fault::Crash {
                node: Node::Agent(0),
                sends_reset: true,
            };
            let seed = 100 + u64::from(run);
            let mut world = Simulation::new(seed, |_| {
                RunConfig {
                    end: 112_000,
                    ..heavy_traffic()
                }
                .with_fault(40_000, 10_000, gone)
            });
            let windows = [(52_000, 56_000), (65_000, 70_000), (90_000, 110_000)];
            for (share, (from, until)) in shares.iter_mut().zip(windows) {
                world.run_until(from).unwrap();
                world.run_log.attempts.clear();
                world.run_until(until).unwrap();
                *share += world.run_log.attempt_share(0) / f64::from(RUNS);
            }
        }
        assert!((0.05..0.18).contains(&shares[0]), "{shares:.3?}");
        assert!((0.18..0.29).contains(&shares[1]), "{shares:.3?}");
        assert!((0.30..0.36).contains(&shares[2]), "{shares:.3?}");
    }

    #[test]
    fn sticky_callers_return_to_a_restarted_member() {
        let gone = Fault::Crash {
            node: Node::Agent(0),
            sends_reset: true,
        };
        let setup = RunConfig {
            policies: vec![Policy::Sticky],
            session_interval: 60,
            max_session_duration: 400,
            end: 140_000,
            ..heavy_traffic()
        };
        let mut world = Simulation::new(22, |_| setup.with_fault(40_000, 10_000, gone));
        world.run_until(139_000).unwrap();
        let homes = |world: &Simulation, from, until| {
            let mut homes = std::collections::BTreeMap::new();
            for session in world.sessions_started_between(from, until) {
                homes
                    .entry(session.caller)
                    .or_insert_with(std::collections::BTreeSet::new)
                    .insert(session.tried[0]);
            }
            homes
        };
        let before = homes(&world, 10_000, 39_000);
        let after = homes(&world, 100_000, 138_000);
        assert!(
            before.len() > 10 && before.values().all(|members| members.len() == 1),
            "{before:?}"
        );
        let used: std::collections::BTreeSet<_> = before.values().flatten().collect();
        assert_eq!(used.len(), 3, "callers have homes at all three");
        assert_eq!(before, after);
    }
}
