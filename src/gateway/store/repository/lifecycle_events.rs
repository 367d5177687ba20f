//! Lifecycle events, and the state from which the next ones are derived.
//!
//! An event, its deliveries and the group's new state are written in one transaction (a
//! transactional outbox). A crash therefore neither loses an event nor records it twice.

use std::collections::{BTreeMap, BTreeSet};

use warren_core::id::{AgentId, GatewayId, GroupId};

use super::{
    LeaseRepository, LifecycleEventRepository,
    metadata::metadata_from_row,
    users::scope_columns,
    webhooks::deliveries::{enqueue, enqueue_for_receiver, event_from_row, schedule_oldest},
};
use crate::{
    Destination, EventFilter, EventId, EventRecord, EventSubject, GroupSubjects, Keys,
    LifecycleChange, LifecycleState, Result,
    db::{DbRow, Transaction, WriteLock, sql},
};

/// Maximum number of events that one transaction deletes.
const PRUNE_BATCH: u32 = 500;
/// The events that may be deleted. Each receiver keeps its latest notification, which has its
/// delivery status.
const PRUNABLE: &str = "FROM events WHERE id NOT IN \
    (SELECT max(event) FROM deliveries WHERE destination LIKE 'receiver/%' GROUP BY destination)";

/// What one call of [`LifecycleEventRepository::prune`] deleted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PruneCounts {
    pub events: u64,
    pub pending_deliveries: u64,
}

