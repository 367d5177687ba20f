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
            let rows: Vec<_> = (0..batch.len())
                .map(|row| 4 * row)
                .map(|at| format!("(${}, ${}, ${}, ${})", at + 1, at + 2, at + 3, at + 4))
                .collect();
            let text = format!(
                "INSERT INTO resource_history (group_id, resource, changed_s, outage) VALUES {} \
                 ON CONFLICT (group_id, resource) DO UPDATE SET changed_s = excluded.changed_s, outage = excluded.outage \
                 WHERE excluded.changed_s > resource_history.changed_s",
                rows.join(", ")
            );

            let mut upsert = sql("save the history of resources", text);
            for (group, resource, history) in batch {
                let outage = match &history.outage {
                    Some(outage) => serde_json::to_string(outage).unwrap_or_default(),
                    None => String::new(),
                };
                upsert = upsert
                    .bind(*group)
                    .bind(resource)
                    .bind(history.changed_s)
                    .bind(&outage);
            }
            upsert.execute(self.db).await?;
        }
        Ok(())
    }
}

fn record_from_row(row: &DbRow) -> Result<(GroupId, Name, ResourceHistory)> {
    let history = ResourceHistory {
        changed_s: row.number("changed_s")?,
        outage: serde_json::from_str(&row.text("outage")?).ok(),
    };
    Ok((row.parse("group_id")?, row.parse("resource")?, history))
}
