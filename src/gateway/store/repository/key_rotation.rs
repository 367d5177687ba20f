//! Replaces every key in the store, and what depends on it, in one transaction.

use warren_core::id::WebhookId;

use super::{SettingRepository, revocations, settings::UPSERT};
use crate::{
    Credential, IssuedCredential, Result, Revocation, SettingSwap, StoreError, WebhookRecord,
    clock::now_ms,
    db::{Transaction, WriteLock, sql},
};

const OP: &str = "rotate the keys";

/// Given the purpose of an encrypted value and its ciphertext, encrypts it with the new key.
pub type Reseal<'a> = &'a (dyn Fn(&str, &str) -> Option<String> + Sync);

impl SettingRepository<'_> {
    /// Replaces `settings`, encrypts the webhooks again, and discards the ACME keys and the
    /// registration tokens. Returns `false` and changes nothing if a setting has another value.
    pub async fn rotate_keys(
        self,
        settings: &[SettingSwap],
        reseal: Reseal<'_>,
        revokes_tokens: bool,
    ) -> Result<bool> {
        let mut tx = self.db.begin(OP, WriteLock::Named("settings")).await?;
        for setting in settings {
            if crate::db::deployment::fetch(&mut tx, setting.key).await? != setting.current {
                tx.rollback().await?;
                return Ok(false);
            }

            sql(OP, UPSERT)
                .bind(setting.key)
                .bind(&setting.new)
                .execute(&mut tx)
                .await?;
        }

        reseal_webhooks(&mut tx, reseal).await?;
        for text in [
            "DELETE FROM settings WHERE key IN ('acme', 'acme_account_key')",
            "UPDATE groups SET generation = generation + 1",
        ] {
            sql(OP, text).execute(&mut tx).await?;
        }
        if revokes_tokens {
            revoke_tokens(&mut tx).await?;
        }

        tx.commit().await?;
        Ok(true)
    }

    /// Lists each credential that a thief may have learned, or that a rotation invalidates.
    pub async fn list_credentials(self, now_s: u64) -> Result<Vec<IssuedCredential>> {
        let select = "SELECT 'user' AS kind, id, name FROM users WHERE sso_subject IS NULL \
             UNION ALL SELECT 'caller', id, name FROM callers WHERE coalesce(expires_s, $1) >= $1 \
             UNION ALL SELECT 'webhook', id, description FROM webhooks \
             UNION ALL SELECT 'registration_token', t.id, coalesce(c.name || '/', '') || g.name \
             FROM tokens t LEFT JOIN customers c ON c.id = t.customer \
             JOIN groups g ON g.id = t.group_id AND g.generation > t.generation \
             WHERE g.deleted_s IS NULL AND t.revoked_s IS NULL AND t.expires_s > $1 \
             AND (t.max_uses IS NULL OR t.uses < t.max_uses) ORDER BY 1, 3";
        sql(OP, select)
            .bind(now_s)
            .fetch_all(self.db, |row| {
                Ok(IssuedCredential {
                    kind: row.parse("kind")?,
                    id: row.text("id")?,
                    name: row.text("name")?,
                })
            })
            .await
    }
}

async fn reseal_webhooks(tx: &mut Transaction, reseal: Reseal<'_>) -> Result<()> {
    let rows = sql(OP, "SELECT * FROM webhooks")
        .fetch_rows(&mut *tx)
        .await?;
    for row in rows {
        let id: WebhookId = row.parse("id")?;
        let url = reseal(&WebhookRecord::url_purpose(id), &row.text("url")?);
        let secret = reseal(&WebhookRecord::secret_purpose(id), &row.text("secret")?);
        let (Some(url), Some(secret)) = (url, secret) else {
            return Err(StoreError::corrupt(
                "webhooks",
                format!("cannot decrypt {id}; delete it"),
            ));
        };

        let update = "UPDATE webhooks SET url = $2, secret = $3, previous_secret = '', \
             previous_expires_s = 0 WHERE id = $1";
        sql(OP, update)
            .bind(id)
            .bind(url)
            .bind(secret)
            .execute(&mut *tx)
            .await?;
    }
    Ok(())
}

/// Revokes the tokens of all users, console sessions and callers.
async fn revoke_tokens(tx: &mut Transaction) -> Result<()> {
    let select = "SELECT token_hash, expires_s FROM callers \
         UNION ALL SELECT token_hash, expires_s FROM console_sessions \
         UNION ALL SELECT token_hash, expires_s FROM users \
         UNION ALL SELECT previous_token_hash, previous_expires_s FROM users \
         WHERE previous_expires_s > 0";
    for row in sql(OP, select).fetch_rows(&mut *tx).await? {
        let token = Credential::Token(row.hash("token_hash")?);
        let revocation = Revocation::new(token, row.number_optional("expires_s")?, now_ms());
        Box::pin(revocations::apply(tx, &revocation)).await?;
        revocations::record(tx, [revocation]).await?;
    }
    Ok(())
}
