//! The outbox and delivery history of each webhook and receiver.
//!
//! Of the pending deliveries of one group to one destination, only the oldest is scheduled. That
//! keeps a group's events in order, without one group holding up another.
//!
//! An endpoint may refuse one event forever, and accept all others. Each such refusal therefore
//! schedules the next event too. If that is refused as well, it goes back to waiting, so an
//! endpoint that has refused everything gets the events in order once it is repaired.

use std::collections::{BTreeMap, BTreeSet};

use warren_core::id::{GatewayId, Name, WebhookId};

use crate::{
    AttemptRecord, DeliveryRecord, DeliveryState, Destination, DueDelivery, EventId, EventRecord,
    Result,
    db::{DbRow, Transaction, WriteLock, sql},
    repository::{DeliveryRepository, LeaseRepository},
};

/// No backoff is this long. An attempt that is further ahead was scheduled before the clock was set
/// back.
const MAX_WAIT_MS: u64 = 3_600_000;

/// The HTTP statuses that refuse a request's content (RFC 9110, section 15.5), as an SQL list.
const REFUSALS: &str = "(400, 413, 422)";
/// What the column `last_status` holds if there was no HTTP response.
const NO_RESPONSE: u16 = 0;

const SELECT: &str = "SELECT e.id, e.type, e.subject, e.source, e.created_ms, e.data, d.state, d.attempts, \
    d.next_attempt_ms, d.retry_until_ms, d.last_attempt_ms, d.last_status, d.last_error, d.remaining \
    FROM deliveries d JOIN events e ON e.id = d.event WHERE d.destination = $1";

/// One receiver gets at most one in this many of the listed deliveries.
const RECEIVER_SHARE: u32 = 8;

/// Selects the deliveries that are due at `$1`, or scheduled after `$4`.
///
/// `turn` numbers those of one destination and customer, and is limited to `$2`. `place` numbers
/// those of one destination, and is limited to `$5` for a receiver. `$3` limits the total.
const SELECT_DUE: &str = "SELECT destination, event, attempts, nullif(customer, '') AS customer, owner FROM (\
    SELECT *, row_number() OVER (PARTITION BY destination ORDER BY attempts > 0, turn, next_attempt_ms, event) AS place FROM (\
    SELECT d.destination, d.event, w.id AS webhook, d.attempts, d.next_attempt_ms, e.customer, w.customer AS owner, \
    row_number() OVER (PARTITION BY d.destination, e.customer \
    ORDER BY d.next_attempt_ms, d.event) AS turn \
    FROM deliveries d LEFT JOIN webhooks w ON w.id = d.destination \
    JOIN events e ON e.id = d.event \
    WHERE (d.next_attempt_ms <= $1 OR d.next_attempt_ms > $4) AND coalesce(w.paused, 0) = 0\
    ) due WHERE turn <= $2\
    ) placed WHERE webhook IS NOT NULL OR place <= $5 \
    ORDER BY webhook IS NOT NULL, attempts > 0, turn, next_attempt_ms, event LIMIT $3";

