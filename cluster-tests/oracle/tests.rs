//! Violates each invariant with hand-written evidence, and checks that the violation is reported.

use std::time::Duration;

use warren_testkit::{
    history::{CallOutcome, CallRecord, Op},
    load::{CallerSession, SessionError},
};

use super::{
    gateway_log::{MemberSnapshot, SessionRecord},
    ledger::FaultLedger,
    *,
};
use crate::cluster::Fault;

const CALLER: &str = "127.0.0.1:1";

pub(super) const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Adds a fault on member `a`.
pub(super) fn add_fault(ledger: &mut FaultLedger, fault: Fault, from: u64, until: u64) {
    let entry = ledger.record_start(fault, vec!["a".to_owned()], secs(from));
    ledger.entries[entry].until = Some(secs(until));
}

/// Returns a ledger with one fault on member `a`.
pub(super) fn ledger(fault: Fault, from: u64, until: u64) -> FaultLedger {
    let mut ledger = FaultLedger::default();
    add_fault(&mut ledger, fault, from, until);
    ledger
}

fn evidence_with_fault(fault: Fault, from: u64, until: u64) -> Evidence {
    Evidence {
        ledger: ledger(fault, from, until),
        ..Evidence::default()
    }
}

/// A session that was reset at `ended`.
fn lost(started: u64, opened: Option<u64>, ended: u64) -> CallerSession {
    CallerSession {
        local_addr: CALLER.parse().ok(),
        opened: opened.map(secs),
        ended: secs(ended),
        outcome: Err(SessionError::Lost("reset".into())),
        ..CallerSession::starting_at(secs(started))
    }
}

fn record(member: &str, started: u64) -> SessionRecord {
    SessionRecord {
        caller: CALLER.to_owned(),
        member: member.to_owned(),
        started: secs(started),
        attempted: secs(started),
        ..SessionRecord::default()
    }
}

/// A snapshot in which member `a` has a tunnel and is out of service.
fn snapshot(at: u64) -> MemberSnapshot {
    let members = vec!["a".to_owned()];
    MemberSnapshot {
        at: secs(at),
        with_tunnel: members.clone(),
        out_of_service: members,
    }
}

/// A write on top of revision 0 that takes one second.
fn write(invoked: u64, revision: u64) -> CallRecord {
    CallRecord {
        client: 0,
        op: Op::Write {
            expected: Some(0),
            document: 1,
        },
        outcome: CallOutcome::Written { revision },
        invoked: secs(invoked),
        returned: secs(invoked + 1),
    }
}

#[track_caller]
fn assert_clean(evidence: &Evidence) {
    assert_eq!(violations(&check(evidence)), [""; 0]);
}

#[track_caller]
fn assert_violates(evidence: &Evidence, invariant: &str) {
    let found = violations(&check(evidence));
    assert!(
        found
            .first()
            .is_some_and(|first| first.starts_with(invariant)),
        "{found:?}"
    );
}

#[test]
fn clean_run_has_no_violations() {
    let mut evidence = evidence_with_fault(Fault::Kill, 10, 15);
    evidence.records.push(record("a", 1));
    evidence.sessions = vec![
        lost(1, Some(1), 10),
        CallerSession {
            outcome: Ok(()),
            ..lost(1, Some(1), 2)
        },
    ];
    evidence
        .denied_sessions
        .push(CallerSession::starting_at(secs(1)));
    assert_clean(&evidence);
}

#[test]
fn corruption_and_truncation_are_violations() {
    let truncated = SessionError::Truncated("end of file".into());
    for (error, at) in [
        (SessionError::Corrupted("at byte 6000".into()), 9),
        (truncated.clone(), 9),
        (truncated, 100),
    ] {
        let mut evidence = evidence_with_fault(Fault::KillGateway, 100, 101);
        evidence.sessions.push(CallerSession {
            outcome: Err(error),
            ..lost(1, Some(1), at)
        });
        assert_violates(&evidence, "bytes arrive once");
    }
}

