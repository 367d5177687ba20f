//! Tests of the decisions on epoch grants.

use super::*;

const GRANT_DELAY_MS: u64 = millis(Timing::DEFAULT.grant_delay);
const RECONNECT_GRACE_MS: u64 = millis(Timing::DEFAULT.grant_reconnect_grace);
const GROUP: GroupId = GroupId::from_random(9);
const LATER: u64 = 1_000_007;
const APPLIED: u64 = 50;

fn agent(number: u64) -> AgentId {
    AgentId::from_random(number)
}

fn agents(numbers: &[u64]) -> BTreeSet<AgentId> {
    numbers.iter().copied().map(agent).collect()
}

fn signed(survivor: u64, epoch: u64) -> SignedGrant {
    let grant = EpochGrant {
        group: GROUP,
        base_epoch: 1,
        epoch,
        survivor: agent(survivor),
        survivor_log_id: 1,
        reason: GrantReason::TieBreak,
        issued_at_ms: 0,
    };
    SignedGrant { grant, signature: [0; 64] }
}

/// The report of an up-to-date member without quorum.
fn report(voters: &[u64]) -> MemberReport {
    let raft =
        RaftReport { log_id: 1, last_log_index: APPLIED, voters: agents(voters), ..Default::default() };
    MemberReport { epoch: 1, quorum: false, revision: 5, has_agreed_state: true, raft }
}

fn behind(voters: &[u64]) -> MemberReport {
    let mut report = MemberReport { revision: 4, has_agreed_state: false, ..report(voters) };
    report.raft.last_log_index -= 1;
    report
}

/// The report of a member that has started `grant`.
fn started(grant: SignedGrant) -> MemberReport {
    let mut report = MemberReport { epoch: grant.grant.epoch, quorum: true, ..report(&[]) };
    (report.raft.voters, report.raft.grant) = ([grant.grant.survivor].into(), Some(grant));
    report
}

/// A group with members 1 to 5, of which those with `reports` have been connected for a long time.
fn evidence(voters: &[u64], revoked: &[u64], reports: &[(u64, MemberReport)]) -> GroupEvidence {
    let members = agents(&[1, 2, 3, 4, 5]);
    let contacts = reports.iter().map(|(number, report)| {
        (
            agent(*number),
            AgentContact { connected_ms: u64::MAX, stopping: false, report: Some(report.clone()) },
        )
    });
    GroupEvidence {
        ledger: GrantLedger::default(),
        agreed: AgreedMembership { epoch: 1, applied: APPLIED, revision: 5, voters: agents(voters), members },
        revoked: agents(revoked),
        contacts: contacts.collect(),
        is_complete: true,
    }
}

/// Returns the first action that unchanging evidence leads to.
fn first_action(evidence: &GroupEvidence) -> Option<GrantAction> {
    let mut arbiter = Arbiter::default();
    let mut times = [0, GRANT_DELAY_MS, PENDING_TIMEOUT_MS].into_iter();
    times.find_map(|now_ms| arbiter.decide(GROUP, evidence, now_ms, 7))
}

fn issued(evidence: &GroupEvidence) -> Option<(u64, GrantReason)> {
    let Some(GrantAction::Issue(grant)) = first_action(evidence) else { return None };
    assert!(grant.epoch > evidence.epoch().max(evidence.ledger.highest_epoch));
    Some((grant.survivor.number(), grant.reason))
}

