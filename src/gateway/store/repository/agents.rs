//! Enrolled agents and their revocations.

use warren_core::{
    id::{AgentId, GroupId, Name, TokenId},
    metadata::{Metadata, MetadataUpdate},
};

use super::{
    AgentRepository,
    metadata::{SET_METADATA, metadata_from_row},
    revocations,
};
use crate::{
    AgentHistory, AgentRecord, AgentState, Approval, Credential, Keys, LastCredential, Result,
    Revocation, Store, Updated,
    clock::now_ms,
    db::{DbRow, Owner, Transaction, WriteLock, not_found, sql},
};

pub mod connected;
pub(crate) mod enrollment;
pub(crate) mod history;

/// Selects the agents of groups that have not been deleted.
const SELECT: &str =
    "SELECT a.* FROM agents a JOIN groups g ON g.id = a.group_id AND g.deleted_s IS NULL";
const REVOKE: &str = "revoke an agent";

// The column `approved_s` holds an `Approval`: NULL if none is required, 0 while it is pending, and
// otherwise the time at which it was given. These predicates mirror `approval_from_row`.
const NEEDS_NO_APPROVAL: &str = "approved_s IS NULL";
pub(super) const AWAITS_APPROVAL: &str = "approved_s = 0";
const IS_APPROVED: &str = "approved_s > 0";

/// The state of a renewal after the grace period, as the column `renewal_approval` holds it.
#[derive(Debug, Clone, Copy)]
enum RenewalApproval {
    NotRequested = 0,
    Requested = 1,
    Approved = 2,
}

impl RenewalApproval {
    const fn to_column(self) -> u32 {
        self as u32
    }
}

