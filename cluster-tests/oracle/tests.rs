//! Violates each invariant with hand-written evidence, and checks that the violation is reported.

use std::time::Duration;

use warren_testkit::history::{CallOutcome, CallRecord, Op, RecordedHistory};

use super::*;
use crate::{
    chaos::callers::{CallerKind, CallerSession, SessionEnd},
    cluster::fault::{Fault, Victim},
    oracle::gateway_poller::{MemberSnapshot, SessionRecord},
};

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn session(
    kind: CallerKind,
    started: u64,
    opened: Option<u64>,
    ended: u64,
    end: SessionEnd,
) -> CallerSession {
    CallerSession {
        kind,
        local_addr: None,
        started: secs(started),
        opened: opened.map(secs),
        ended: secs(ended),
        end,
    }
}

fn record(member: &str, started: u64) -> SessionRecord {
    SessionRecord {
        resource: "answers".to_owned(),
        member: member.to_owned(),
        started: secs(started),
        attempted: secs(started),
        outcome: "closed".to_owned(),
        detail: String::new(),
    }
}

/// A fault on member `a`.
fn evidence_with_fault(fault: Fault, from: u64, until: u64) -> Evidence {
    let mut evidence = Evidence::default();
    let number = evidence
        .ledger
        .record_start(fault, vec!["a".to_owned()], secs(from));
    evidence.ledger.record_end(number, secs(until));
    evidence
}

/// The invariants that are violated.
fn violated_invariants(evidence: &Evidence) -> Vec<&'static str> {
    let violated = check(evidence)
        .into_iter()
        .filter(|finding| !finding.violations.is_empty());
    violated.map(|finding| finding.invariant).collect()
}

#[test]
fn clean_run_has_no_violations() {
    let mut evidence = evidence_with_fault(Fault::Kill(Victim::Member(0)), 10, 15);
    evidence.sessions.push((
        session(CallerKind::OneShot, 1, Some(1), 2, SessionEnd::Completed),
        Some(record("a", 1)),
    ));
    evidence.sessions.push((
        session(
            CallerKind::Interactive,
            1,
            Some(1),
            10,
            SessionEnd::Lost("reset".into()),
        ),
        Some(record("a", 1)),
    ));
    evidence.sessions.push((
        session(
            CallerKind::Forbidden,
            1,
            None,
            1,
            SessionEnd::Lost("denied".into()),
        ),
        None,
    ));
    assert!(
        violated_invariants(&evidence).is_empty(),
        "{:?}",
        check(&evidence)
    );
}

#[test]
fn corruption_and_truncation_are_violations() {
    let truncated = || SessionEnd::Truncated("end of file".into());
    for (end, at) in [
        (SessionEnd::Corrupted("at byte 6000".into()), 9),
        (truncated(), 9),
        (truncated(), 100),
    ] {
        let mut evidence = evidence_with_fault(Fault::KillGateway, 100, 101);
        evidence
            .sessions
            .push((session(CallerKind::Interactive, 1, Some(1), at, end), None));
        assert!(
            violated_invariants(&evidence)[0].starts_with("bytes arrive once"),
            "{:?}",
            violated_invariants(&evidence)
        );
    }
}

#[test]
fn unexplained_open_failure_and_session_loss_are_violations() {
    let mut evidence = evidence_with_fault(Fault::Kill(Victim::Member(0)), 10, 15);
    evidence.sessions.push((
        session(
            CallerKind::OneShot,
            12,
            None,
            13,
            SessionEnd::Lost("reset".into()),
        ),
        Some(record("a", 12)),
    ));
    assert!(violated_invariants(&evidence)[0].starts_with("an open fails only"));
    let mut evidence = evidence_with_fault(Fault::Kill(Victim::Member(0)), 10, 15);
    evidence.sessions.push((
        session(
            CallerKind::Interactive,
            1,
            Some(1),
            11,
            SessionEnd::Lost("reset".into()),
        ),
        Some(record("b", 1)),
    ));
    assert!(violated_invariants(&evidence)[0].starts_with("a session is lost only"));
}

#[test]
fn connection_to_denied_target_is_violation() {
    let evidence = Evidence {
        denied_connections: 1,
        ..Evidence::default()
    };
    assert!(violated_invariants(&evidence)[0].starts_with("nothing reaches"));
}