impl LifecycleEventRepository<'_> {
    /// Returns the state of each group that has one, and under `None` that of the gateways.
    pub async fn load_states(self) -> Result<BTreeMap<Option<GroupId>, LifecycleState>> {
        let read = |row: &DbRow| {
            Ok((
                row.parse_optional("group_id")?,
                LifecycleState {
                    version: row.number("version")?,
                    state: row.text("state")?,
                },
            ))
        };
        let query = sql(
            "read lifecycle states",
            "SELECT nullif(group_id, '') AS group_id, version, state FROM lifecycle_states",
        );
        let states: Vec<(Option<GroupId>, LifecycleState)> = query.fetch_all(self.db, read).await?;
        Ok(states.into_iter().collect())
    }

    /// Lists the deleted ones of `groups` whose last event has not been recorded yet.
    pub async fn list_deleted_groups(self, groups: &Keys<GroupId>) -> Result<Vec<GroupId>> {
        let text = "SELECT g.id FROM lifecycle_states s JOIN groups g ON g.id = s.group_id WHERE g.deleted_s IS NOT NULL";
        sql("list deleted groups", text)
            .fetch_changed(self.db, "g.id", groups, |row| row.parse("id"))
            .await
    }

    /// Returns a group, its customer and those of `agents` that belong to it, even if they were
    /// deleted.
    pub async fn read_subjects(self, group: GroupId, agents: &[AgentId]) -> Result<GroupSubjects> {
        let query = |from: &str| {
            let text = format!("SELECT id, name, display_name, external_id, labels FROM {from}");
            sql("read the subjects of an event", text).bind(group)
        };
        let read = |row: &DbRow| {
            Ok(EventSubject {
                id: row.text("id")?,
                name: row.text("name")?,
                metadata: metadata_from_row(row)?,
            })
        };
        let customer = query("customers WHERE id = (SELECT customer FROM groups WHERE id = $1)");
        let mut subjects = GroupSubjects {
            customer: customer.fetch_optional(self.db, read).await?,
            group: query("groups WHERE id = $1")
                .fetch_optional(self.db, read)
                .await?
                .unwrap_or_default(),
            agents: Vec::new(),
        };
        for agent in agents {
            let agent = query("agents WHERE group_id = $1 AND id = $2").bind(*agent);
            subjects
                .agents
                .extend(agent.fetch_optional(self.db, read).await?);
        }
        Ok(subjects)
    }

    /// Records events with the states that they lead to, and queues them for the subscribed
    /// webhooks. Returns `false` and writes nothing if `gateway` does not hold the lease, or if a
    /// state has changed since it was read.
    pub async fn record(
        self,
        gateway: GatewayId,
        source: &str,
        changes: &[LifecycleChange],
        now_ms: u64,
    ) -> Result<bool> {
        let op = "record lifecycle events";
        let lease = LeaseRepository { db: self.db };
        let Some(mut tx) = lease.begin(op, gateway).await? else {
            return Ok(false);
        };
        for change in changes {
            let group = change.group.map(|id| id.to_string()).unwrap_or_default();
            if !swap_state(&mut tx, &group, change).await? {
                return tx.rollback().await.map(|()| false);
            }
            for event in &change.events {
                let id = next_event_id(&mut tx, now_ms).await?;
                let insert = "INSERT INTO events (id, customer, group_id, type, subject, source, created_ms, data) \
                    VALUES ($1, coalesce((SELECT customer FROM groups WHERE id = $2), ''), $2, $3, $4, $5, $6, $7)";
                sql(op, insert)
                    .bind(id)
                    .bind(&group)
                    .bind(event.kind)
                    .bind(&event.subject)
                    .bind(source)
                    .bind(now_ms)
                    .bind(&event.data)
                    .execute(&mut tx)
                    .await?;
                enqueue(&mut tx, id).await?;
                for receiver in &event.receivers {
                    enqueue_for_receiver(&mut tx, receiver, id, &group, now_ms).await?;
                }
            }
        }
        tx.commit().await.map(|()| true)
    }

    /// Lists the lifecycle events that match `filter`.
    pub async fn list(self, filter: &EventFilter) -> Result<Vec<EventRecord>> {
        let (customer, group) = scope_columns(&filter.scope);
        let order = if filter.newest_first { "DESC" } else { "ASC" };
        let text = "SELECT id, type, subject, source, created_ms, data FROM events WHERE TRUE";
        sql("list lifecycle events", text)
            .append_if("AND customer = ?", customer)
            .append_if("AND group_id = ?", group)
            .append_if("AND customer = ?", filter.customer)
            .append_if("AND group_id = ?", filter.group)
            .append_if("AND type = ?", filter.kind.as_ref())
            .append_if("AND id > ?", filter.after)
            .append_if("AND id < ?", filter.before)
            .append(&format!("ORDER BY id {order} LIMIT ?"), filter.limit)
            .fetch_all(self.db, event_from_row)
            .await
    }

    /// Deletes one batch of events with their deliveries: events from before `before_ms`, or else
    /// the oldest events of a customer that has more than `max_per_customer`. Repeat it until it
    /// deletes nothing.
    pub async fn prune(
        self,
        before_ms: u64,
        max_per_customer: u32,
        now_ms: u64,
    ) -> Result<PruneCounts> {
        let op = "delete old lifecycle events";
        let Some((customer, last)) = self.find_prunable(before_ms, max_per_customer).await? else {
            return Ok(PruneCounts::default());
        };
        let events = format!("{PRUNABLE} AND id <= $1 AND ($2 IS NULL OR customer = $2)");
        let mut tx = self.db.begin(op, WriteLock::EVENTS).await?;
        let delete = format!(
            "DELETE FROM deliveries WHERE event IN (SELECT id {events}) RETURNING destination, group_id, state"
        );
        let read = |row: &DbRow| {
            Ok((
                row.parse("destination")?,
                row.text("group_id")?,
                row.text("state")?,
            ))
        };
        let mut pending: Vec<(Destination, String, String)> = sql(op, delete)
            .bind(last)
            .bind(customer.clone())
            .fetch_all(&mut tx, read)
            .await?;
        pending.retain(|(.., state)| state == "pending");
        let pending_deliveries = pending.len() as u64;
        for (destination, group, _) in BTreeSet::from_iter(pending) {
            schedule_oldest(&mut tx, &destination, &group, now_ms).await?;
        }
        let events = sql(op, format!("DELETE {events}"))
            .bind(last)
            .bind(customer)
            .execute(&mut tx)
            .await?;
        tx.commit().await.map(|()| PruneCounts {
            events,
            pending_deliveries,
        })
    }

    /// Returns the last event of the next batch to delete, and the customer if the batch is limited
    /// to one.
    async fn find_prunable(
        self,
        before_ms: u64,
        max: u32,
    ) -> Result<Option<(Option<String>, EventId)>> {
        let op = "find old lifecycle events";
        let expired = sql(
            op,
            format!("SELECT id {PRUNABLE} AND id < $1 ORDER BY id LIMIT $2"),
        );
        let expired = expired.bind(EventId::first_at(before_ms)).bind(PRUNE_BATCH);
        if let Some(last) = expired
            .fetch_all(self.db, |row| row.parse("id"))
            .await?
            .pop()
        {
            return Ok(Some((None, last)));
        }
        let text = "SELECT customer, count(*) - $1 AS excess FROM events GROUP BY customer \
            HAVING count(*) > $1 LIMIT 1";
        let read = |row: &DbRow| Ok((row.text("customer")?, row.number::<u32>("excess")?));
        let Some((customer, excess)) = sql(op, text)
            .bind(max)
            .fetch_optional(self.db, read)
            .await?
        else {
            return Ok(None);
        };
        let oldest = sql(
            op,
            format!("SELECT id {PRUNABLE} AND customer = $1 ORDER BY id LIMIT $2"),
        );
        let oldest = oldest.bind(customer.as_str()).bind(excess.min(PRUNE_BATCH));
        Ok(oldest
            .fetch_all(self.db, |row| row.parse("id"))
            .await?
            .pop()
            .map(|last| (Some(customer), last)))
    }
}

