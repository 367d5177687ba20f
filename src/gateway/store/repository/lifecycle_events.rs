//! Lifecycle events, and the state from which the next ones are derived.
//!
//! An event, its deliveries and the group's new state are written in one transaction (a
//! transactional outbox). A crash therefore neither loses an event nor records it twice.

use std::collections::{BTreeMap, BTreeSet};

use warren_core::{
    id::{AgentId, GatewayId, GroupId, Name},
    metadata::Metadata,
};

use super::{
    LeaseRepository, LifecycleEventRepository,
    metadata::metadata_from_row,
    users::scope_columns,
    webhooks::deliveries::{
        Notification, Queue, enqueue_after, enqueue_for_receivers, event_from_row, schedule_oldest,
    },
};
use crate::{
    DeliveryState, EventFilter, EventId, EventRecord, EventSubject, GroupSubjects, Keys,
    LifecycleChange, LifecycleState, Records, Result,
    db::{DbRow, Statement, Transaction, WriteLock, sql},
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

/// The events that one transaction deletes.
struct PruneBatch {
    /// Set if the batch is limited to one customer.
    customer: Option<String>,
    last: EventId,
}

impl Records {
    /// Like [`LifecycleEventRepository::read_subjects`]. Returns `None` unless the view has all of
    /// them, as it does not after a deletion.
    pub fn event_subjects(&self, group: GroupId, agents: &[AgentId]) -> Option<GroupSubjects> {
        let record = self.group(group)?;
        let mut subjects = GroupSubjects {
            customer: None,
            group: event_subject(group.to_string(), &record.name, &record.metadata),
            agents: Vec::new(),
        };

        if let Some(owner) = &record.customer {
            let customer = self.customer(owner.id)?;
            subjects.customer = Some(event_subject(
                owner.id.to_string(),
                &customer.name,
                &customer.metadata,
            ));
        }

        for id in agents {
            let agent = self.agent(group, *id)?;
            subjects
                .agents
                .push(event_subject(id.to_string(), &agent.name, &agent.metadata));
        }
        Some(subjects)
    }
}

impl LifecycleEventRepository<'_> {
    /// Returns the state of each group that has one, and under `None` that of the gateways.
    pub async fn load_states(self) -> Result<BTreeMap<Option<GroupId>, LifecycleState>> {
        let query = sql(
            "read lifecycle states",
            "SELECT nullif(group_id, '') AS group_id, version, state FROM lifecycle_states",
        );
        let states: Vec<(Option<GroupId>, LifecycleState)> = query
            .fetch_all(self.db, |row| {
                let group = row.parse_optional("group_id")?;
                let state = LifecycleState {
                    version: row.number("version")?,
                    state: row.text("state")?,
                };
                Ok((group, state))
            })
            .await?;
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
    /// deleted. The group's subject is empty if the store has no row for it at all.
    pub async fn read_subjects(self, group: GroupId, agents: &[AgentId]) -> Result<GroupSubjects> {
        let customer = select_subject(
            "customers WHERE id = (SELECT customer FROM groups WHERE id = $1)",
            group,
        );
        let mut subjects = GroupSubjects {
            customer: customer.fetch_optional(self.db, subject_from_row).await?,
            group: select_subject("groups WHERE id = $1", group)
                .fetch_optional(self.db, subject_from_row)
                .await?
                .unwrap_or_default(),
            agents: Vec::new(),
        };

        for agent in agents {
            let subject = select_subject("agents WHERE group_id = $1 AND id = $2", group)
                .bind(*agent)
                .fetch_optional(self.db, subject_from_row)
                .await?;
            subjects.agents.extend(subject);
        }
        Ok(subjects)
    }

    /// Records events with the states that they lead to, and queues them for the subscribed
    /// webhooks. Returns `false` and writes nothing if `gateway` does not hold the lease, or if a
    /// state has changed since it was read. A group may appear only once.
    ///
    /// The number of statements does not depend on that of the changes or their events.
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
        if !swap_states(&mut tx, changes).await? {
            tx.rollback().await?;
            return Ok(false);
        }

        let previous = latest_event_id(&mut tx).await?;
        let mut id = previous;
        let mut rows = Vec::new();
        let mut notifications = Vec::new();
        for change in changes {
            for event in &change.events {
                id = id.next(now_ms, rand::random());
                rows.push((
                    id.to_string(),
                    group_key(change),
                    event.kind,
                    &event.subject,
                    &event.data,
                ));
                for receiver in &event.receivers {
                    notifications.push(Notification {
                        receiver,
                        event: id,
                        group: group_key(change),
                    });
                }
            }
        }

        let insert = format!(
            "INSERT INTO events (id, group_id, type, subject, data, source, created_ms, customer) \
             SELECT r.*, $2, $3, coalesce((SELECT g.customer FROM groups g WHERE g.id = r.group_id), '') FROM {} r",
            tx.rows_sql("$1", &["id", "group_id", "kind", "subject", "data"])
        );
        sql(op, insert)
            .bind_rows(rows)
            .bind(source)
            .bind(now_ms)
            .execute(&mut tx)
            .await?;

        enqueue_after(&mut tx, previous).await?;
        enqueue_for_receivers(&mut tx, &notifications, now_ms).await?;
        tx.commit().await?;
        Ok(true)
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
        let Some(PruneBatch { customer, last }) =
            self.find_prunable(before_ms, max_per_customer).await?
        else {
            return Ok(PruneCounts::default());
        };
        let events = format!("{PRUNABLE} AND id <= $1 AND ($2 IS NULL OR customer = $2)");

        let mut tx = self.db.begin(op, WriteLock::EVENTS).await?;
        let delete = format!(
            "DELETE FROM deliveries WHERE event IN (SELECT id {events}) RETURNING destination, group_id, state"
        );
        let deliveries = sql(op, delete)
            .bind(last)
            .bind(customer.clone())
            .fetch_rows(&mut tx)
            .await?;

        // A queue that loses its oldest pending delivery needs the next one to be scheduled.
        let mut pending_deliveries = 0;
        let mut queues = BTreeSet::new();
        for row in deliveries {
            if row.parse::<DeliveryState>("state")? == DeliveryState::Pending {
                pending_deliveries += 1;
                queues.insert(Queue::from_row(&row)?);
            }
        }
        schedule_oldest(&mut tx, queues, now_ms).await?;

        let events = sql(op, format!("DELETE {events}"))
            .bind(last)
            .bind(customer)
            .execute(&mut tx)
            .await?;
        tx.commit().await?;
        Ok(PruneCounts {
            events,
            pending_deliveries,
        })
    }

    /// Returns the next batch to delete.
    async fn find_prunable(self, before_ms: u64, max: u32) -> Result<Option<PruneBatch>> {
        let op = "find old lifecycle events";
        let mut expired = sql(
            op,
            format!("SELECT id {PRUNABLE} AND id < $1 ORDER BY id LIMIT $2"),
        )
        .bind(EventId::first_at(before_ms))
        .bind(PRUNE_BATCH)
        .fetch_all(self.db, |row| row.parse("id"))
        .await?;
        if let Some(last) = expired.pop() {
            return Ok(Some(PruneBatch {
                customer: None,
                last,
            }));
        }

        let text = "SELECT customer, count(*) - $1 AS excess FROM events GROUP BY customer \
            HAVING count(*) > $1 LIMIT 1";
        let over_limit = sql(op, text)
            .bind(max)
            .fetch_optional(self.db, |row| {
                Ok((row.text("customer")?, row.number::<u32>("excess")?))
            })
            .await?;
        let Some((customer, excess)) = over_limit else {
            return Ok(None);
        };

        let mut oldest = sql(
            op,
            format!("SELECT id {PRUNABLE} AND customer = $1 ORDER BY id LIMIT $2"),
        )
        .bind(customer.as_str())
        .bind(excess.min(PRUNE_BATCH))
        .fetch_all(self.db, |row| row.parse("id"))
        .await?;
        Ok(oldest.pop().map(|last| PruneBatch {
            customer: Some(customer),
            last,
        }))
    }
}