impl DeliveryRepository<'_> {
    /// Returns a delivery with its event.
    pub async fn get(
        self,
        destination: &Destination,
        event: EventId,
    ) -> Result<Option<DeliveryRecord>> {
        let query = sql("read a delivery", format!("{SELECT} AND d.event = $2"))
            .bind(destination)
            .bind(event);
        query.fetch_optional(self.db, delivery_from_row).await
    }

    /// Lists up to `limit` of a destination's deliveries, newest first.
    pub async fn list(
        self,
        destination: &Destination,
        state: Option<DeliveryState>,
        before: Option<EventId>,
        limit: u32,
    ) -> Result<Vec<DeliveryRecord>> {
        let text = format!(
            "{SELECT} AND ($2 IS NULL OR d.state = $2) AND ($3 IS NULL OR d.event < $3) ORDER BY d.event DESC LIMIT $4"
        );
        sql("list deliveries", text)
            .bind(destination)
            .bind_optional(state)
            .bind_optional(before)
            .bind(limit)
            .fetch_all(self.db, delivery_from_row)
            .await
    }

    /// Returns the destination's delivery that was attempted most recently.
    pub async fn last_attempted(self, destination: &Destination) -> Result<Option<DeliveryRecord>> {
        let text = format!("{SELECT} AND d.attempts > 0 ORDER BY d.last_attempt_ms DESC LIMIT 1");
        let query = sql("read a delivery", text).bind(destination);
        query.fetch_optional(self.db, delivery_from_row).await
    }

    /// Counts the pending deliveries of each destination that has any.
    pub async fn count_pending(self) -> Result<BTreeMap<Destination, u32>> {
        let text = "SELECT destination, count(*) AS count FROM deliveries WHERE state = 'pending' GROUP BY destination";
        let counts: Vec<(Destination, u32)> = sql("count pending deliveries", text)
            .fetch_all(self.db, |row| {
                Ok((row.parse("destination")?, row.number("count")?))
            })
            .await?;
        Ok(counts.into_iter().collect())
    }

    /// Like [`Self::count_pending`], for some webhooks.
    pub async fn count_pending_of(
        self,
        webhooks: &[WebhookId],
    ) -> Result<BTreeMap<WebhookId, u32>> {
        let text = "SELECT destination, count(*) AS count FROM deliveries WHERE state = 'pending' \
            AND destination IN (?) GROUP BY destination";
        let counts: Vec<(WebhookId, u32)> = sql("count pending deliveries", text)
            .fetch_by_keys(self.db, webhooks.to_vec(), |row| {
                Ok((row.parse("destination")?, row.number("count")?))
            })
            .await?;
        Ok(counts.into_iter().collect())
    }

    /// Lists up to `limit` due deliveries. At most `per_customer` are for one destination and
    /// customer, and at most an eighth for one receiver. Receivers come first, first attempts come
    /// before retries, and customers take turns.
    pub async fn list_due(
        self,
        now_ms: u64,
        per_customer: u32,
        limit: u32,
    ) -> Result<Vec<DueDelivery>> {
        sql("list due deliveries", SELECT_DUE)
            .bind(now_ms)
            .bind(per_customer)
            .bind(limit)
            .bind(now_ms.saturating_add(MAX_WAIT_MS))
            .bind(limit.div_ceil(RECEIVER_SHARE))
            .fetch_all(self.db, |row| {
                Ok(DueDelivery {
                    destination: row.parse("destination")?,
                    event: row.parse("event")?,
                    customer: row.parse_optional("customer")?,
                    is_global: row.get::<Option<String>>("owner")?.is_none(),
                    attempts: row.number("attempts")?,
                })
            })
            .await
    }

    /// Saves the results of attempts, and schedules the deliveries that waited for them. Returns
    /// `false` and writes nothing if `gateway` does not hold the lease.
    pub async fn record_attempts(
        self,
        gateway: GatewayId,
        attempts: &[AttemptRecord],
    ) -> Result<bool> {
        let op = "record delivery attempts";
        let lease = LeaseRepository { db: self.db };
        let Some(mut tx) = lease.begin(op, gateway).await? else {
            return Ok(false);
        };

        let columns = [
            "r_destination",
            "r_event",
            "r_state",
            "next_ms BIGINT",
            "ended_ms BIGINT",
            "status BIGINT",
            "error",
            "r_remaining",
        ];
        let update = format!(
            "UPDATE deliveries SET state = r_state, attempts = attempts + 1, \
            next_attempt_ms = CASE WHEN status IN {REFUSALS} AND EXISTS (SELECT 1 FROM deliveries older \
                WHERE older.destination = r_destination AND older.group_id = deliveries.group_id \
                AND older.state = 'pending' AND older.event < r_event) THEN NULL ELSE next_ms END, \
            last_attempt_ms = ended_ms, last_status = status, last_error = error, remaining = r_remaining \
            FROM {} r WHERE destination = r_destination AND event = r_event \
            RETURNING destination, group_id, event, last_attempt_ms",
            tx.rows_sql("$1", &columns)
        );
        let rows = attempts.iter().map(|attempt| {
            (
                attempt.destination.to_string(),
                attempt.event.to_string(),
                attempt.state.to_string(),
                attempt.next_attempt_ms,
                attempt.ended_ms,
                attempt.status.unwrap_or(NO_RESPONSE),
                // PostgreSQL rejects this character, and would then save no other result either.
                attempt.error.replace('\0', " "),
                attempt.remaining.join("\n"),
            )
        });

        let turns = sql(op, update)
            .bind_rows(rows)
            .fetch_all(&mut tx, |row| {
                Ok(QueueTurn {
                    queue: Queue::from_row(row)?,
                    attempted: Some(row.parse("event")?),
                    at_ms: row.number("last_attempt_ms")?,
                })
            })
            .await?;

        schedule_next(&mut tx, &turns).await?;
        tx.commit().await?;
        Ok(true)
    }

    /// Makes a delivery pending and due, whatever its state.
    pub async fn retry(self, destination: &Destination, event: EventId, now_ms: u64) -> Result<()> {
        let op = "retry a delivery";
        let text = "UPDATE deliveries SET state = 'pending', next_attempt_ms = $3, retry_until_ms = $4 \
            WHERE destination = $1 AND event = $2";
        let mut tx = self.db.begin(op, WriteLock::EVENTS).await?;
        sql(op, text)
            .bind(destination)
            .bind(event)
            .bind(now_ms)
            .bind(now_ms + DeliveryRecord::RETRY_PERIOD_MS)
            .execute(&mut tx)
            .await?;
        tx.commit().await
    }
}

