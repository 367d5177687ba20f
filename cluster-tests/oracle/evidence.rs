//! Collects all observations for the invariants.

use std::{fs, io, time::Duration};

use warren_testkit::history::RecordedHistory;

use crate::{
    chaos::{callers::CallerSession, cluster::ChaosCluster},
    oracle::{
        gateway_poller::{GatewayPoller, MemberSnapshot, SessionRecord},
        ledger::FaultLedger,
    },
};

#[derive(Debug, Default)]
pub(crate) struct Evidence {
    pub(crate) ledger: FaultLedger,
    /// Each caller's session, with the gateway's record of it if there is one.
    pub(crate) sessions: Vec<(CallerSession, Option<SessionRecord>)>,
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
    pub(crate) fn collect(
        cluster: &ChaosCluster,
        ledger: FaultLedger,
        sessions: Vec<CallerSession>,
        records: &GatewayPoller,
        history: RecordedHistory,
    ) -> Self {
        let with_record = |session: CallerSession| {
            let record = session
                .local_addr
                .and_then(|local_addr| records.find_session(local_addr, session.started));
            (session, record)
        };
        Self {
            ledger,
            sessions: sessions.into_iter().map(with_record).collect(),
            records: records.sessions(),
            snapshots: records.snapshots(),
            history,
            denied_connections: cluster.denied_connections(),
            leaks: super::find_leaks(cluster),
        }
    }

    /// Writes the observations next to the process logs, for debugging.
    pub(crate) fn save(&self, cluster: &ChaosCluster) -> io::Result<()> {
        let calls = self
            .history
            .calls
            .iter()
            .map(|entry| format!("{entry:?}\n"));
        fs::write(cluster.log_dir().join("calls"), calls.collect::<String>())?;
        let sessions = self.sessions.iter().map(|session| format!("{session:?}\n"));
        fs::write(
            cluster.log_dir().join("sessions"),
            sessions.collect::<String>(),
        )?;
        fs::write(
            cluster.log_dir().join("faults"),
            format!("{:#?}", self.ledger),
        )
    }

    /// Returns the member that served the session, according to the gateway. Bulk sessions have no
    /// record.
    pub(crate) fn member_of(record: Option<&SessionRecord>) -> Option<&str> {
        record
            .map(|record| &*record.member)
            .filter(|member| !member.is_empty())
    }

    /// Returns whether the gateway had a fault at or shortly before `at`, so that its view of the
    /// group may be stale.
    pub(crate) fn gateway_recently_restarted(&self, at: Duration) -> bool {
        const SYNC_TIME: Duration = Duration::from_secs(3);
        let gateways = self
            .ledger
            .entries()
            .filter(|entry| entry.fault.targets_gateway());
        gateways
            .into_iter()
            .any(|entry| at >= entry.from && at <= entry.end_time() + SYNC_TIME)
    }
}