impl AgentRepository<'_> {
    /// Returns an agent, even a revoked one. A revocation that only the journal has counts too.
    pub async fn get(self, id: AgentId) -> Result<Option<AgentRecord>> {
        let query = sql("read an agent record", "SELECT * FROM agents WHERE id = $1").bind(id);
        let agent = query.fetch_optional(self.db, agent_from_row).await?;
        Ok(agent.map(|agent| self.db.journal().correct_agent(agent)))
    }

    /// Lists the agents of all existing groups in order of enrollment, including revoked agents.
    pub async fn list(self) -> Result<Vec<AgentRecord>> {
        let query = sql(
            "list agents",
            format!("{SELECT} ORDER BY a.enrolled_s, a.id"),
        );
        let agents = query.fetch_all(self.db, agent_from_row).await?;
        Ok(self.db.journal().correct_agents(agents))
    }

    /// Lists the agents of `groups` in no order, including revoked agents and deleted groups. They
    /// are as stored, without the journal's revocations.
    pub async fn list_changed(self, groups: &Keys<GroupId>) -> Result<Vec<AgentRecord>> {
        let query = sql("read agent records", "SELECT * FROM agents WHERE true");
        query
            .fetch_valid(self.db, "group_id", groups, agent_from_row)
            .await
    }

    /// Lists up to `limit` agents that were swept, and whose certificates expired, before `before_s`.
    pub async fn list_swept(self, before_s: u64, limit: u32) -> Result<Vec<AgentRecord>> {
        let text = "SELECT * FROM agents WHERE swept = 1 AND revoked_s < $1 AND not_after_s < $1 \
             ORDER BY revoked_s DESC LIMIT $2";
        sql("list swept agents", text)
            .bind(before_s)
            .bind(limit)
            .fetch_all(self.db, agent_from_row)
            .await
    }

    /// Lists one group's agents in order of enrollment, including revoked agents.
    pub async fn list_in_group(self, group: GroupId) -> Result<Vec<AgentRecord>> {
        let text = format!("{SELECT} WHERE a.group_id = $1 ORDER BY a.enrolled_s, a.id");
        let query = sql("list agents", text).bind(group);
        let agents = query.fetch_all(self.db, agent_from_row).await?;
        Ok(self.db.journal().correct_agents(agents))
    }

    /// Records a certificate issued by the given CA `generation`. Returns `false` if the agent is
    /// revoked, awaiting approval or unknown.
    pub async fn record_issued_certificate(
        self,
        id: AgentId,
        serial: &str,
        not_after_s: u64,
        generation: u64,
    ) -> Result<bool> {
        let text = format!(
            "UPDATE agents SET serial = $1, not_after_s = $2, issued_generation = $4, renewal_approval = $5 \
             WHERE id = $3 AND revoked_s IS NULL AND ({NEEDS_NO_APPROVAL} OR {IS_APPROVED})"
        );
        let renewed = sql("record a certificate", text)
            .bind(serial)
            .bind(not_after_s)
            .bind(id)
            .bind(generation)
            .bind(RenewalApproval::NotRequested.to_column())
            .execute(self.db)
            .await?;
        Ok(renewed > 0)
    }

    /// Lets an agent that awaits approval continue as if it had never needed one. Unlike
    /// [`Self::approve`], this does not admit it to the gateway's relay, which only an admin may
    /// do.
    pub async fn waive_approval(self, id: AgentId) -> Result<()> {
        let text =
            format!("UPDATE agents SET approved_s = NULL WHERE id = $1 AND {AWAITS_APPROVAL}");
        sql("admit an agent", text)
            .bind(id)
            .execute(self.db)
            .await
            .map(drop)
    }

    /// Approves an agent, which lets it finish enrolling and join through the gateway's relay.
    /// Returns `false` if it is unknown, revoked or already approved.
    pub async fn approve(self, id: AgentId, now_s: u64) -> Result<bool> {
        let text = format!(
            "UPDATE agents SET approved_s = $1 \
             WHERE id = $2 AND ({NEEDS_NO_APPROVAL} OR {AWAITS_APPROVAL}) AND revoked_s IS NULL"
        );
        let approved = sql("approve an agent", text)
            .bind(now_s)
            .bind(id)
            .execute(self.db)
            .await?;
        Ok(approved > 0)
    }

    /// Updates an agent's metadata.
    ///
    /// # Errors
    ///
    /// Fails if the agent does not exist, the result is invalid, or the database operation fails.
    pub async fn update_metadata(
        self,
        id: AgentId,
        update: &MetadataUpdate,
    ) -> Result<Updated<Metadata>> {
        let op = "update an agent";
        let mut tx = self
            .db
            .begin(op, WriteLock::Exclusive(Owner::Agent(id)))
            .await?;

        let query = sql(op, "SELECT * FROM agents WHERE id = $1").bind(id);
        let old = query
            .fetch_optional(&mut tx, metadata_from_row)
            .await?
            .ok_or_else(|| not_found("agent", id));
        let checked = old.and_then(|old| {
            Ok(Updated {
                new: old.updated(update)?,
                old,
            })
        });
        let (mut tx, Updated { old, new }) = tx.continue_if_ok(checked).await?;

        let query = sql(
            op,
            format!("UPDATE agents SET {SET_METADATA} WHERE id = $4"),
        );
        query.bind_metadata(&new).bind(id).execute(&mut tx).await?;

        tx.context()
            .amend_entry(|entry| entry.changes.extend(old.diff(&new)));
        tx.commit().await?;
        Ok(Updated { old, new })
    }

    /// Sets the name that an agent reports.
    pub async fn rename(self, id: AgentId, name: &Name) -> Result<()> {
        sql(
            "rename an agent",
            "UPDATE agents SET name = $2 WHERE id = $1",
        )
        .bind(id)
        .bind(name)
        .execute(self.db)
        .await
        .map(drop)
    }

    /// Sets the address at which the other agents of the group reach this one.
    pub async fn set_peer_address(self, id: AgentId, peer_address: &str) -> Result<()> {
        sql(
            "record a peer address",
            "UPDATE agents SET peer_address = $2 WHERE id = $1 AND peer_address <> $2",
        )
        .bind(id)
        .bind(peer_address)
        .execute(self.db)
        .await
        .map(drop)
    }

    /// Records which site key an agent has proven to have.
    pub async fn set_proven_site_key(self, id: AgentId, key: &str) -> Result<()> {
        let query = sql(
            "record a site key",
            "UPDATE agents SET proven_site_key = $2 WHERE id = $1",
        );
        query.bind(id).bind(key).execute(self.db).await.map(drop)
    }

    /// Records the version that an agent runs, and the gateway URLs that it has dialed.
    pub async fn set_reported(self, id: AgentId, version: &str, urls: &[String]) -> Result<()> {
        sql(
            "record an agent's version and gateway URLs",
            "UPDATE agents SET version = $2, gateway_urls = $3 WHERE id = $1",
        )
        .bind(id)
        .bind(version)
        .bind(urls.join(" "))
        .execute(self.db)
        .await
        .map(drop)
    }

    /// Returns the 100 most common versions of the agents that are not revoked, with their counts.
    pub async fn count_by_version(self) -> Result<Vec<(String, u32)>> {
        sql(
            "count the agents' versions",
            "SELECT version, count(*) AS agents FROM agents WHERE revoked_s IS NULL \
             GROUP BY version ORDER BY agents DESC LIMIT 100",
        )
        .fetch_all(self.db, |row| {
            Ok((row.text("version")?, row.number("agents")?))
        })
        .await
    }

    /// Revokes an agent permanently, and releases its unused claim to bootstrap its group. Returns
    /// `false` if it was already revoked.
    ///
    /// # Errors
    ///
    /// Returns [`NotFound`](crate::StoreError::NotFound) if the agent does not exist, or a database
    /// error.
    pub async fn revoke(self, id: AgentId, now_s: u64) -> Result<bool> {
        let mut tx = self
            .db
            .begin(REVOKE, WriteLock::Exclusive(Owner::Agent(id)))
            .await?;
        let query = sql(REVOKE, "SELECT * FROM agents WHERE id = $1").bind(id);
        let agent = query
            .fetch_optional(&mut tx, agent_from_row)
            .await?
            .ok_or_else(|| not_found("agent", id));
        let (mut tx, agent) = tx.continue_if_ok(agent).await?;

        if mark_revoked_permanently(&mut tx, id, now_s).await? {
            record_revocation(&mut tx, id).await?;
        }

        tx.commit().await?;
        Ok(!agent.is_revoked())
    }
}