/// Adds a delivery of each event after `previous` for each webhook that is subscribed to it.
///
/// This is the only place that matches events to webhooks. It compares customer IDs, which are
/// never reused.
pub(crate) async fn enqueue_after(tx: &mut Transaction, previous: EventId) -> Result<()> {
    let text = "INSERT INTO deliveries (destination, event, group_id, state, next_attempt_ms, retry_until_ms) \
        SELECT w.id, e.id, e.group_id, 'pending', \
            CASE WHEN row_number() OVER (PARTITION BY w.id, e.group_id ORDER BY e.id) > 1 THEN NULL \
            WHEN NOT EXISTS (SELECT 1 FROM deliveries d \
            WHERE d.destination = w.id AND d.group_id = e.group_id AND d.state = 'pending') THEN e.created_ms END, \
            e.created_ms + $2 \
        FROM events e JOIN webhooks w ON w.customer = e.customer OR w.customer IS NULL \
        WHERE e.id > $1 AND (w.event_types = '' OR ' ' || w.event_types || ' ' LIKE '% ' || e.type || ' %')";
    sql("queue events for delivery", text)
        .bind(previous)
        .bind(DeliveryRecord::RETRY_PERIOD_MS)
        .execute(tx)
        .await
        .map(drop)
}

/// The deliveries of one group's events to one destination, both in their stored form.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Queue {
    destination: String,
    group: String,
}

impl Queue {
    pub(crate) fn from_row(row: &DbRow) -> Result<Self> {
        Ok(Self {
            destination: row.text("destination")?,
            group: row.text("group_id")?,
        })
    }
}

/// A new event for a receiver.
#[derive(Debug)]
pub(crate) struct Notification<'a> {
    pub(crate) receiver: &'a Name,
    pub(crate) event: EventId,
    /// The ID of the event's group, or empty for an event of the gateways.
    pub(crate) group: String,
}

