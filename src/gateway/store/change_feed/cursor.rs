//! A reader's position in the table of changes.
//!
//! Each change has the ID of its transaction. PostgreSQL assigns those as transactions begin to
//! write, so a low ID can commit after a high one. A cursor therefore also has the lower IDs that
//! were still in progress, from the snapshot of its read (PostgreSQL manual, "Transaction ID and
//! Snapshot Information Functions"). SQLite has one writer, so it numbers changes in commit order.

use std::time::Instant;

use super::{ChangedRows, MAX_CHANGES};
use crate::{
    Result, StoreError, clock,
    db::{Database, DbRow, sql},
};

/// An older cursor starts over, because its changes may have been deleted. In seconds.
pub(super) const MAX_AGE_S: u64 = 60;

/// The source of the row that has the [`Snapshot`].
const SNAPSHOT_SOURCE: &str = "";
/// The source of a change after which everything must be read again.
const RESET_SOURCE: &str = "reset";

/// Selects a [`Snapshot`] as a row without a source, and the changes. The lineage differs after a
/// restart, a failover, a promotion, and a restore that recreates the table or the database.
const READ_POSTGRES: &str = "WITH snapshot AS (SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint AS bound) \
     SELECT '' AS source, concat_ws(' ', pg_current_snapshot(), \
       coalesce((SELECT max(xid) + 1 FROM changes WHERE xid < bound), 0), extract(epoch FROM now())::bigint, \
       pg_is_in_recovery(), extract(epoch FROM pg_postmaster_start_time()), pg_relation_filenode('changes'), \
       (SELECT oid FROM pg_database WHERE datname = current_database())) AS key FROM snapshot \
     UNION ALL (SELECT source, key FROM changes WHERE xid >= $1 AND xid < (SELECT bound FROM snapshot) \
       OR xid = ANY (string_to_array($3, ',')::bigint[]) LIMIT $2)";
const READ_SQLITE: &str = "SELECT '' AS source, printf('%d:%d: %d %d f', bound, bound, bound, unixepoch()) AS key \
     FROM (SELECT coalesce(max(seq), 0) + 1 AS bound FROM sqlite_sequence WHERE name = 'changes') \
     UNION ALL SELECT * FROM (SELECT source, key FROM changes WHERE xid >= $1 AND $3 = '' LIMIT $2)";

/// What a reader has not read yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Cursor {
    /// This transaction and all later ones. It follows a committed change, because a database
    /// assigns other IDs again after a crash.
    next: u64,
    /// The earlier transactions that were in progress.
    in_progress: Vec<u64>,
    /// By the database's clock.
    read_s: u64,
    lineage: String,
}

/// The state of the database at one read.
#[derive(Debug)]
struct Snapshot {
    /// All earlier transactions have ended.
    xmin: u64,
    /// This transaction and all later ones have not ended.
    xmax: u64,
    in_progress: Vec<u64>,
    /// The ID after that of the latest change, or 0 if the table is empty.
    end: u64,
    now_s: u64,
    is_standby: bool,
    lineage: String,
}

/// Returns the changes after `cursor`, and the new position.
pub(super) async fn read(db: &Database, cursor: Option<&Cursor>) -> Result<(Cursor, ChangedRows)> {
    let in_progress: Vec<_> = cursor
        .iter()
        .flat_map(|cursor| &cursor.in_progress)
        .map(u64::to_string)
        .collect();
    let text = if db.is_sqlite() {
        READ_SQLITE
    } else {
        READ_POSTGRES
    };
    let statement = sql("read the store's changes", text)
        .bind(cursor.map_or(u64::MAX, |cursor| cursor.next))
        .bind(MAX_CHANGES as u64)
        .bind(in_progress.join(","));

    let mut connection = db.acquire(statement.operation()).await?;
    let started = Instant::now();
    let rows = connection.fetch_rows(&statement).await?;

    let (snapshot, mut changed) = parse_rows(&rows)?;
    if !db.is_sqlite() {
        clock::record_store_time(snapshot.now_s, started.elapsed());
    }

    // Without a valid cursor, or with more changes than one read returns, some changes are unknown.
    let cursor = cursor.filter(|cursor| cursor.is_valid_in(&snapshot));
    changed.is_reset |= cursor.is_none() || rows.len() > MAX_CHANGES;
    Ok((snapshot.into_cursor(cursor), changed))
}