/// Returns an ID that is higher than that of every recorded event.
async fn next_event_id(tx: &mut Transaction, now_ms: u64) -> Result<EventId> {
    let newest = sql(
        "read the latest event ID",
        "SELECT id FROM events ORDER BY id DESC LIMIT 1",
    );
    let newest: Option<EventId> = newest.fetch_optional(tx, |row| row.parse("id")).await?;
    Ok(newest.unwrap_or_default().next(now_ms, rand::random()))
}

/// Gives a group that is being deleted a state if it has none, so that its deletion is noticed.
pub(super) async fn ensure_state(tx: &mut Transaction, group: GroupId) -> Result<()> {
    let text = "INSERT INTO lifecycle_states (group_id, version, state) VALUES ($1, 0, '') ON CONFLICT (group_id) DO NOTHING";
    sql("delete a group", text)
        .bind(group)
        .execute(tx)
        .await
        .map(drop)
}

/// Replaces a group's state by compare-and-swap.
async fn swap_state(tx: &mut Transaction, group: &str, change: &LifecycleChange) -> Result<bool> {
    let op = "save a lifecycle state";
    if change.version == 0 {
        // After its last event, a deleted group has no state either, and must not get one again.
        let text = "INSERT INTO lifecycle_states (group_id, version, state) SELECT $1, 0, '' \
            WHERE $1 = '' OR EXISTS (SELECT 1 FROM groups WHERE id = $1 AND deleted_s IS NULL) \
            ON CONFLICT (group_id) DO NOTHING";
        sql(op, text).bind(group).execute(&mut *tx).await?;
    }
    let statement = |text: &'static str| sql(op, text).bind(group).bind(change.version);
    let swap = match &change.state {
        Some(state) => statement(
            "UPDATE lifecycle_states SET version = $2 + 1, state = $3 WHERE group_id = $1 AND version = $2",
        )
        .bind(state.as_str()),
        None => statement("DELETE FROM lifecycle_states WHERE group_id = $1 AND version = $2"),
    };
    Ok(swap.execute(tx).await? > 0)
}
