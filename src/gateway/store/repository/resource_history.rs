//! Which resources have worked, and whose sessions keep failing.

use std::collections::BTreeMap;

use warren_core::{
    id::{GroupId, Name},
    status::ResourceHistory,
};

use super::ResourceHistoryRepository;
use crate::{
    Keys, Result,
    db::{DbRow, sql},
};

/// Maximum number of records in one statement.
const BATCH_SIZE: usize = 200;

impl ResourceHistoryRepository<'_> {
    /// Returns the records of those of `groups` that have any.
    pub async fn list_changed(
        self,
        groups: &Keys<GroupId>,
    ) -> Result<BTreeMap<GroupId, BTreeMap<Name, ResourceHistory>>> {
        let query = sql(
            "list the history of resources",
            "SELECT * FROM resource_history WHERE TRUE",
        );
        let rows = query
            .fetch_valid(self.db, "group_id", groups, record_from_row)
            .await?;

        let mut all = BTreeMap::<_, BTreeMap<_, _>>::new();
        for (group, resource, history) in rows {
            all.entry(group).or_default().insert(resource, history);
        }
        Ok(all)
    }

    /// Saves each record, unless the store has one that is as recent. A resource may appear only
    /// once.
    pub async fn save(self, records: &[(GroupId, Name, ResourceHistory)]) -> Result<()> {
        for batch in records.chunks(BATCH_SIZE) {
            let text = format!(
                "INSERT INTO resource_history (group_id, resource, changed_s, outage) \
                 SELECT r.group_id, r.resource, r.changed_s, r.outage FROM {} r WHERE true \
                 ON CONFLICT (group_id, resource) DO UPDATE SET changed_s = excluded.changed_s, outage = excluded.outage \
                 WHERE excluded.changed_s > resource_history.changed_s",
                self.db.rows_sql(
                    "$1",
                    &["group_id", "resource", "changed_s BIGINT", "outage"]
                )
            );
            let rows = batch.iter().map(|(group, resource, history)| {
                (
                    group.to_string(),
                    resource,
                    history.changed_s,
                    outage_to_column(history),
                )
            });

            let upsert = sql("save the history of resources", text).bind_rows(rows);
            upsert.execute(self.db).await?;
        }
        Ok(())
    }
}

/// Encodes the outage as JSON. The column is empty if there is none.
fn outage_to_column(history: &ResourceHistory) -> String {
    match &history.outage {
        Some(outage) => serde_json::to_string(outage).expect("an outage serializes to JSON"),
        None => String::new(),
    }
}

fn record_from_row(row: &DbRow) -> Result<(GroupId, Name, ResourceHistory)> {
    // An outage that cannot be parsed counts as none, so that the rest of the record is kept.
    let outage = row.nonempty_text("outage")?;
    let history = ResourceHistory {
        changed_s: row.number("changed_s")?,
        outage: outage.and_then(|text| serde_json::from_str(&text).ok()),
    };
    Ok((row.parse("group_id")?, row.parse("resource")?, history))
}
