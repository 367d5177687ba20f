//! Each customer's sessions and bytes per day. Every gateway adds its own counts.

use std::{collections::BTreeMap, ops::AddAssign};

use warren_core::id::{CustomerId, GroupId};

use super::DailyUsageRepository;
use crate::{
    Result,
    db::{DbRow, sql},
};

/// The length of a day. Days are numbered from the Unix epoch, in UTC.
pub const SECONDS_PER_DAY: u64 = 86_400;
/// How many days are kept, including the current one.
pub const RETENTION_DAYS: u32 = 400;
/// Maximum number of groups per statement.
const BATCH_SIZE: usize = 200;

/// The counts that have not been saved yet, by day and group.
pub type UnsavedUsage = BTreeMap<(u64, GroupId), Usage>;

/// The traffic of some period.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// New sessions, including those that failed to open.
    pub sessions: u64,
    pub failed_sessions: u64,
    pub bytes_to_target: u64,
    pub bytes_to_caller: u64,
}

impl DailyUsageRepository<'_> {
    /// Adds each group's counts to those of its customer, if it has one.
    ///
    /// # Errors
    ///
    /// After an error, `unsaved` holds what remains to be added. If only the database's response
    /// was lost, that includes one batch that has been added.
    pub async fn add(self, unsaved: &mut UnsavedUsage) -> Result<()> {
        while !unsaved.is_empty() {
            let batch: UnsavedUsage = unsaved
                .iter()
                .take(BATCH_SIZE)
                .map(|(key, usage)| (*key, *usage))
                .collect();
            self.add_batch(&batch).await?;
            for key in batch.keys() {
                unsaved.remove(key);
            }
        }
        Ok(())
    }

    /// Deletes the days that are no longer kept on the day `today`. Returns the number of rows.
    pub(crate) async fn delete_expired(self, today: u64) -> Result<u64> {
        sql(
            "delete expired usage",
            "DELETE FROM daily_usage WHERE day <= $1",
        )
        .bind(today.saturating_sub(RETENTION_DAYS.into()))
        .execute(self.db)
        .await
    }

    /// Returns a customer's usage on each day from `first_day` on that had any.
    pub async fn list(self, customer: CustomerId, first_day: u64) -> Result<BTreeMap<u64, Usage>> {
        let query = sql(
            "read usage",
            "SELECT * FROM daily_usage WHERE customer = $1 AND day >= $2",
        );
        let days = query
            .bind(customer)
            .bind(first_day)
            .fetch_all(self.db, day_from_row)
            .await?;
        Ok(days.into_iter().collect())
    }

    async fn add_batch(self, batch: &UnsavedUsage) -> Result<()> {
        const COLUMNS: usize = 6;

        let mut rows = Vec::new();
        for row in 0..batch.len() {
            let parameters: Vec<_> = (1..=COLUMNS)
                .map(|column| format!("${}", COLUMNS * row + column))
                .collect();
            rows.push(format!("({})", parameters.join(", ")));
        }

        // All gateways lock the rows in the same order, so they cannot deadlock.
        let text = format!(
            "INSERT INTO daily_usage (customer, day, sessions, failed_sessions, bytes_to_target, bytes_to_caller) \
             SELECT g.customer, v.column2, sum(v.column3), sum(v.column4), sum(v.column5), sum(v.column6) \
             FROM (VALUES {}) AS v JOIN groups g ON g.id = v.column1 WHERE g.customer IS NOT NULL \
             GROUP BY 1, 2 ORDER BY 1, 2 \
             ON CONFLICT (customer, day) DO UPDATE SET sessions = daily_usage.sessions + excluded.sessions, \
             failed_sessions = daily_usage.failed_sessions + excluded.failed_sessions, \
             bytes_to_target = daily_usage.bytes_to_target + excluded.bytes_to_target, \
             bytes_to_caller = daily_usage.bytes_to_caller + excluded.bytes_to_caller",
            rows.join(", ")
        );

        let mut statement = sql("save usage", text);
        for (&(day, group), usage) in batch {
            statement = statement
                .bind(group)
                .bind(day)
                .bind(usage.sessions)
                .bind(usage.failed_sessions)
                .bind(usage.bytes_to_target)
                .bind(usage.bytes_to_caller);
        }
        statement.execute(self.db).await.map(drop)
    }
}

impl AddAssign for Usage {
    fn add_assign(&mut self, other: Self) {
        self.sessions += other.sessions;
        self.failed_sessions += other.failed_sessions;
        self.bytes_to_target += other.bytes_to_target;
        self.bytes_to_caller += other.bytes_to_caller;
    }
}

fn day_from_row(row: &DbRow) -> Result<(u64, Usage)> {
    let usage = Usage {
        sessions: row.number("sessions")?,
        failed_sessions: row.number("failed_sessions")?,
        bytes_to_target: row.number("bytes_to_target")?,
        bytes_to_caller: row.number("bytes_to_caller")?,
    };
    Ok((row.number("day")?, usage))
}