impl Store {
    /// Like [`AgentRepository::get`], during an outage from the view, which needs the `group`.
    pub async fn read_agent(&self, group: GroupId, id: AgentId) -> Result<Option<AgentRecord>> {
        let read = self.agents().get(id).await;
        self.view()
            .or_cached(read, |records| records.agent(group, id).map(Some))
    }

    /// Like [`AgentRepository::list_in_group`], during an outage from the view.
    pub async fn read_agents_of(&self, group: GroupId) -> Result<Vec<AgentRecord>> {
        let read = self.agents().list_in_group(group).await;
        self.view().or_cached(read, |records| {
            let agents = records.agents_of(records.group(group)?.id).iter();
            let agents = agents.map(|agent| AgentRecord::clone(agent)).collect();
            Some(self.revocations().journal().correct_agents(agents))
        })
    }
}

/// The record does not expire with the agent's certificate, because an expired one can still be
/// renewed.
pub(super) fn revocation_of(id: AgentId) -> Revocation {
    Revocation::new(Credential::Agent(id), None, now_ms())
}

async fn record_revocation(tx: &mut Transaction, id: AgentId) -> Result<()> {
    revocations::record(tx, [revocation_of(id)]).await
}

/// Like [`mark_revoked`], but also changes an agent that was swept, which could enroll again by
/// itself.
pub(super) async fn mark_revoked_permanently(
    tx: &mut Transaction,
    id: AgentId,
    now_s: u64,
) -> Result<bool> {
    let was_active = mark_revoked(tx, id, now_s).await?;
    let update = sql(
        REVOKE,
        "UPDATE agents SET swept = 0 WHERE id = $1 AND swept = 1",
    );
    let was_swept = update.bind(id).execute(tx).await? > 0;
    Ok(was_active || was_swept)
}

/// Marks an agent as revoked. Returns `false` if it is unknown or already revoked.
pub(super) async fn mark_revoked(tx: &mut Transaction, id: AgentId, now_s: u64) -> Result<bool> {
    let revoked = sql(
        REVOKE,
        "UPDATE agents SET revoked_s = $1 WHERE id = $2 AND revoked_s IS NULL",
    )
    .bind(now_s)
    .bind(id)
    .execute(&mut *tx)
    .await?;
    Ok(revoked > 0)
}

fn state_from_row(row: &DbRow) -> Result<AgentState> {
    Ok(match row.number_optional("revoked_s")? {
        None => AgentState::Enrolled,
        Some(at_s) if row.flag("swept")? => AgentState::Swept { at_s },
        Some(at_s) => AgentState::Revoked { at_s },
    })
}

pub(super) fn approval_from_row(row: &DbRow) -> Result<Approval> {
    Ok(match row.number_optional("approved_s")? {
        None => Approval::NotRequired,
        Some(0) => Approval::Pending,
        Some(at_s) => Approval::Approved { at_s },
    })
}

pub(super) fn agent_from_row(row: &DbRow) -> Result<AgentRecord> {
    Ok(AgentRecord {
        id: row.parse("id")?,
        group: row.parse("group_id")?,
        name: row.parse("name")?,
        serial: row.text("serial")?,
        not_after_s: row.number("not_after_s")?,
        peer_address: row.nonempty_text("peer_address")?,
        version: row.text("version")?,
        enrolled_s: row.number("enrolled_s")?,
        state: state_from_row(row)?,
        last_credential: LastCredential::from_column(row.text("last_credential")?),
        last_credential_s: row.number("last_credential_s")?,
        cloned_s: row.number_optional("cloned_s")?,
        approval: approval_from_row(row)?,
        ca_generation: row.number("confirmed_generation")?,
        ephemeral: row.flag("ephemeral")?,
        allow_relay: row.flag("allow_relay")?,
        metadata: metadata_from_row(row)?,
        history: AgentHistory {
            key_hash: row.hash("key_hash")?.to_vec(),
            boot_id: row.nonzero_number("boot_id")?,
            boot_s: row.number("boot_s")?,
            previous_boot_id: row.nonzero_number("previous_boot_id")?,
            other_boot_id: row.nonzero_number("other_boot_id")?,
            other_serial: row.nonempty_text("other_serial")?,
            gateway_urls: row
                .text("gateway_urls")?
                .split_whitespace()
                .map(str::to_owned)
                .collect(),
            restored_s: row.number_optional("restored_s")?,
            last_seen_s: row.number_optional("last_seen_s")?,
            is_renewal_approved: row.number::<u32>("renewal_approval")?
                == RenewalApproval::Approved.to_column(),
            is_adopted: row.parse_optional::<TokenId>("token")?.is_none()
                && row.parse_optional::<String>("service_account")?.is_none(),
            proven_site_key: row.nonempty_text("proven_site_key")?,
            replacement_token_s: row.number_optional("replacement_token_s")?,
        },
    })
}
