use warren_core::group::{epoch_grant::RaftReport, membership::VoterSet};

use super::*;
use crate::{AgentContact, Membership};

fn id(number: u64) -> AgentId {
    AgentId::from_random(number)
}

/// Returns a group of `voters` and one learner, 9, at index 10. The `connected` agents have its log
/// and no quorum.
fn group(voters: u64, connected: &[u64]) -> Evidence {
    let set = VoterSet {
        epoch: 1,
        applied: 10,
        voters: (1..=voters).map(id).collect(),
    };
    let members = (1..=voters)
        .chain([9])
        .map(|number| (id(number), Box::default()))
        .collect();
    let raft = RaftReport {
        log_id: 7,
        last_log_index: 10,
        voters: set.voters.clone(),
        ..Default::default()
    };
    let report = AgentReport {
        epoch: 1,
        applied: 10,
        raft,
        ..Default::default()
    };
    let contact = AgentContact {
        arrival: 0,
        responding_ms: Some(60_000),
        is_stopping: false,
        report: Some(report),
    };
    Evidence {
        site: SiteRecord {
            membership: Membership {
                set,
                members: std::sync::Arc::new(members),
            },
            ..Default::default()
        },
        revoked: BTreeSet::new(),
        contacts: connected
            .iter()
            .map(|number| (id(*number), contact.clone()))
            .collect(),
        is_complete: true,
        has_conflicting_log: false,
        has_remote_contacts: false,
        replacements: BTreeSet::new(),
    }
}

fn report(evidence: &mut Evidence, number: u64) -> &mut AgentReport {
    evidence
        .contacts
        .get_mut(&id(number))
        .unwrap()
        .report
        .as_mut()
        .unwrap()
}

fn roll_back(evidence: &mut Evidence, number: u64, has_quorum: bool) {
    let report = report(evidence, number);
    report.applied = 5;
    report.raft.last_log_index = 5;
    report.has_quorum = has_quorum;
}

#[test]
fn tie_is_broken_only_in_a_pair_whose_other_voter_no_gateway_reaches() {
    assert_eq!(
        group(2, &[2, 9]).automatic_seed(),
        Some((id(2), GrantReason::QuorumLost))
    );
    assert_eq!(group(2, &[1, 2]).automatic_seed(), None);
    assert_eq!(group(2, &[9]).automatic_seed(), None);
    assert_eq!(group(3, &[3, 9]).automatic_seed(), None);
    assert_eq!(group(3, &[3]).admin_seed(None), Ok(id(3)));
    assert_eq!(
        group(3, &[3, 8]).admin_seed(Some(id(8))),
        Err(RecoveryRefused::NotEligible(id(8)))
    );
}

#[test]
fn group_with_quorum_is_left_alone() {
    let mut evidence = group(2, &[2]);
    report(&mut evidence, 2).has_quorum = true;
    assert_eq!(evidence.automatic_seed(), None);
    assert_eq!(evidence.admin_seed(None), Err(RecoveryRefused::HasQuorum));
}

#[test]
fn voters_that_are_revoked_or_say_that_they_cannot_vote_are_given_up() {
    let revoked = Evidence {
        revoked: [id(1), id(2)].into(),
        ..group(3, &[3])
    };
    assert_eq!(
        revoked.automatic_seed(),
        Some((id(3), GrantReason::QuorumLost))
    );
    let mut failed = group(3, &[1, 2, 3]);
    report(&mut failed, 1).raft.failed = true;
    assert_eq!(failed.automatic_seed(), None);
    report(&mut failed, 3).raft.failed = true;
    assert_eq!(
        failed.automatic_seed(),
        Some((id(2), GrantReason::QuorumLost))
    );
}

#[test]
fn new_agent_takes_over_only_with_consent_and_when_every_voter_is_revoked() {
    let orphaned = Evidence {
        revoked: [id(1)].into(),
        ..group(1, &[8])
    };
    assert_eq!(orphaned.automatic_seed(), None);
    assert_eq!(
        Evidence {
            replacements: [id(8)].into(),
            ..group(1, &[8])
        }
        .automatic_seed(),
        None
    );
    let allowed = Evidence {
        replacements: [id(8)].into(),
        ..orphaned
    };
    assert_eq!(
        allowed.automatic_seed(),
        Some((id(8), GrantReason::Replacement))
    );
}

#[test]
fn rollback_needs_a_majority_that_one_liar_cannot_complete() {
    let mut evidence = group(3, &[1, 2, 3]);
    report(&mut evidence, 3).has_quorum = true;
    roll_back(&mut evidence, 1, true);
    roll_back(&mut evidence, 2, false);
    assert_eq!(evidence.automatic_seed(), None, "agent 2 is only cut off");
    roll_back(&mut evidence, 2, true);
    assert_eq!(
        evidence.automatic_seed(),
        Some((id(3), GrantReason::Rollback))
    );
}

#[test]
fn liar_cannot_use_up_the_epochs() {
    let mut evidence = group(2, &[1, 2]);
    report(&mut evidence, 1).epoch = u64::MAX;
    report(&mut evidence, 2).epoch = 3 * EPOCHS_PER_RECOVERY;
    assert_eq!(evidence.next_epoch(7), 4 * EPOCHS_PER_RECOVERY + 7);
}

#[test]
fn recovery_is_due_only_after_an_uninterrupted_delay() {
    let delay_ms = millis(Timing::current().grant_delay);
    let is_due = |evidence: &Evidence, step_ms: u64| {
        let mut timer = RecoveryTimer::default();
        (0..=4)
            .map(|step| timer.check(evidence, step * step_ms).is_some())
            .collect::<Vec<_>>()
    };
    let mut evidence = group(2, &[2]);
    assert_eq!(
        is_due(&evidence, delay_ms / 4),
        [false, false, false, false, true]
    );
    assert_eq!(
        is_due(&evidence, delay_ms + 1),
        [false; 5],
        "the gateway was stalled"
    );
    assert_eq!(
        is_due(
            &Evidence {
                is_complete: false,
                ..evidence.clone()
            },
            delay_ms
        ),
        [false; 5]
    );
    evidence.contacts.get_mut(&id(2)).unwrap().responding_ms = Some(1);
    assert_eq!(
        is_due(&evidence, delay_ms),
        [false; 5],
        "the other voter may be reconnecting"
    );
}
