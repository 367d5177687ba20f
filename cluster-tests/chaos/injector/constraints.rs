//! Decides whether a fault may overlap the active ones. At least one member must keep serving, and
//! the group must keep its quorum. A fault that deliberately breaks this must be the only one that
//! affects members.

use crate::cluster::Fault;

/// Returns the indices of the initial members that the fault affects, or `None` if that depends on
/// the leader and there is none. `victim` is from the schedule.
pub(super) fn select_victims(
    fault: Fault,
    victim: Option<usize>,
    members: usize,
    find_leader: impl FnOnce() -> Option<usize>,
) -> Option<Vec<usize>> {
    Some(match fault {
        Fault::KillAll | Fault::RestoreAll => (0..members).collect(),
        Fault::KillLeader => vec![find_leader()?],
        Fault::LoseQuorum => {
            let leader = find_leader()?;
            vec![leader, (leader + 1) % members]
        }
        Fault::UpgradeGateway
        | Fault::PeerPartition
        | Fault::RotateTokens
        | Fault::TemporaryAgent => Vec::new(),
        fault if fault.targets_gateway() => Vec::new(),
        _ => vec![victim.or_else(find_leader)?],
    })
}

pub(super) fn can_start(
    fault: Fault,
    victims: &[usize],
    active: &[(Fault, &[usize])],
    members: usize,
) -> bool {
    let is_exclusive = |fault| {
        matches!(
            fault,
            Fault::LoseQuorum
                | Fault::KillAll
                | Fault::RestoreAll
                | Fault::RestoreGateway
                | Fault::PeerPartition
                | Fault::Isolate
        )
    };
    let any = |predicate: &dyn Fn(Fault) -> bool| active.iter().any(|(other, _)| predicate(*other));
    if is_exclusive(fault) {
        return active.is_empty();
    }
    if fault.targets_gateway() || fault == Fault::UpgradeGateway {
        // The relay needs the gateway.
        return !any(&|other| other.targets_gateway() || other == Fault::PeerPartition);
    }
    if matches!(fault, Fault::RotateTokens | Fault::TemporaryAgent) {
        // A new token must not be rotated away before its agent has enrolled.
        return !any(&|other| {
            matches!(other, Fault::RotateTokens | Fault::TemporaryAgent) || is_exclusive(other)
        });
    }
    let busy = |index| active.iter().any(|(_, others)| others.contains(index));
    let unavailable = active
        .iter()
        .filter(|(other, _)| other.blocks_new_sessions());
    let serving = members - unavailable.map(|(_, others)| others.len()).sum::<usize>();
    let loses_quorum = fault.blocks_voting() && any(&Fault::blocks_voting);
    let loses_service = fault.interrupts_service() && serving <= 1;
    !(victims.iter().any(busy) || any(&is_exclusive) || loses_quorum || loses_service)
}

#[cfg(test)]
mod tests {
    use warren_testkit::faults::relay::CloseMode;

    use super::*;
    use crate::cluster::BlockedDirections;

    type Active = (Fault, &'static [usize]);

    /// Member 2 is the leader.
    fn allowed(fault: Fault, victim: Option<usize>, active: &[Active]) -> bool {
        let victims = select_victims(fault, victim, 3, || Some(2)).unwrap();
        can_start(fault, &victims, active, 3)
    }

    #[test]
    fn concurrent_faults_keep_quorum_and_one_serving_member() {
        let killed: Active = (Fault::Kill, &[0]);
        let holed: Active = (Fault::BlackHole(BlockedDirections::Both), &[1]);
        assert!(
            !allowed(Fault::Freeze, Some(1), &[killed]),
            "two votes of three would be gone"
        );
        assert!(allowed(holed.0, Some(1), &[killed]));
        assert!(
            !allowed(Fault::Drain, Some(2), &[killed, holed]),
            "no member would serve"
        );
        assert!(!allowed(Fault::Drain, None, &[killed, holed]));
        assert!(
            !allowed(Fault::Reload, Some(0), &[killed]),
            "one fault at a time"
        );
        assert!(allowed(Fault::KillGateway, None, &[killed, holed]));
        assert!(!allowed(
            Fault::FreezeGateway,
            None,
            &[(Fault::KillGateway, &[])]
        ));
    }

    #[test]
    fn quorum_loss_excludes_other_member_faults() {
        assert_eq!(
            select_victims(Fault::LoseQuorum, None, 3, || Some(2)).unwrap(),
            [2, 0]
        );
        assert!(allowed(Fault::LoseQuorum, None, &[]));
        assert!(!allowed(
            Fault::LoseQuorum,
            None,
            &[(Fault::TemporaryAgent, &[])]
        ));
        let lost: Active = (Fault::LoseQuorum, &[2, 0]);
        assert!(!allowed(Fault::Cut(CloseMode::Fin), Some(1), &[lost]));
        assert!(allowed(Fault::KillGateway, None, &[lost]));
    }
}
