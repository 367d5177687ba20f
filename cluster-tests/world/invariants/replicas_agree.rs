//! Members that have applied the same entries have the same state. A repeated request is applied
//! once. A revision never falls.

use warren_core::group::state::{GroupState, ProposalResult};

pub(crate) fn check_replica_matches(
    replica: &GroupState,
    expected: &GroupState,
) -> Result<(), String> {
    match replica == expected {
        true => Ok(()),
        false => Err(format!(
            "a replica differs: {replica:?} is not {expected:?}"
        )),
    }
}

pub(crate) fn check_applied_once(
    first: &ProposalResult,
    again: &ProposalResult,
    once: &GroupState,
    twice: &GroupState,
) -> Result<(), String> {
    match first == again && once == twice {
        true => Ok(()),
        false => Err(format!(
            "a request made twice came to {first:?}, then to {again:?}"
        )),
    }
}

pub(crate) fn check_revision_is_monotonic(
    before: &GroupState,
    after: &GroupState,
) -> Result<(), String> {
    let counted = after
        .recent_changes
        .back()
        .is_none_or(|entry| entry.revision == after.revision);
    match after.revision >= before.revision && counted {
        true => Ok(()),
        false => Err(format!(
            "revision {} after {}",
            after.revision, before.revision
        )),
    }
}

#[cfg(test)]
mod tests {
    use crate::{setup::RunConfig, simulation::Simulation};

    #[test]
    fn replicas_converge_after_many_edits() {
        let setup = RunConfig {
            edits: 1_200,
            fault_window: (2_000, 18_000),
            ..RunConfig::without_faults()
        };
        let mut world = Simulation::new(4, |_| setup);
        world.run().unwrap();
        let newest = world.raft.latest_state();
        assert!(newest.revision > 200, "most edits change something");
        assert!(world.agents.iter().all(|agent| *agent.state == *newest));
    }
}