#[test]
fn revoked_agent_with_tunnel_or_session_is_violation() {
    let mut evidence = Evidence::default();
    evidence.ledger.record_revocation_request("a", secs(9));
    evidence.ledger.record_revocation_ack("a", secs(10));
    evidence.snapshots.push(MemberSnapshot {
        at: secs(15),
        with_tunnel: vec!["a".to_owned()],
        ..MemberSnapshot::default()
    });
    assert!(
        violated_invariants(&evidence).is_empty(),
        "still within the revocation timeout"
    );
    evidence.snapshots.push(MemberSnapshot {
        at: secs(25),
        with_tunnel: vec!["a".to_owned()],
        ..MemberSnapshot::default()
    });
    assert!(violated_invariants(&evidence)[0].starts_with("a revoked agent"));
    evidence.snapshots.clear();
    evidence.records.push(record("a", 21));
    assert!(violated_invariants(&evidence)[0].starts_with("a revoked agent"));
}

#[test]
fn edit_without_quorum_is_violation() {
    let mut evidence = evidence_with_fault(Fault::LoseQuorum, 10, 20);
    evidence.history.calls.push(CallRecord {
        client: 0,
        op: Op::Write {
            expected: Some(0),
            document: 1,
        },
        outcome: CallOutcome::Written { revision: 1 },
        invoked: secs(12),
        returned: secs(13),
    });
    assert!(violated_invariants(&evidence)[0].starts_with("loss of quorum"));
}

#[test]
fn long_outage_without_edit_is_violation() {
    let mut evidence = evidence_with_fault(Fault::Expire(Victim::Member(0)), 10, 75);
    assert!(violated_invariants(&evidence)[0].starts_with("the config is writable"));
    evidence.history.calls.push(CallRecord {
        client: 0,
        op: Op::Write {
            expected: Some(0),
            document: 1,
        },
        outcome: CallOutcome::Written { revision: 1 },
        invoked: secs(22),
        returned: secs(23),
    });
    assert!(violated_invariants(&evidence).is_empty());
}

#[test]
fn session_on_drained_or_disabled_member_is_violation() {
    for fault in [
        Fault::Drain(Victim::Leader),
        Fault::Disable(Victim::Member(0)),
    ] {
        let mut evidence = evidence_with_fault(fault, 10, 20);
        evidence.records.push(record("b", 15));
        evidence.records.push(record("a", 21));
        assert!(violated_invariants(&evidence).is_empty());
        evidence.records.push(record("a", 15));
        assert!(
            violated_invariants(&evidence).is_empty(),
            "the gateway has not reported the change yet"
        );
        evidence.snapshots.push(MemberSnapshot {
            at: secs(13),
            out_of_service: vec!["a".to_owned()],
            ..MemberSnapshot::default()
        });
        assert!(violated_invariants(&evidence)[0].starts_with("a draining or disabled"));
    }
}

#[test]
fn drain_check_uses_attempt_time_not_connect_time() {
    let mut evidence = evidence_with_fault(Fault::Disable(Victim::Member(0)), 10, 20);
    evidence.snapshots.push(MemberSnapshot {
        at: secs(11),
        out_of_service: vec!["a".to_owned()],
        ..MemberSnapshot::default()
    });
    evidence.records.push(SessionRecord {
        attempted: secs(21),
        ..record("a", 15)
    });
    assert!(
        violated_invariants(&evidence).is_empty(),
        "another was tried while it was out"
    );
    evidence.records.push(SessionRecord {
        attempted: secs(15),
        ..record("a", 9)
    });
    assert_eq!(violated_invariants(&evidence).len(), 1);
}

#[test]
fn inconsistent_history_and_leaked_secret_are_violations() {
    let op = Op::Write {
        expected: Some(0),
        document: 1,
    };
    let outcome = CallOutcome::Written { revision: 5 };
    let entry = CallRecord {
        client: 0,
        op,
        outcome,
        invoked: secs(1),
        returned: secs(2),
    };
    let history = RecordedHistory {
        calls: vec![entry],
        ..RecordedHistory::default()
    };
    let evidence = Evidence {
        history,
        leaks: vec!["log holds agent.key".into()],
        ..Evidence::default()
    };
    assert_eq!(violated_invariants(&evidence).len(), 2);
}
