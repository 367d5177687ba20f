//! Idempotency keys and the responses that were saved for them.

use crate::{
    Repeat, Repeatable, Result,
    db::{Database, Row, sql},
};

const KEPT_MS: u64 = 24 * 3_600 * 1_000;
/// Maximum number of keys per user. Beyond it, the oldest are deleted.
const KEPT_MAX: u64 = 1_000;

/// Repository returned by [`Store::idempotency_keys`](crate::Store::idempotency_keys).
#[derive(Debug, Clone, Copy)]
pub struct IdempotencyKeys<'a> {
    pub(crate) db: &'a Database,
}

impl IdempotencyKeys<'_> {
    /// Claims a key, or returns its state if it is already in use. Of several concurrent calls, exactly one
    /// gets [`Repeat::First`].
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn claim(self, change: &Repeatable, now_ms: u64) -> Result<Repeat> {
        let act = "save an idempotency key";
        let of_user = |text: &'static str| sql(act, text).bind(change.user.to_string());
        let read = |row: &Row| {
            if row.hash("request")? != change.request {
                return Ok(Repeat::Other);
            }
            Ok(row.get::<Option<String>>("response")?.map_or(Repeat::Begun, Repeat::Answered))
        };
        let mut work = self.db.begin(act).await?;
        let old = sql(act, "DELETE FROM idempotency_keys WHERE created_ms < $1")
            .bind(now_ms.saturating_sub(KEPT_MS));
        old.execute(&mut work).await?;
        let find = of_user("SELECT request, response FROM idempotency_keys WHERE user_id = $1 AND key = $2");
        let known = find.bind(&change.key).one(&mut work, read).await?;
        if known.is_none() {
            let room = of_user(
                "DELETE FROM idempotency_keys WHERE user_id = $1 AND created_ms <= \
                 (SELECT created_ms FROM idempotency_keys WHERE user_id = $1 ORDER BY created_ms DESC LIMIT 1 OFFSET $2)",
            );
            room.bind(KEPT_MAX - 1).execute(&mut work).await?;
            let add = of_user(
                "INSERT INTO idempotency_keys (user_id, key, request, created_ms) VALUES ($1, $2, $3, $4)",
            );
            add.bind(&change.key).bind(&change.request).bind(now_ms).execute(&mut work).await?;
        }
        work.commit().await?;
        Ok(known.unwrap_or(Repeat::First))
    }

    /// Saves the response for a claimed key. `None` releases the key instead.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn finish(self, change: &Repeatable, answer: Option<&str>) -> Result<()> {
        let of_key = |text: &'static str| {
            sql("save the response for an idempotency key", text)
                .bind(change.user.to_string())
                .bind(&change.key)
        };
        let end = match answer {
            Some(answer) => {
                of_key("UPDATE idempotency_keys SET response = $3 WHERE user_id = $1 AND key = $2")
                    .bind(answer)
            }
            None => of_key("DELETE FROM idempotency_keys WHERE user_id = $1 AND key = $2"),
        };
        end.execute(self.db).await.map(drop)
    }
}