#[test]
fn unexplained_open_failure_and_session_loss_are_violations() {
    let mut evidence = evidence_with_fault(Fault::Kill, 10, 15);
    evidence.records = vec![record("a", 12), record("b", 1)];
    evidence.sessions = vec![lost(12, None, 13)];
    assert_violates(&evidence, "an open fails only");
    evidence.sessions = vec![lost(1, Some(1), 11)];
    assert_violates(&evidence, "a session is lost only");
}

#[test]
fn failure_without_a_record_is_explained_only_if_records_may_be_missing() {
    let mut evidence = evidence_with_fault(Fault::Kill, 10, 15);
    evidence.sessions.push(lost(9, None, 11));
    assert_clean(&evidence);
    evidence.has_all_records = true;
    assert_violates(&evidence, "an open fails only");
}

#[test]
fn connection_to_denied_target_is_violation() {
    assert_violates(
        &Evidence {
            denied_connections: 1,
            ..Evidence::default()
        },
        "nothing reaches",
    );
    assert_violates(
        &Evidence {
            denied_sessions: vec![lost(1, None, 2)],
            ..Evidence::default()
        },
        "nothing reaches",
    );
}

#[test]
fn revoked_agent_with_tunnel_or_session_is_violation() {
    let mut evidence = Evidence::default();
    evidence.ledger.record_revocation_request("a", secs(9));
    evidence.ledger.record_revocation_ack("a", secs(10));
    // This is still within the revocation timeout.
    evidence.snapshots.push(snapshot(15));
    assert_clean(&evidence);
    evidence.snapshots.push(snapshot(25));
    assert_violates(&evidence, "a revoked agent");
    evidence.snapshots.clear();
    evidence.records.push(record("a", 21));
    assert_violates(&evidence, "a revoked agent");
}

#[test]
fn edit_without_quorum_is_violation() {
    let mut evidence = evidence_with_fault(Fault::LoseQuorum, 10, 20);
    evidence.history.calls.push(write(12, 1));
    assert_violates(&evidence, "loss of quorum");
    // The second victim was still alive.
    evidence.ledger.entries[0].injected = secs(13);
    assert_clean(&evidence);
}

#[test]
fn long_outage_without_edit_is_violation() {
    let mut evidence = evidence_with_fault(Fault::Expire, 10, 75);
    assert_violates(&evidence, "the config is writable");
    evidence.history.calls.push(write(22, 1));
    assert_clean(&evidence);
}

#[test]
fn session_on_drained_or_disabled_member_is_violation() {
    for fault in [Fault::Drain, Fault::Disable] {
        let mut evidence = evidence_with_fault(fault, 10, 20);
        evidence.records = vec![record("b", 15), record("a", 21), record("a", 15)];
        // The gateway has not reported the change yet.
        assert_clean(&evidence);
        evidence.snapshots.push(snapshot(13));
        assert_violates(&evidence, "a draining or disabled");
        evidence.records.pop();
        assert_clean(&evidence);
    }
}

#[test]
fn drain_check_uses_attempt_time_not_connect_time() {
    let mut evidence = evidence_with_fault(Fault::Disable, 10, 20);
    evidence.snapshots.push(snapshot(11));
    // Another member was tried while this one was out.
    evidence.records.push(SessionRecord {
        attempted: secs(21),
        ..record("a", 15)
    });
    assert_clean(&evidence);
    evidence.records.push(SessionRecord {
        attempted: secs(15),
        ..record("a", 9)
    });
    assert_violates(&evidence, "a draining or disabled");
}

#[test]
fn inconsistent_history_and_leaked_secret_are_violations() {
    let mut evidence = Evidence::default();
    evidence.leaks.push("log holds agent.key".into());
    assert_violates(&evidence, "no secret");
    evidence.history.calls.push(write(1, 5));
    assert_violates(&evidence, "no acknowledged config change");
}
