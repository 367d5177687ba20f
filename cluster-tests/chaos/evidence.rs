//! Collects all observations for the invariants.

use std::{fs, io, time::Duration};

use warren_testkit::history::Told;

use super::{
    callers::Seen,
    ledger::Ledger,
    records::{Look, Record, Records},
    world::World,
};

#[derive(Debug, Default)]
pub(super) struct Evidence {
    pub(super) ledger: Ledger,
    /// Each caller's session, with the gateway's record of it if there is one.
    pub(super) sessions: Vec<(Seen, Option<Record>)>,
    /// All records of the gateway.
    pub(super) records: Vec<Record>,
    pub(super) looks: Vec<Look>,
    /// The history of config reads and writes.
    pub(super) told: Told,
    /// How often a connection reached a denied target.
    pub(super) tripped: usize,
    /// Logs that contain a secret, and its kind.
    pub(super) leaks: Vec<String>,
}

impl Evidence {
    pub(super) fn gather(
        world: &World,
        ledger: Ledger,
        sessions: Vec<Seen>,
        records: &Records,
        told: Told,
    ) -> Self {
        let with_record = |seen: Seen| {
            let record = seen.local.and_then(|local| records.of(local, seen.begun));
            (seen, record)
        };
        Self {
            ledger,
            sessions: sessions.into_iter().map(with_record).collect(),
            records: records.all(),
            looks: records.looks(),
            told,
            tripped: world.tripped(),
            leaks: super::invariants::leaks(world),
        }
    }

    /// Writes the observations next to the process logs, for debugging.
    pub(super) fn keep(&self, world: &World) -> io::Result<()> {
        let calls = self.told.entries.iter().map(|entry| format!("{entry:?}\n"));
        fs::write(world.home().join("calls"), calls.collect::<String>())?;
        let sessions = self.sessions.iter().map(|session| format!("{session:?}\n"));
        fs::write(world.home().join("sessions"), sessions.collect::<String>())?;
        fs::write(world.home().join("faults"), format!("{:#?}", self.ledger))
    }

    /// Returns the member that served the session, according to the gateway. Bulk sessions have no record.
    pub(super) fn member_of(record: Option<&Record>) -> Option<&str> {
        record.map(|record| &*record.member).filter(|member| !member.is_empty())
    }

    /// Returns whether the gateway had a fault at or shortly before `at`, so that its view of the group may
    /// be stale.
    pub(super) fn is_gateway_new(&self, at: Duration) -> bool {
        const HEARS_WITHIN: Duration = Duration::from_secs(3);
        let gateways = self.ledger.hurts().filter(|hurt| hurt.fault.is_gateways());
        gateways.into_iter().any(|hurt| at >= hurt.from && at <= hurt.over() + HEARS_WITHIN)
    }
}