async fn latest_event_id(tx: &mut Transaction) -> Result<EventId> {
    let newest = sql(
        "read the latest event ID",
        "SELECT id FROM events ORDER BY id DESC LIMIT 1",
    );
    let newest: Option<EventId> = newest.fetch_optional(tx, |row| row.parse("id")).await?;
    Ok(newest.unwrap_or_default())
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

/// Returns the group's ID, which is empty for a change of the gateways.
fn group_key(change: &LifecycleChange) -> String {
    change.group.map(|id| id.to_string()).unwrap_or_default()
}

fn event_subject(id: String, name: &Name, metadata: &Metadata) -> EventSubject {
    EventSubject {
        id,
        name: name.to_string(),
        metadata: metadata.clone(),
    }
}

/// Selects an [`EventSubject`] from a table with a condition, in which `$1` is `group`.
fn select_subject(from: &str, group: GroupId) -> Statement {
    let text = format!("SELECT id, name, display_name, external_id, labels FROM {from}");
    sql("read the subjects of an event", text).bind(group)
}

fn subject_from_row(row: &DbRow) -> Result<EventSubject> {
    Ok(EventSubject {
        id: row.text("id")?,
        name: row.text("name")?,
        metadata: metadata_from_row(row)?,
    })
}

/// Replaces the states by compare-and-swap. Returns `false` if any has another version.
async fn swap_states(tx: &mut Transaction, changes: &[LifecycleChange]) -> Result<bool> {
    let op = "save lifecycle states";
    let table = tx.rows_sql("$1", &["r_group", "r_version BIGINT", "r_state"]);

    // After its last event, a deleted group has no state either, and must not get one again.
    let new = state_rows(changes, |change| change.version == 0);
    if !new.is_empty() {
        let insert = format!(
            "INSERT INTO lifecycle_states (group_id, version, state) SELECT r_group, 0, '' FROM {table} r \
             WHERE r_group = '' OR EXISTS (SELECT 1 FROM groups WHERE id = r_group AND deleted_s IS NULL) \
             ON CONFLICT (group_id) DO NOTHING"
        );
        sql(op, insert).bind_rows(new).execute(&mut *tx).await?;
    }

    let update = format!(
        "UPDATE lifecycle_states SET version = r_version + 1, state = coalesce(r_state, '') FROM {table} r \
         WHERE group_id = r_group AND version = r_version"
    );
    let swapped = sql(op, update)
        .bind_rows(state_rows(changes, |_| true))
        .execute(&mut *tx)
        .await?;

    let finished = state_rows(changes, |change| change.state.is_none());
    if !finished.is_empty() {
        let delete = format!(
            "DELETE FROM lifecycle_states WHERE group_id IN (SELECT r_group FROM {table} r)"
        );
        sql(op, delete).bind_rows(finished).execute(tx).await?;
    }
    Ok(swapped == changes.len() as u64)
}

/// Returns the group, version and state of each wanted change.
fn state_rows(
    changes: &[LifecycleChange],
    is_wanted: fn(&LifecycleChange) -> bool,
) -> Vec<(String, u64, Option<&str>)> {
    changes
        .iter()
        .filter(|change| is_wanted(change))
        .map(|change| (group_key(change), change.version, change.state.as_deref()))
        .collect()
}