#[test]
fn grants_are_automatic_only_if_nothing_is_lost() {
    let (two, three, five): (&[u64], &[u64], &[u64]) = (&[1, 2], &[1, 2, 3], &[1, 2, 3, 4, 5]);
    let (tie_break, failover) = (Some((1, GrantReason::TieBreak)), Some((1, GrantReason::Failover)));
    let with_quorum = |voters| MemberReport { quorum: true, ..report(voters) };
    let (mut disk_full, mut unapplied) = (report(two), behind(two));
    (disk_full.raft.failed, unapplied.raft.last_log_index) = (true, APPLIED);
    let log_lost = MemberReport { epoch: 0, ..report(&[]) };
    let table = [
        ("the other of two is lost", evidence(two, &[], &[(1, report(two))]), tie_break),
        ("the other of two is revoked", evidence(two, &[2], &[(1, report(two))]), tie_break),
        ("an entry is not applied yet", evidence(two, &[], &[(1, unapplied)]), tie_break),
        ("only the other's uplink is cut", evidence(two, &[], &[(1, with_quorum(two))]), None),
        ("only the peer link is cut", evidence(two, &[], &[(1, report(two)), (2, report(two))]), None),
        ("one lies about quorum", evidence(two, &[], &[(1, report(two)), (2, with_quorum(two))]), None),
        (
            "the other's disk is full",
            evidence(two, &[], &[(1, report(two)), (2, disk_full.clone())]),
            tie_break,
        ),
        ("the other lost its log", evidence(two, &[], &[(1, report(two)), (2, log_lost)]), tie_break),
        ("the survivor's disk is full", evidence(two, &[], &[(1, disk_full)]), None),
        ("the survivor went back in time", evidence(two, &[], &[(1, behind(two))]), None),
        ("a third voter was being added", evidence(two, &[], &[(1, report(three))]), failover),
        ("only a non-member is connected", evidence(two, &[], &[(8, report(&[2, 8]))]), None),
        ("two of three are lost", evidence(three, &[], &[(1, report(three))]), None),
        ("one of three claims to be one of two", evidence(three, &[], &[(1, report(two))]), None),
        ("three shrank to two", evidence(three, &[3], &[(1, report(two))]), tie_break),
        ("two of three are revoked", evidence(three, &[2, 3], &[(1, report(three))]), failover),
        ("and the third is behind", evidence(three, &[2, 3], &[(1, behind(three))]), None),
        (
            "three of five are revoked",
            evidence(five, &[3, 4, 5], &[(1, report(five)), (2, behind(five))]),
            failover,
        ),
        ("three of five are lost", evidence(five, &[5], &[(1, report(five)), (2, report(five))]), None),
        ("a learner outlives the only voter", evidence(&[2], &[], &[(1, report(&[2]))]), failover),
        ("and is behind", evidence(&[2], &[], &[(1, behind(&[2]))]), None),
        ("and still has its leader", evidence(&[2], &[], &[(1, with_quorum(&[2]))]), None),
    ];
    for (name, evidence, expected) in table {
        assert_eq!(issued(&evidence), expected, "{name}");
    }
}

#[test]
fn grant_waits_for_other_gateways_and_for_reconnects() {
    let ready = evidence(&[1, 2], &[], &[(1, report(&[1, 2]))]);
    let changed = |change: fn(&mut AgentContact)| {
        let mut evidence = ready.clone();
        evidence.contacts.values_mut().for_each(change);
        evidence
    };
    let incomplete = GroupEvidence { is_complete: false, ..ready.clone() };
    let mut other_is_silent = ready.clone();
    other_is_silent.contacts.insert(agent(2), AgentContact::default());
    let just_connected = changed(|contact| contact.connected_ms = RECONNECT_GRACE_MS - 1);
    for evidence in
        [&incomplete, &other_is_silent, &just_connected, &changed(|contact| contact.stopping = true)]
    {
        assert_eq!(first_action(evidence), None, "{evidence:?}");
    }
    // An interruption restarts the delay.
    let mut arbiter = Arbiter::default();
    let steps = [(&ready, 0), (&other_is_silent, 1), (&ready, 2), (&ready, GRANT_DELAY_MS + 1)];
    assert!(steps.into_iter().all(|(evidence, now_ms)| arbiter.decide(GROUP, evidence, now_ms, 7).is_none()));
    assert!(arbiter.decide(GROUP, &ready, GRANT_DELAY_MS + 2, 7).is_some());
}

#[test]
fn pending_grant_is_activated_or_withdrawn() {
    let (grant, two) = (signed(1, LATER), &[1, 2]);
    let mut declined = report(two);
    declined.raft.declined_epoch = LATER;
    let withdraw = GrantAction::Withdraw;
    for (reports, expected) in [
        (vec![(1, started(grant))], GrantAction::Activate(grant)),
        (vec![(1, declined)], withdraw(WithdrawReason::Declined)),
        (vec![(2, report(two))], withdraw(WithdrawReason::SurvivorLost)),
        (vec![(2, started(grant))], withdraw(WithdrawReason::SurvivorLost)),
        (vec![(1, MemberReport { quorum: true, ..report(two) })], withdraw(WithdrawReason::QuorumRestored)),
        (vec![(1, report(two))], withdraw(WithdrawReason::TimedOut)),
    ] {
        let ledger = GrantLedger::default().with_pending(grant);
        assert_eq!(first_action(&GroupEvidence { ledger, ..evidence(two, &[], &reports) }), Some(expected));
    }
}

#[test]
fn withdrawn_grant_is_overtaken_instead_of_activated() {
    let grant = signed(1, LATER);
    let ledger = GrantLedger::default().with_pending(grant).without_pending();
    let (two, three): (&[u64], &[u64]) = (&[1, 2], &[1, 2, 3]);
    let working = MemberReport { quorum: true, ..report(three) };
    for (voters, reports, expected) in [
        (two, vec![(1, started(grant))], (1, GrantReason::Failover)),
        (two, vec![(1, started(grant)), (2, report(two))], (2, GrantReason::TieBreak)),
        (three, vec![(1, started(grant)), (2, working.clone()), (3, working)], (2, GrantReason::Failover)),
    ] {
        assert_eq!(issued(&GroupEvidence { ledger, ..evidence(voters, &[], &reports) }), Some(expected));
    }
}