fn parse_rows(rows: &[DbRow]) -> Result<(Snapshot, ChangedRows)> {
    let mut snapshot = None;
    let mut changed = ChangedRows::default();
    for row in rows {
        let key = row.text("key")?;
        match row.text("source")?.as_str() {
            SNAPSHOT_SOURCE => snapshot = Some(key),
            RESET_SOURCE => changed.is_reset = true,
            // A later version may follow more tables.
            source => {
                if let Ok(table) = source.parse() {
                    changed.keys.entry(table).or_default().insert(key);
                }
            }
        }
    }

    match snapshot.as_deref().and_then(Snapshot::parse) {
        Some(parsed) => Ok((parsed, changed)),
        None => Err(StoreError::corrupt(
            "the position of the change feed",
            snapshot.unwrap_or_default(),
        )),
    }
}

/// The lineage starts with the result of `pg_is_in_recovery()`.
fn is_standby_lineage(lineage: &str) -> bool {
    lineage.starts_with('t')
}

/// How far the feed has been read. It is different after each read that has found changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Position {
    /// The ID after that of the last transaction that was read.
    pub(super) next: u64,
    /// The number of earlier transactions that had not ended yet.
    in_progress: usize,
}

impl Cursor {
    pub(super) const fn position(&self) -> Position {
        Position {
            next: self.next,
            in_progress: self.in_progress.len(),
        }
    }

    /// Returns the ID below which every transaction had ended when this cursor was read, unless the
    /// database has been replaced since. `later` is the current cursor.
    pub(super) fn prunable_at(&self, later: &Self) -> Option<u64> {
        let oldest = self.in_progress.iter().copied().min().unwrap_or(self.next);
        (self.lineage == later.lineage && self.next <= later.next).then_some(oldest)
    }

    pub(super) fn is_standby(&self) -> bool {
        is_standby_lineage(&self.lineage)
    }

    fn is_valid_in(&self, snapshot: &Snapshot) -> bool {
        self.lineage == snapshot.lineage
            && self.next <= snapshot.xmax
            && self.read_s.abs_diff(snapshot.now_s) <= MAX_AGE_S
    }
}

impl Snapshot {
    /// Parses `XMIN:XMAX:ID,ID END NOW_S LINEAGE`.
    fn parse(text: &str) -> Option<Self> {
        let mut fields = text.splitn(6, [':', ' ']);
        let xmin = fields.next()?.parse().ok()?;
        let xmax = fields.next()?.parse().ok()?;
        let in_progress = fields
            .next()?
            .split_terminator(',')
            .map(|id| id.parse().ok())
            .collect::<Option<_>>()?;
        let end = fields.next()?.parse().ok()?;
        let now_s = fields.next()?.parse().ok()?;
        let lineage = fields.next()?.to_owned();

        Some(Self {
            xmin,
            xmax,
            in_progress,
            end,
            now_s,
            is_standby: is_standby_lineage(&lineage),
            lineage,
        })
    }

    fn into_cursor(mut self, previous: Option<&Cursor>) -> Cursor {
        // A standby does not list the transactions in progress, so any after `xmin` may be one
        // (`findings/postgres-standby-snapshot.sh`).
        let end = if self.is_standby {
            self.end.min(self.xmin)
        } else {
            self.end
        };
        let next = previous.map_or(end, |previous| previous.next.max(end));
        self.in_progress.retain(|id| *id < next);
        Cursor {
            next,
            in_progress: self.in_progress,
            read_s: self.now_s,
            lineage: self.lineage,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot(text: &str) -> Snapshot {
        Snapshot::parse(text).unwrap()
    }

    #[test]
    fn cursor_is_invalid_after_a_restore_or_a_long_pause() {
        let cursor = snapshot("5:9:5,8 8 1000 f 1").into_cursor(None);
        assert_eq!((cursor.next, &cursor.in_progress[..]), (8, &[5][..]));
        for (later, is_valid) in [
            ("9:9: 0 1060 f 1", true),
            ("9:9: 9 1061 f 1", false),
            ("9:9: 9 1000 f 2", false),
            ("7:7: 7 1000 f 1", false),
        ] {
            assert_eq!(cursor.is_valid_in(&snapshot(later)), is_valid, "{later}");
        }
    }

    #[test]
    fn changes_of_another_database_are_not_pruned() {
        let cursor = |text| snapshot(text).into_cursor(None);
        let earlier = cursor("5:9:5 8 1000 f 1");
        assert_eq!(earlier.prunable_at(&cursor("9:9: 9 1120 f 1")), Some(5));
        assert_eq!(earlier.prunable_at(&cursor("9:9: 9 1120 f 2")), None);
    }

    #[test]
    fn cursor_on_a_standby_stays_at_the_oldest_transaction() {
        assert_eq!(snapshot("5:9: 8 1000 t 1").into_cursor(None).next, 5);
    }
}