/// Adds deliveries of new events to receivers.
pub(crate) async fn enqueue_for_receivers(
    tx: &mut Transaction,
    deliveries: &[Notification<'_>],
    now_ms: u64,
) -> Result<()> {
    if deliveries.is_empty() {
        return Ok(());
    }

    let mut rows = Vec::new();
    let mut queues = BTreeSet::new();
    for Notification {
        receiver,
        event,
        group,
    } in deliveries
    {
        let destination = Destination::Receiver(Name::clone(receiver)).to_string();
        queues.insert(Queue {
            destination: destination.clone(),
            group: group.clone(),
        });
        rows.push((destination, event.to_string(), group));
    }

    let text = format!(
        "INSERT INTO deliveries (destination, event, group_id, state, retry_until_ms) SELECT r.*, 'pending', $2 FROM {} r",
        tx.rows_sql("$1", &["destination", "event", "group_id"])
    );
    sql("queue events for delivery", text)
        .bind_rows(rows)
        .bind(now_ms + DeliveryRecord::RETRY_PERIOD_MS)
        .execute(&mut *tx)
        .await?;
    schedule_oldest(tx, queues, now_ms).await
}

/// Schedules the oldest pending delivery of each queue, unless it is scheduled already.
pub(crate) async fn schedule_oldest(
    tx: &mut Transaction,
    queues: BTreeSet<Queue>,
    now_ms: u64,
) -> Result<()> {
    let turns = queues.into_iter().map(|queue| QueueTurn {
        queue,
        attempted: None,
        at_ms: now_ms,
    });
    schedule_next(tx, &Vec::from_iter(turns)).await
}

/// When a group's next delivery to a destination is due.
struct QueueTurn {
    queue: Queue,

    /// The refused deliveries up to this one have had their turn, and are skipped.
    attempted: Option<EventId>,
    at_ms: u64,
}

async fn schedule_next(tx: &mut Transaction, turns: &[QueueTurn]) -> Result<()> {
    if turns.is_empty() {
        return Ok(());
    }

    let text = format!(
        "UPDATE deliveries SET next_attempt_ms = at_ms FROM (SELECT r_destination, at_ms, \
            (SELECT min(d.event) FROM deliveries d WHERE d.destination = r_destination AND d.group_id = r_group \
            AND d.state = 'pending' AND (d.event > attempted OR d.last_status NOT IN {REFUSALS})) AS next_event \
        FROM {} r) n WHERE destination = r_destination AND event = next_event AND next_attempt_ms IS NULL",
        tx.rows_sql(
            "$1",
            &["r_destination", "r_group", "attempted", "at_ms BIGINT"]
        )
    );
    let rows = turns.iter().map(|turn| {
        (
            &turn.queue.destination,
            &turn.queue.group,
            // The default ID comes before that of every event.
            turn.attempted.unwrap_or_default().to_string(),
            turn.at_ms,
        )
    });
    sql("schedule deliveries", text)
        .bind_rows(rows)
        .execute(tx)
        .await
        .map(drop)
}

pub(crate) fn event_from_row(row: &DbRow) -> Result<EventRecord> {
    Ok(EventRecord {
        id: row.parse("id")?,
        kind: row.text("type")?,
        subject: row.text("subject")?,
        source: row.text("source")?,
        created_ms: row.number("created_ms")?,
        data: row.text("data")?,
    })
}

fn delivery_from_row(row: &DbRow) -> Result<DeliveryRecord> {
    Ok(DeliveryRecord {
        event: event_from_row(row)?,
        state: row.parse("state")?,
        attempts: row.number("attempts")?,
        next_attempt_ms: row.number_optional("next_attempt_ms")?,
        retry_until_ms: row.number("retry_until_ms")?,
        last_attempt_ms: row.number_optional("last_attempt_ms")?,
        last_status: match row.number::<u16>("last_status")? {
            NO_RESPONSE => None,
            status => Some(status),
        },
        last_error: row.text("last_error")?,
        remaining: row.text("remaining")?.lines().map(str::to_owned).collect(),
    })
}