#[test]
fn restored_store_adopts_the_highest_presented_grant() {
    let (lower, higher) = (signed(1, LATER), signed(2, LATER + 1));
    let mut rivals = evidence(&[1, 2], &[], &[(1, started(lower)), (2, started(higher))]);
    assert_eq!(first_action(&rivals), Some(GrantAction::Activate(higher)));
    rivals.ledger = rivals.ledger.with_active(lower);
    assert_eq!(
        first_action(&rivals),
        Some(GrantAction::Activate(higher)),
        "the order of arrival is irrelevant"
    );
    rivals.ledger = rivals.ledger.with_active(higher);
    assert_eq!(first_action(&rivals), None);
}

#[test]
fn member_that_missed_an_epoch_waits_for_an_admin() {
    // Agent 2 won the tie-break and then died.
    let after_tie_break = |revoked: &[u64], returned: MemberReport| {
        let mut evidence = evidence(&[2], revoked, &[(1, returned)]);
        (evidence.ledger, evidence.agreed.epoch) = (evidence.ledger.with_active(signed(2, LATER)), LATER);
        evidence
    };
    let choice = |is_behind| Ok(RecoveryChoice { survivor: agent(1), is_behind });
    for (returned, is_behind) in [(report(&[1, 2]), false), (behind(&[1, 2]), true)] {
        let evidence = after_tie_break(&[], returned.clone());
        assert_eq!((first_action(&evidence), evidence.plan_recovery(None)), (None, choice(is_behind)));
        assert_eq!(issued(&after_tie_break(&[2], returned)).is_none(), is_behind);
    }
}

#[test]
fn other_member_continues_if_the_survivor_loses_its_new_log() {
    let two: &[u64] = &[1, 2];
    let after_grant = |reports: &[(u64, MemberReport)]| {
        let mut evidence = evidence(two, &[], reports);
        evidence.ledger = evidence.ledger.with_active(signed(2, LATER));
        issued(&evidence)
    };
    let log_lost = MemberReport { epoch: 0, ..behind(&[]) };
    assert_eq!(after_grant(&[(1, report(two)), (2, log_lost.clone())]), Some((1, GrantReason::Failover)));
    assert_eq!(after_grant(&[(1, behind(two)), (2, log_lost)]), None, "an acknowledged change is missing");
    assert_eq!(after_grant(&[(1, report(two))]), None, "the survivor may come back with its log");
}

#[test]
fn admin_recovery_picks_the_newest_log() {
    let five = &[1, 2, 3, 4, 5];
    let mut lost = evidence(five, &[], &[(1, behind(five)), (2, report(five)), (8, report(five))]);
    let choice = |number, is_behind| Ok(RecoveryChoice { survivor: agent(number), is_behind });
    assert_eq!(lost.plan_recovery(None), choice(2, false));
    assert_eq!(lost.plan_recovery(Some(agent(1))), choice(1, true));
    for number in [3, 8] {
        assert_eq!(lost.plan_recovery(Some(agent(number))), Err(RecoveryRefused::NotEligible(agent(number))));
    }
    lost.contacts.clear();
    assert_eq!(lost.plan_recovery(None), Err(RecoveryRefused::NoSurvivor));
    let working = evidence(five, &[], &[(1, MemberReport { quorum: true, ..report(five) })]);
    assert_eq!(working.plan_recovery(None), Err(RecoveryRefused::HasQuorum));
}

/// Tries every combination of what three agents can report, truthfully or not, in groups of one to three voters.
#[test]
fn no_report_deposes_a_connected_voter_or_loses_a_change() {
    let mut states = vec![None];
    for voters in [&[1_u64][..], &[1, 2], &[1, 3], &[2, 3], &[1, 2, 3]] {
        states.extend(
            [report(voters), behind(voters), MemberReport { quorum: true, ..report(voters) }].map(Some),
        );
    }
    let count = states.len();
    for voters in [&[1_u64][..], &[1, 2], &[1, 2, 3]] {
        for (combination, revoked) in (0..count.pow(3)).flat_map(|n| [(n, &[][..]), (n, &[2_u64][..])]) {
            let chosen = [combination % count, combination / count % count, combination / count / count];
            let reports = (1..).zip(chosen).filter(|(number, _)| !revoked.contains(number));
            let reports: Vec<_> =
                reports.filter_map(|(number, state)| Some((number, states[state].clone()?))).collect();
            let evidence = evidence(voters, revoked, &reports);
            let Some((survivor, _)) = issued(&evidence) else { continue };
            let own = evidence.report(agent(survivor)).unwrap();
            assert!(own.has_agreed_state && !own.quorum, "{evidence:?}");
            let mut others = voters.iter().filter(|voter| **voter != survivor);
            assert!(others.all(|voter| evidence.report(agent(*voter)).is_none()), "{evidence:?}");
            assert!(evidence.unreachable_voters().count() <= 1, "{evidence:?}");
        }
    }
}
