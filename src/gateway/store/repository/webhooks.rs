//! The endpoints that receive lifecycle events.

use warren_core::id::WebhookId;

use super::{
    WebhookRepository, revocations,
    users::{creator_from_row, customer_ref_from_row},
};
use crate::{
    Credential, PreviousSecret, Result, Revocation, StoreError, WebhookChange, WebhookRecord,
    clock::now_ms,
    db::{DbRow, Owner, Transaction, WriteLock, map_unique_violation, not_found, sql},
};

pub mod deliveries;

/// Maximum number of webhooks per customer, and of webhooks for all groups.
pub const MAX_WEBHOOKS: u32 = 16;

const SELECT: &str = "SELECT w.id, w.name, w.customer, c.name AS customer_name, w.url, w.event_types, w.description, \
    w.paused, w.created_s, w.secret, w.previous_secret, w.previous_expires_s, w.creator_id, w.creator_name \
    FROM webhooks w LEFT JOIN customers c ON c.id = w.customer";
const DELETE: &str = "delete a webhook";

impl WebhookRepository<'_> {
    /// Creates a webhook.
    ///
    /// # Errors
    ///
    /// Fails if its name is in use, its customer was deleted or already has [`MAX_WEBHOOKS`], or
    /// the database operation fails.
    pub async fn create(self, webhook: &WebhookRecord) -> Result<()> {
        let op = "create a webhook";
        let customer = webhook
            .customer
            .as_ref()
            .map(|customer| customer.id.to_string());
        let mut tx = self
            .db
            .begin(op, WriteLock::Exclusive(Owner::from(&webhook.scope())))
            .await?;

        let count = sql(
            op,
            "SELECT count(*) AS count FROM webhooks WHERE customer = $1 OR $1 IS NULL AND customer IS NULL",
        );
        let count = count
            .bind(customer.clone())
            .fetch_optional(&mut tx, |row| row.number::<u32>("count"))
            .await?;
        if count.is_some_and(|count| count >= MAX_WEBHOOKS) {
            tx.rollback().await?;
            return Err(StoreError::TooManyWebhooks {
                limit: MAX_WEBHOOKS,
            });
        }

        let insert = "INSERT INTO webhooks (id, customer, url, event_types, description, paused, created_s, secret, \
            previous_secret, previous_expires_s, creator_id, creator_name, sort_key, name) \
            SELECT $1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14 \
            WHERE $2 IS NULL OR EXISTS (SELECT 1 FROM customers WHERE id = $2 AND deleted_s IS NULL)";
        let previous = webhook.previous_secret.as_ref();
        let created = sql(op, insert)
            .bind(webhook.id)
            .bind(customer)
            .bind(&webhook.encrypted_url)
            .bind(webhook.event_types.join(" "))
            .bind(&webhook.description)
            .bind(webhook.paused)
            .bind(webhook.created_s)
            .bind(&webhook.encrypted_secret)
            .bind(previous.map_or("", |previous| previous.encrypted.as_str()))
            .bind(previous.map_or(0, |previous| previous.expires_s))
            .bind_creator(webhook.creator.as_ref())
            .bind(webhook.scope().sort_key(&webhook.name_or_id()))
            .bind_optional(webhook.name.as_ref())
            .execute(&mut tx)
            .await
            .map_err(|error| map_unique_violation(error, "webhook", webhook.label()))?;
        tx.commit().await?;

        if created == 0
            && let Some(customer) = &webhook.customer
        {
            return Err(not_found("customer", &customer.name));
        }
        Ok(())
    }

    /// Returns a webhook.
    pub async fn get(self, id: WebhookId) -> Result<Option<WebhookRecord>> {
        let query = sql("read a webhook", format!("{SELECT} WHERE w.id = $1"));
        query
            .bind(id)
            .fetch_optional(self.db, webhook_from_row)
            .await
    }

    /// Changes a webhook's settings, and makes its scheduled deliveries due at `now_ms`.
    pub async fn update(self, id: WebhookId, change: &WebhookChange, now_ms: u64) -> Result<()> {
        let op = "update a webhook";
        let mut tx = self.db.begin(op, WriteLock::EVENTS).await?;
        let update = "UPDATE webhooks SET url = coalesce($2, url), event_types = coalesce($3, event_types), \
            description = coalesce($4, description), paused = coalesce($5, paused), \
            creator_id = coalesce($6, creator_id), creator_name = coalesce($7, creator_name) WHERE id = $1";
        sql(op, update)
            .bind(id)
            .bind(change.encrypted_url.clone())
            .bind(change.event_types.as_ref().map(|types| types.join(" ")))
            .bind(change.description.clone())
            .bind(change.paused.map(u32::from))
            .bind_creator(change.creator.as_ref())
            .execute(&mut tx)
            .await?;

        let expedite = "UPDATE deliveries SET next_attempt_ms = $2 WHERE destination = $1 AND next_attempt_ms > $2";
        sql(op, expedite)
            .bind(id)
            .bind(now_ms)
            .execute(&mut tx)
            .await?;

        if change.encrypted_url.is_some() {
            revoke_destination(&mut tx, id).await?;
        }
        tx.commit().await
    }

    /// Replaces the encrypted signing secret, and keeps the current one until `previous_expires_s`.
    pub async fn rotate_secret(
        self,
        id: WebhookId,
        secret: &str,
        previous_expires_s: u64,
    ) -> Result<()> {
        let text = "UPDATE webhooks SET previous_secret = secret, secret = $2, previous_expires_s = $3 WHERE id = $1";
        let op = "rotate a webhook's secret";
        let mut tx = self.db.begin(op, WriteLock::None).await?;
        let rotate = sql(op, text).bind(id).bind(secret).bind(previous_expires_s);
        rotate.execute(&mut tx).await?;
        revoke_destination(&mut tx, id).await?;
        tx.commit().await
    }

    /// Deletes a webhook with its deliveries.
    pub async fn delete(self, id: WebhookId) -> Result<()> {
        let mut tx = self.db.begin(DELETE, WriteLock::None).await?;
        delete_and_revoke(&mut tx, id).await?;
        tx.commit().await
    }
}

