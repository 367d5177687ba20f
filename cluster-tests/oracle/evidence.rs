//! Collects all observations for the invariants.

use std::{fmt, fs, io, path::Path, time::Duration};

use warren_testkit::{history::RecordedHistory, load::CallerSession};

use crate::oracle::{
    gateway_log::{MemberSnapshot, SessionRecord},
    ledger::FaultLedger,
};

/// A caller's port may be reused, but not within this time.
const MATCH_WINDOW: Duration = Duration::from_secs(2);

/// What was observed during a run.
#[derive(Debug, Default)]
pub(crate) struct Evidence {
    pub(crate) ledger: FaultLedger,
    /// The sessions to targets that are allowed.
    pub(crate) sessions: Vec<CallerSession>,
    /// The sessions to denied targets. One fails unless it is closed without data.
    pub(crate) denied_sessions: Vec<CallerSession>,
    /// Whether every session that reached the gateway has a record. That is not so if the gateway
    /// was killed.
    pub(crate) has_all_records: bool,
    /// All records of the gateway.
    pub(crate) records: Vec<SessionRecord>,
    pub(crate) snapshots: Vec<MemberSnapshot>,
    /// The history of config reads and writes.
    pub(crate) history: RecordedHistory,
    /// How often a connection reached a denied target.
    pub(crate) denied_connections: usize,
    /// Logs that contain a secret, and its kind.
    pub(crate) leaks: Vec<String>,
}

impl Evidence {
    /// Writes the observations to files in `dir`, for debugging.
    pub(crate) fn save(&self, dir: &Path) -> io::Result<()> {
        save_lines(&dir.join("calls"), &self.history.calls)?;
        save_lines(&dir.join("sessions"), &self.sessions)?;
        save_lines(&dir.join("records"), &self.records)?;
        fs::write(dir.join("faults"), format!("{:#?}", self.ledger))
    }

    /// Returns the gateway's record of a session. Bulk sessions have no address to match.
    pub(crate) fn record_of(&self, session: &CallerSession) -> Option<&SessionRecord> {
        let caller = session.local_addr?.to_string();
        let distance = |record: &&SessionRecord| record.started.abs_diff(session.started);
        let nearest = self
            .records
            .iter()
            .filter(|record| record.caller == caller)
            .min_by_key(distance);
        nearest.filter(|record| self.has_all_records || distance(record) < MATCH_WINDOW)
    }

    /// Returns the member that the gateway tried last for a session, or `None` if that is unknown.
    pub(crate) fn member_of(&self, session: &CallerSession) -> Option<&str> {
        let member = self.record_of(session).map_or("", |record| &record.member);
        // With all records, a session without a member is known to have had none.
        (self.has_all_records || !member.is_empty()).then_some(member)
    }

    /// Returns whether the gateway had a fault at or shortly before `at`, so that its view of the
    /// group may be stale.
    pub(crate) fn gateway_recently_restarted(&self, at: Duration) -> bool {
        const SYNC_TIME: Duration = Duration::from_secs(3);
        let gateways = self
            .ledger
            .entries
            .iter()
            .filter(|entry| entry.fault.targets_gateway());
        gateways
            .into_iter()
            .any(|entry| at >= entry.from && at <= entry.end_time() + SYNC_TIME)
    }
}

fn save_lines(path: &Path, items: &[impl fmt::Debug]) -> io::Result<()> {
    fs::write(
        path,
        items
            .iter()
            .map(|item| format!("{item:?}\n"))
            .collect::<String>(),
    )
}
