//! Persists failed sessions in a JSON Lines file, so that they survive a gateway restart.

use std::{
    error::Error,
    fs, io,
    path::Path,
    time::{Duration, SystemTime},
};

use tracing::warn;
use warren_fs::line_appender::{AppenderOptions, LineAppender, LogRotation, rotated_path};

use super::SessionRecord;

/// Maximum age of the records that are loaded at startup. It is limited because records contain
/// callers' addresses.
const RETENTION: Duration = Duration::from_secs(7 * 24 * 3_600);

/// Size at which the file is rotated, in bytes. Roughly ten thousand sessions.
const MAX_FILE_BYTES: usize = 8 << 20;
/// Number of routing candidates saved per attempt, in addition to the chosen agent.
const MAX_CANDIDATES: usize = 8;

/// Loads the records at `path`, oldest first, and returns them with an appender for new ones. The
/// appender is `None` if the file cannot be opened, and the gateway then runs without it.
#[allow(clippy::disallowed_methods, reason = "runs before serving")]
pub(super) fn load_and_open(
    path: &Path,
    now: SystemTime,
) -> (Vec<SessionRecord>, Option<LineAppender<SessionRecord>>) {
    let mut records = Vec::new();
    for file in [&rotated_path(path, 1), path] {
        match fs::read(file) {
            Ok(text) => records.extend(
                text.split(|byte| *byte == b'\n')
                    .filter_map(|line| parse_line(line, now)),
            ),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => warn!(
                path = %file.display(),
                error = &error as &dyn Error,
                "cannot read the history of failed sessions; earlier sessions will not be listed"
            ),
        }
    }

    let options = AppenderOptions {
        rotation: LogRotation::BySize {
            max_bytes: MAX_FILE_BYTES as u64,
            keep: 1,
            min_age: Duration::ZERO,
        },
        queue_capacity: 1_024,
        count: warren_fleet::metrics::count_access_log_entries,
        format_gap: |_, _| {},
    };
    let appender = LineAppender::start(path, options, format_line);
    (
        records,
        appender
            .inspect_err(|error| warn_not_saved(path, error))
            .ok(),
    )
}

fn warn_not_saved(path: &Path, error: &io::Error) {
    warn!(
        path = %path.display(),
        error = error as &dyn Error,
        "cannot save the history of failed sessions; this history will be lost on restart"
    );
}

/// Returns a copy of the record with shorter candidate lists. Each attempt lists every agent, and a
/// group may have hundreds.
pub(super) fn truncate_candidates(record: &SessionRecord) -> Box<SessionRecord> {
    let mut record = Box::new(record.clone());
    for attempt in &mut record.attempts {
        let chosen = attempt.chosen;
        let mut number = 0;
        attempt.candidates.retain(|candidate| {
            number += 1;
            number <= MAX_CANDIDATES || candidate.member == chosen
        });
    }
    record
}

fn format_line(record: &SessionRecord, text: &mut Vec<u8>) {
    // Serializing to a `Vec` with string keys cannot fail.
    if serde_json::to_writer(&mut *text, record).is_ok() {
        text.push(b'\n');
    }
}

/// Parses one line. Returns `None` if it has expired, was cut short by a crash or has an unknown
/// format.
fn parse_line(line: &[u8], now: SystemTime) -> Option<SessionRecord> {
    let record: SessionRecord = serde_json::from_slice(line).ok()?;
    let age = now.duration_since(record.closed?).unwrap_or_default();
    (age < RETENTION).then_some(record)
}

#[cfg(test)]
mod tests {
    use warren_balance::{CandidateRecord, Exclusion, SelectionRule};
    use warren_core::{
        config::Policy,
        id::{AgentId, GroupId},
    };
    use warren_tunnel::{OpenResult, ResetReason};

    use super::*;
    use crate::{SessionAttempt, SessionFailure, SessionOutcome};

    fn record(id: u64, outcome: SessionOutcome, rule: SelectionRule) -> SessionRecord {
        let agent = AgentId::from_random(2);
        let candidate = |score, excluded| CandidateRecord {
            member: agent,
            score,
            sessions: 3,
            excluded,
        };
        SessionRecord {
            activity: None,
            id,
            group: GroupId::from_random(1),
            resource: "db".parse().unwrap(),
            caller: "192.0.2.7:9".parse().unwrap(),
            caller_name: Some("run-7".into()),
            member: Some(agent),
            member_name: "a\"1\n".into(),
            targets: Default::default(),
            opened: SystemTime::now(),
            closed: Some(SystemTime::now()),
            compressed_bytes: None,
            bytes_up: 1,
            bytes_down: u64::MAX,
            outcome,
            http_status: None,
            detail: "in\ntwo lines".into(),
            attempts: vec![SessionAttempt {
                candidates: vec![
                    candidate(f64::INFINITY, Some(Exclusion::NoTunnel)),
                    candidate(0.5, None),
                ],
                chosen: agent,
                rule,
                result: OpenResult::Refused.as_str(),
                after: Duration::ZERO,
                took: Duration::from_micros(7),
                number: Some(4),
            }],
            trace: [7; 16],
            is_counted_by_peer: false,
        }
    }

    #[test]
    fn record_round_trips_through_json_line() {
        let rules = [
            SelectionRule::OnlyCandidate,
            SelectionRule::Panic,
            SelectionRule::NoCandidate,
        ]
        .into_iter()
        .chain(Policy::ALL.map(SelectionRule::Policy));
        let outcomes = [
            SessionOutcome::Reset(ResetReason::Revoked),
            SessionOutcome::NotOpened(SessionFailure::AgentRejected(OpenResult::Timeout)),
            SessionOutcome::NotOpened(SessionFailure::NoAgent),
        ];
        for (rule, outcome) in rules.flat_map(|rule| outcomes.map(|outcome| (rule, outcome))) {
            let record = record(7, outcome, rule);
            let mut line = Vec::new();
            format_line(&record, &mut line);
            assert_eq!(line.iter().filter(|byte| **byte == b'\n').count(), 1);
            assert_eq!(
                format!("{:?}", parse_line(&line, SystemTime::now()).unwrap()),
                format!("{record:?}")
            );
        }
    }

    #[tokio::test]
    async fn truncated_and_expired_lines_are_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("failed.jsonl");
        let ids = |now| {
            load_and_open(&path, now)
                .0
                .iter()
                .map(|record| record.id)
                .collect::<Vec<_>>()
        };
        let add = async |id| {
            let appender = load_and_open(&path, SystemTime::now()).1.unwrap();
            appender.append(Box::new(record(
                id,
                SessionOutcome::NotOpened(SessionFailure::NoAgent),
                SelectionRule::OnlyCandidate,
            )));
            appender.flush().await;
        };
        add(1).await;
        add(2).await;
        let text = fs::read(&path).unwrap();
        fs::write(&path, &text[..text.len() - 9]).unwrap();
        add(3).await;
        assert_eq!(ids(SystemTime::now()), [1, 3]);
        assert!(ids(SystemTime::now() + RETENTION).is_empty());
    }

    #[test]
    fn unwritable_path_is_not_fatal() {
        let (records, appender) =
            load_and_open(Path::new("/nowhere/failed.jsonl"), SystemTime::now());
        assert!(records.is_empty() && appender.is_none());
    }
}