async fn revoke_destination(tx: &mut Transaction, id: WebhookId) -> Result<()> {
    let revocation = Revocation::new(Credential::WebhookDestination(id), None, now_ms());
    revocations::record(tx, [revocation]).await
}

/// Returns whether the webhook exists, and was not paused yet.
pub(super) async fn pause(tx: &mut Transaction, id: WebhookId) -> Result<bool> {
    let text = "UPDATE webhooks SET paused = 1 WHERE id = $1 AND paused = 0";
    Ok(sql("pause a webhook", text).bind(id).execute(tx).await? > 0)
}

pub(super) async fn delete_and_revoke(tx: &mut Transaction, id: WebhookId) -> Result<()> {
    let existed = delete_row(tx, id).await?;
    revocations::record(
        tx,
        existed.then(|| Revocation::new(Credential::Webhook(id), None, now_ms())),
    )
    .await
}

/// Deletes a webhook with its deliveries, without recording a revocation. Returns whether it
/// existed.
pub(super) async fn delete_row(tx: &mut Transaction, id: WebhookId) -> Result<bool> {
    tx.lock(WriteLock::EVENTS).await?;
    sql(DELETE, "DELETE FROM deliveries WHERE destination = $1")
        .bind(id)
        .execute(&mut *tx)
        .await?;
    Ok(sql(DELETE, "DELETE FROM webhooks WHERE id = $1")
        .bind(id)
        .execute(tx)
        .await?
        > 0)
}

pub(super) fn webhook_from_row(row: &DbRow) -> Result<WebhookRecord> {
    Ok(WebhookRecord {
        id: row.parse("id")?,
        name: row.parse_optional("name")?,
        customer: customer_ref_from_row(row, "customer", "customer_name")?,
        encrypted_url: row.text("url")?,
        event_types: row
            .text("event_types")?
            .split_whitespace()
            .map(str::to_owned)
            .collect(),
        description: row.text("description")?,
        paused: row.flag("paused")?,
        created_s: row.number("created_s")?,
        encrypted_secret: row.text("secret")?,
        previous_secret: previous_secret_from_row(row)?,
        creator: creator_from_row(row)?,
    })
}

fn previous_secret_from_row(row: &DbRow) -> Result<Option<PreviousSecret>> {
    let Some(expires_s) = row.nonzero_number("previous_expires_s")? else {
        return Ok(None);
    };

    Ok(Some(PreviousSecret {
        encrypted: row.text("previous_secret")?,
        expires_s,
    }))
}
