//! Tests for rollback detection.

use proptest::prelude::*;

use super::*;
use crate::state::RequestId;

/// The log index at which the checkpoint was taken. Every entry up to it is a config change.
const ACKNOWLEDGED: u64 = 20;

fn lineage(requests: impl IntoIterator<Item = u64>) -> ConfigLineage {
    let mut lineage = ConfigLineage::default();
    for request in requests {
        lineage.record(RequestId(request.into()), 1);
    }
    lineage
}

fn checkpoint(voters: usize) -> ConfigCheckpoint {
    let voters = (1..=voters as u64).map(AgentId::from_random).collect();
    ConfigCheckpoint {
        group: GroupId::from_random(1),
        issued_at_ms: 5,
        revision: ACKNOWLEDGED,
        lineage: lineage(1..=ACKNOWLEDGED),
        voter_set: VoterSet { epoch: 2, applied: ACKNOWLEDGED, voters },
        config_digest: [0; 32],
        listeners_digest: [0; 32],
    }
}

/// A voter whose log is a prefix of the true one.
fn voter(applied: u64, last_log: u64, quorum: bool) -> VoterProgress {
    VoterProgress { epoch: 2, has_grant: false, applied, last_log, quorum, lineage: lineage(1..=applied) }
}

/// Returns the survivor's position in `reports`, if they show a rollback in a group of `voters`.
fn survivor(voters: usize, reports: &[VoterProgress]) -> Option<u64> {
    let checkpoint = checkpoint(voters);
    let reports = (1..).map(AgentId::from_random).zip(reports.iter().cloned()).collect();
    let rollback = detect_rollback(Some(&checkpoint), &checkpoint.voter_set, &reports)?;
    (0..9).find(|number| AgentId::from_random(number + 1) == rollback.survivor)
}

#[test]
fn rollback_is_detected_whatever_the_index_and_revision() {
    let diverged = |changes: u64| VoterProgress {
        lineage: lineage((1..=5).chain(100..95 + changes)),
        ..voter(90, 90, true)
    };
    let no_log = VoterProgress { epoch: 0, ..voter(0, 0, false) };
    let stranded = |applied| VoterProgress { epoch: 3, has_grant: true, ..voter(applied, applied, true) };
    let table = [
        ("grant withdrawn", 1, vec![stranded(5)], Some(0)),
        ("grant withdrawn, two voters", 2, vec![voter(3, 3, false), stranded(5)], Some(1)),
        ("grant withdrawn, nothing lost", 2, vec![voter(3, 3, false), stranded(20)], None),
        ("restored", 1, vec![voter(5, 5, true)], Some(0)),
        ("restored and still replaying", 1, vec![voter(2, 5, false)], Some(0)),
        ("index has grown past", 1, vec![diverged(5)], Some(0)),
        ("equal revision", 1, vec![diverged(ACKNOWLEDGED)], Some(0)),
        ("higher revision", 1, vec![diverged(ACKNOWLEDGED + 3)], Some(0)),
        ("earlier epoch", 1, vec![VoterProgress { epoch: 1, ..voter(30, 30, true) }], Some(0)),
        ("log lost", 1, vec![no_log.clone()], Some(0)),
        (
            "same config, shorter log",
            1,
            vec![VoterProgress { applied: 9, last_log: 9, ..voter(20, 20, true) }],
            Some(0),
        ),
        ("different moments", 3, vec![voter(3, 3, false), voter(9, 9, false), no_log], Some(1)),
        ("untouched minority", 3, vec![voter(3, 3, true), voter(3, 3, true), voter(20, 20, false)], Some(2)),
        ("minority restored", 3, vec![voter(3, 3, false), voter(20, 20, true), voter(20, 20, true)], None),
        ("majority not connected", 3, vec![voter(3, 3, false)], None),
        ("not voters", 1, vec![voter(20, 20, true), voter(3, 3, true), voter(3, 3, true)], None),
        ("replaying", 1, vec![voter(2, 20, false)], None),
        ("already in a new epoch", 1, vec![VoterProgress { epoch: 3, ..voter(5, 5, true) }], None),
    ];
    for (case, voters, reports, expected) in table {
        assert_eq!(survivor(voters, &reports), expected, "{case}");
    }
}

#[test]
fn liar_that_completes_the_majority_is_not_the_survivor() {
    let liar = VoterProgress { lineage: lineage(1..=ACKNOWLEDGED + 9), ..voter(3, 3, false) };
    assert_eq!(survivor(3, &[voter(20, 20, false), voter(3, 3, false), liar]), Some(0));
}

#[test]
fn only_a_later_or_diverged_checkpoint_is_missing_from_the_store() {
    let stored = checkpoint(1);
    let held = |issued_at_ms, lineage| ConfigCheckpoint { issued_at_ms, lineage, ..checkpoint(1) };
    let table = [
        (stored.clone(), false),
        (held(4, lineage(1..=3)), false),
        (held(9, lineage(1..=3)), false),
        (held(9, lineage(1..=ACKNOWLEDGED)), true),
        (held(4, lineage(1..=ACKNOWLEDGED + 1)), true),
        (held(4, lineage([1, 2, 77])), true),
    ];
    for (held, expected) in table {
        assert_eq!(held.is_missing_from(Some(&stored)), expected, "{held:?}");
    }
    assert!(stored.is_missing_from(None));
}

fn any_report() -> impl Strategy<Value = VoterProgress> {
    (0..4_u64, 0..40_u64, 0..40_u64, any::<bool>()).prop_map(|(epoch, applied, last_log, quorum)| {
        VoterProgress { epoch, ..voter(applied, last_log, quorum) }
    })
}

proptest! {
    /// A majority has the entry in its log, has applied any part of that log, and may be disconnected.
    #[test]
    fn restarts_and_lagging_voters_are_never_a_rollback(
        voters in proptest::collection::vec((0..40_u64, 0..40_u64, any::<bool>()), 1..=5),
        disconnected in 0..3_usize,
    ) {
        let reports = voters.iter().enumerate().map(|(position, &(applied, last_log, quorum))| {
            let last_log = if position <= voters.len() / 2 { last_log.max(ACKNOWLEDGED) } else { last_log };
            voter(applied.min(last_log), last_log, quorum)
        });
        prop_assert_eq!(survivor(voters.len(), &reports.skip(disconnected).collect::<Vec<_>>()), None);
    }

    #[test]
    fn one_liar_cannot_cause_a_rollback(lie in any_report(), lagging in 0..=ACKNOWLEDGED) {
        let (leader, cut_off) = (voter(20, 20, true), voter(lagging, lagging, false));
        prop_assert_eq!(survivor(2, &[leader.clone(), lie.clone()]), None);
        prop_assert_eq!(survivor(3, &[leader, cut_off, lie]), None);
    }

    #[test]
    fn one_liar_cannot_hide_a_rollback(lie in any_report(), restored in 0..ACKNOWLEDGED) {
        let restored = voter(restored, restored, true);
        prop_assert!(survivor(3, &[restored.clone(), restored, lie]).is_some());
    }
}
