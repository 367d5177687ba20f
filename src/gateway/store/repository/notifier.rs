//! State of the alert notifier.

use std::collections::BTreeMap;

use warren_core::id::GatewayId;

use super::{
    LeaseRepository, NotifierRepository, lifecycle_events::next_event_id,
    webhook_deliveries::schedule_oldest,
};
use crate::{DeliveryRecord, Destination, Result, db::sql};

impl NotifierRepository<'_> {
    /// Returns the fired alerts and those that wait to be batched, as opaque key-value pairs.
    pub async fn load_state(self) -> Result<BTreeMap<String, String>> {
        let read = sql(
            "read notification state",
            "SELECT key, value FROM notifier_state ORDER BY key",
        );
        let rows = read
            .fetch_all(self.db, |row| Ok((row.text("key")?, row.text("value")?)))
            .await?;
        Ok(rows.into_iter().collect())
    }

    /// Replaces the state `before` with `after`, and queues the notifications that this change has
    /// produced. Of each delivery, only the event's data and time and the end of the retries are
    /// used.
    ///
    /// Returns `false` and writes nothing if `gateway` does not hold the lease.
    pub async fn save_state(
        self,
        gateway: GatewayId,
        before: &BTreeMap<String, String>,
        after: &BTreeMap<String, String>,
        notifications: &[(Destination, DeliveryRecord)],
    ) -> Result<bool> {
        let op = "save notification state";
        let lease = LeaseRepository { db: self.db };
        let Some(mut tx) = lease.begin(op, gateway).await? else {
            return Ok(false);
        };
        for key in before.keys().filter(|key| !after.contains_key(*key)) {
            sql(op, "DELETE FROM notifier_state WHERE key = $1")
                .bind(key)
                .execute(&mut tx)
                .await?;
        }
        for (key, value) in after
            .iter()
            .filter(|(key, value)| before.get(*key) != Some(*value))
        {
            let upsert = "INSERT INTO notifier_state (key, value) VALUES ($1, $2) \
                ON CONFLICT (key) DO UPDATE SET value = excluded.value";
            sql(op, upsert)
                .bind(key)
                .bind(value)
                .execute(&mut tx)
                .await?;
        }
        for (
            destination,
            DeliveryRecord {
                event,
                retry_until_ms,
                ..
            },
        ) in notifications
        {
            let id = next_event_id(&mut tx, event.created_ms).await?;
            let insert = "INSERT INTO events (id, customer, group_id, type, subject, source, created_ms, data) \
                VALUES ($1, '', '', 'warren.alert', $2, '', $3, $4)";
            let insert = sql(op, insert).bind(id).bind(destination);
            insert
                .bind(event.created_ms)
                .bind(&event.data)
                .execute(&mut tx)
                .await?;
            let queue = "INSERT INTO deliveries (destination, event, group_id, state, retry_until_ms) \
                VALUES ($1, $2, '', 'pending', $3)";
            sql(op, queue)
                .bind(destination)
                .bind(id)
                .bind(*retry_until_ms)
                .execute(&mut tx)
                .await?;
            schedule_oldest(&mut tx, destination, "", event.created_ms).await?;
        }
        tx.commit().await.map(|()| true)
    }
}
