//! Decides whether a fault may overlap the active ones. At least one member must keep serving, and
//! the group must keep its quorum. A fault that deliberately breaks this must be the only one that
//! affects members.

use crate::cluster::fault::{Fault, Victim};

/// Returns the indices of the initial members that the fault affects.
pub(super) fn select_victims(fault: Fault, leader: usize, members: usize) -> Vec<usize> {
    match (fault, fault.victim()) {
        (_, Some(Victim::Member(index))) => vec![index],
        (_, Some(Victim::Leader)) => vec![leader],
        (Fault::KillAll | Fault::RestoreAll, None) => (0..members).collect(),
        (Fault::LoseQuorum, None) => vec![leader, (leader + 1) % members],
        (_, None) => Vec::new(),
    }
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
                | Fault::Isolate(_)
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
    use super::*;
    use crate::cluster::fault::BlockedDirections;

    #[test]
    fn concurrent_faults_keep_quorum_and_one_serving_member() {
        let first = Victim::Member(0);
        let second = Victim::Member(1);
        let third = Victim::Member(2);
        let allowed = |fault: Fault, active: &[(Fault, &[usize])]| {
            can_start(fault, &select_victims(fault, 2, 3), active, 3)
        };
        let killed: (Fault, &[usize]) = (Fault::Kill(first), &[0]);
        assert!(
            !allowed(Fault::Freeze(second), &[killed]),
            "two votes of three would be gone"
        );
        assert!(allowed(
            Fault::BlackHole(second, BlockedDirections::Both),
            &[killed]
        ));
        let holed: (Fault, &[usize]) = (Fault::BlackHole(second, BlockedDirections::Both), &[1]);
        assert!(
            !allowed(Fault::Drain(third), &[killed, holed]),
            "no member would serve"
        );
        assert!(!allowed(Fault::Drain(Victim::Leader), &[killed, holed]));
        assert!(
            !allowed(Fault::Reload(first), &[killed]),
            "one fault at a time"
        );
        assert!(allowed(Fault::KillGateway, &[killed, holed]));
        assert!(!allowed(Fault::FreezeGateway, &[(Fault::KillGateway, &[])]));
    }

    #[test]
    fn quorum_loss_excludes_other_member_faults() {
        assert_eq!(select_victims(Fault::LoseQuorum, 2, 3), [2, 0]);
        assert!(can_start(Fault::LoseQuorum, &[2, 0], &[], 3));
        assert!(!can_start(
            Fault::LoseQuorum,
            &[2, 0],
            &[(Fault::TemporaryAgent, &[])],
            3
        ));
        let lost: (Fault, &[usize]) = (Fault::LoseQuorum, &[2, 0]);
        assert!(!can_start(
            Fault::Cut(
                Victim::Member(1),
                warren_testkit::faults::relay::CloseMode::Fin
            ),
            &[1],
            &[lost],
            3
        ));
        assert!(can_start(Fault::KillGateway, &[], &[lost], 3));
    }
}
