//! What happens to an agent after enrollment: restarts, clones, late renewals, and going offline.

use warren_core::id::AgentId;

use super::{RenewalApproval, mark_revoked, record_revocation};
use crate::{
    AgentRecord, AutomaticRevocation, Credential, ForgottenAgent, LastCredential, Result,
    db::{Owner, WriteLock, sql},
    repository::{AgentRepository, revocations},
};

/// Maximum number of agents that one statement updates.
const MAX_BATCH: usize = 500;

impl AgentRepository<'_> {
    /// Saves the current process, current certificate and clone flag in `after`. Returns `false` if
    /// they are no longer those in `before`, because another request changed them first.
    pub async fn swap_identity(self, before: &AgentRecord, after: &AgentRecord) -> Result<bool> {
        let op = "record an agent's current process and certificate";
        let swapped = sql(
            op,
            "UPDATE agents SET last_credential = $5, last_credential_s = $6, cloned_s = $7, boot_id = $8, \
             boot_s = $9, previous_boot_id = $10, other_boot_id = $11, other_serial = $12, restored_s = $13, \
             confirmed_generation = CASE WHEN serial = $5 THEN issued_generation ELSE confirmed_generation END \
             WHERE id = $1 AND last_credential = $2 AND boot_id = $3 AND coalesce(cloned_s, 0) = $4",
        )
        .bind(before.id)
        .bind(LastCredential::to_column(before.last_credential.as_ref()))
        .bind_or_zero(before.history.boot_id)
        .bind_or_zero(before.cloned_s)
        .bind(LastCredential::to_column(after.last_credential.as_ref()))
        .bind(after.last_credential_s)
        .bind(after.cloned_s)
        .bind_or_zero(after.history.boot_id)
        .bind(after.history.boot_s)
        .bind_or_zero(after.history.previous_boot_id)
        .bind_or_zero(after.history.other_boot_id)
        .bind(after.history.other_serial.as_deref().unwrap_or_default())
        .bind(after.history.restored_s)
        .execute(self.db).await?;
        Ok(swapped > 0)
    }

    /// Records a certificate that is newer than the newest one in `agent`. Returns `false` if that
    /// record is out of date.
    pub async fn adopt_certificate(
        self,
        agent: &AgentRecord,
        serial: &str,
        not_after_s: u64,
    ) -> Result<bool> {
        let text = "UPDATE agents SET serial = $3, not_after_s = $4 WHERE id = $1 AND serial = $2";
        let updated = sql("adopt a certificate", text)
            .bind(agent.id)
            .bind(&agent.serial)
            .bind(serial)
            .bind(not_after_s)
            .execute(self.db)
            .await?;
        Ok(updated > 0)
    }

    /// Clears an agent's clone flag. The next process that connects holds the identity. Returns
    /// `false` if the flag was not set.
    pub async fn clear_clone(self, id: AgentId) -> Result<bool> {
        let op = "clear an agent's clone flag";
        let cleared = sql(
            op,
            "UPDATE agents SET cloned_s = NULL, restored_s = NULL, last_credential = '', boot_id = 0, \
             previous_boot_id = 0, other_boot_id = 0, other_serial = '' WHERE id = $1 AND cloned_s IS NOT NULL",
        )
        .bind(id)
        .execute(self.db).await?;
        Ok(cleared > 0)
    }

    /// Records that an agent has asked for a renewal after the grace period. Returns `false` if
    /// that was already known.
    pub async fn request_renewal(self, id: AgentId) -> Result<bool> {
        let text =
            "UPDATE agents SET renewal_approval = $2 WHERE id = $1 AND renewal_approval = $3";
        let updated = sql("record a renewal request", text)
            .bind(id)
            .bind(RenewalApproval::Requested.to_column())
            .bind(RenewalApproval::NotRequested.to_column())
            .execute(self.db)
            .await?;
        Ok(updated > 0)
    }

    /// Approves one renewal after the grace period. Returns `false` if the agent is revoked, or has
    /// neither asked for one nor an expired certificate.
    pub async fn approve_renewal(self, id: AgentId, now_s: u64) -> Result<bool> {
        let text = "UPDATE agents SET renewal_approval = $3 WHERE id = $1 AND revoked_s IS NULL \
                    AND (renewal_approval <> $4 OR (not_after_s > 0 AND not_after_s < $2))";
        let updated = sql("approve a renewal", text)
            .bind(id)
            .bind(now_s)
            .bind(RenewalApproval::Approved.to_column())
            .bind(RenewalApproval::NotRequested.to_column())
            .execute(self.db)
            .await?;
        Ok(updated > 0)
    }

    /// Recreates the record of an agent that the store has forgotten, as awaiting approval, or as
    /// revoked if a gateway remembers that. Returns `false` if the record exists.
    ///
    /// # Errors
    ///
    /// Fails if the group has never existed or the database operation fails.
    pub async fn adopt(self, agent: &ForgottenAgent, now_s: u64) -> Result<bool> {
        let op = "recreate an agent record";
        let mut tx = self
            .db
            .begin(op, WriteLock::Exclusive(Owner::Group(agent.group)))
            .await?;

        // An `approved_s` of 0 means that the approval is pending.
        let inserted = sql(
            op,
            "INSERT INTO agents (id, group_id, name, key_hash, version, enrolled_s, approved_s, ephemeral, \
             allow_relay) VALUES ($1, $2, $3, $4, '', $5, 0, $6, $7) ON CONFLICT (id) DO NOTHING",
        )
        .bind(agent.id)
        .bind(agent.group)
        .bind(&agent.name)
        .bind(&agent.key_hash)
        .bind(now_s)
        .bind(agent.ephemeral)
        .bind(agent.allow_relay)
        .execute(&mut tx)
        .await?;

        if revocations::exists(&mut tx, &Credential::Agent(agent.id)).await? {
            mark_revoked(&mut tx, agent.id, now_s).await?;
        }

        tx.commit().await?;
        Ok(inserted > 0)
    }

    /// Revokes an agent without an admin's request. Returns `false` if the agent is unknown or
    /// already revoked.
    pub async fn revoke_automatically(
        self,
        id: AgentId,
        kind: AutomaticRevocation,
        now_s: u64,
    ) -> Result<bool> {
        let op = "revoke an agent";
        let mut tx = self
            .db
            .begin(op, WriteLock::Exclusive(Owner::Agent(id)))
            .await?;

        let revoked = mark_revoked(&mut tx, id, now_s).await?;
        if revoked {
            match kind {
                AutomaticRevocation::Sweep => {
                    sql(op, "UPDATE agents SET swept = 1 WHERE id = $1")
                        .bind(id)
                        .execute(&mut tx)
                        .await?;
                }
                AutomaticRevocation::Permanent => record_revocation(&mut tx, id).await?,
            }
        }

        tx.commit().await?;
        Ok(revoked)
    }

    /// Deletes the record of an agent that was swept. Does nothing for any other agent.
    pub async fn purge_swept(self, id: AgentId) -> Result<()> {
        let delete = sql(
            "delete a swept agent",
            "DELETE FROM agents WHERE id = $1 AND swept = 1",
        );
        delete.bind(id).execute(self.db).await.map(drop)
    }

    /// Records that these agents had a tunnel at `now_s`.
    pub async fn mark_seen(self, agents: &[AgentId], now_s: u64) -> Result<()> {
        for batch in agents.chunks(MAX_BATCH) {
            let ids = self.db.rows_sql("$2", &["id"]);
            let text = format!("UPDATE agents SET last_seen_s = $1 WHERE id IN {ids}");
            let update = sql("record when agents were last seen", text)
                .bind(now_s)
                .bind_rows(batch.iter().map(|id| [id.to_string()]));
            update.execute(self.db).await?;
        }
        Ok(())
    }
}
