use warren_core::id::{AgentId, GroupId, Name};

use super::{
    database::{Database, Work},
    gateways,
    row::{Row, unknown},
    statement::sql,
};
use crate::{AgentRecord, Result, Revocation};

pub(super) async fn get(on: &Database, id: AgentId) -> Result<Option<AgentRecord>> {
    sql("read an agent record", "SELECT * FROM agents WHERE id = $1").bind(id.to_string()).one(on, read).await
}

pub(super) async fn list(on: &Database, group: Option<GroupId>) -> Result<Vec<AgentRecord>> {
    // One condition for both would keep the database from its index.
    let which = if group.is_some() { "a.group_id = $1" } else { "$1 IS NULL" };
    sql(
        "list agents",
        format!(
            "SELECT a.* FROM agents a JOIN groups g ON g.id = a.group_id AND g.deleted_s IS NULL \
             WHERE {which} ORDER BY a.enrolled_s, a.id"
        ),
    )
    .bind(group.map(|group| group.to_string()))
    .all(on, read)
    .await
}

pub(super) async fn renew(
    on: &Database,
    id: AgentId,
    serial: &str,
    not_after_s: u64,
    generation: u64,
) -> Result<bool> {
    let renewed = sql(
        "record a certificate",
        "UPDATE agents SET serial = $1, not_after_s = $2, issued_generation = $4 WHERE id = $3 AND revoked_s IS NULL \
         AND (approved_s IS NULL OR approved_s > 0)",
    )
    .bind(serial)
    .bind(not_after_s)
    .bind(id.to_string())
    .bind(generation)
    .execute(on)
    .await?;
    Ok(renewed > 0)
}

pub(super) async fn approve(on: &Database, id: AgentId, now_s: u64) -> Result<bool> {
    let approved = sql(
        "approve an agent",
        "UPDATE agents SET approved_s = $1 WHERE id = $2 AND approved_s = 0 AND revoked_s IS NULL",
    )
    .bind(now_s)
    .bind(id.to_string())
    .execute(on)
    .await?;
    Ok(approved > 0)
}

pub(super) async fn hold(on: &Database, id: AgentId, before: &str, serial: &str, now_s: u64) -> Result<bool> {
    let held = sql(
        "record an agent's current certificate",
        "UPDATE agents SET last_credential = $1, last_credential_s = $2, \
         confirmed_generation = CASE WHEN serial = $1 THEN issued_generation ELSE confirmed_generation END \
         WHERE id = $3 AND last_credential = $4",
    )
    .bind(serial)
    .bind(now_s)
    .bind(id.to_string())
    .bind(before)
    .execute(on)
    .await?;
    Ok(held > 0)
}

pub(super) async fn mark_copied(on: &Database, id: AgentId, now_s: u64) -> Result<bool> {
    let marked =
        sql("mark an agent as cloned", "UPDATE agents SET cloned_s = $1 WHERE id = $2 AND cloned_s IS NULL")
            .bind(now_s)
            .bind(id.to_string())
            .execute(on)
            .await?;
    Ok(marked > 0)
}

pub(super) async fn rename(on: &Database, id: AgentId, name: &Name) -> Result<()> {
    sql("rename an agent", "UPDATE agents SET name = $2 WHERE id = $1")
        .bind(id.to_string())
        .bind(name.as_str())
        .execute(on)
        .await
        .map(drop)
}

pub(super) async fn set_peer_address(on: &Database, id: AgentId, peer_address: &str) -> Result<()> {
    sql("record a peer address", "UPDATE agents SET peer_address = $2 WHERE id = $1 AND peer_address <> $2")
        .bind(id.to_string())
        .bind(peer_address)
        .execute(on)
        .await
        .map(drop)
}

pub(super) async fn set_version(on: &Database, id: AgentId, version: &str) -> Result<()> {
    sql("record an agent's version", "UPDATE agents SET version = $2 WHERE id = $1 AND version <> $2")
        .bind(id.to_string())
        .bind(version)
        .execute(on)
        .await
        .map(drop)
}

pub(super) async fn revoke(on: &Database, id: AgentId, now_s: u64) -> Result<bool> {
    let mut work = on.begin(REVOKE).await?;
    let revoked = revoke_on(&mut work, id, now_s).await?;
    let known =
        sql(REVOKE, "SELECT id FROM agents WHERE id = $1").bind(id.to_string()).row(&mut work).await?;
    match revoked {
        true => gateways::publish(on, work, REVOKE).await?,
        false => work.undo().await?,
    }
    known.map(|_| revoked).ok_or_else(|| unknown("agent", id))
}

const REVOKE: &str = "revoke an agent";

/// Part of a transaction: `false` when there was nothing to revoke.
pub(super) async fn revoke_on(work: &mut Work, id: AgentId, now_s: u64) -> Result<bool> {
    let revoked = sql(REVOKE, "UPDATE agents SET revoked_s = $1 WHERE id = $2 AND revoked_s IS NULL")
        .bind(now_s)
        .bind(id.to_string())
        .execute(&mut *work)
        .await?;
    if revoked == 0 {
        return Ok(false);
    }
    sql(REVOKE, "INSERT INTO revocations (agent, at_s) VALUES ($1, $2)")
        .bind(id.to_string())
        .bind(now_s)
        .execute(&mut *work)
        .await?;
    // A founder that was revoked before it founded its group must not block that group.
    sql(REVOKE, "UPDATE groups SET bootstrap_agent = NULL WHERE bootstrap_agent = $1 AND bootstrapped = 0")
        .bind(id.to_string())
        .execute(&mut *work)
        .await?;
    Ok(true)
}

pub(super) async fn revocations(on: &Database, after: u64) -> Result<Vec<Revocation>> {
    let read = |row: &Row| {
        let (number, group, agent) = (row.number("number")?, row.parse("group_id")?, row.parse("agent")?);
        Ok(Revocation { number, group, agent })
    };
    sql(
        "list revocations",
        "SELECT r.number, r.agent, a.group_id FROM revocations r JOIN agents a ON a.id = r.agent \
         WHERE r.number > $1 ORDER BY r.number",
    )
    .bind(after)
    .all(on, read)
    .await
}

fn read(row: &Row) -> Result<AgentRecord> {
    Ok(AgentRecord {
        id: row.parse("id")?,
        group: row.parse("group_id")?,
        name: row.parse("name")?,
        serial: row.text("serial")?,
        not_after_s: row.number("not_after_s")?,
        peer_address: row.text("peer_address")?,
        version: row.text("version")?,
        enrolled_s: row.number("enrolled_s")?,
        revoked_s: row.number_optional("revoked_s")?,
        held: row.text("last_credential")?,
        held_s: row.number("last_credential_s")?,
        copied_s: row.number_optional("cloned_s")?,
        approved_s: row.number_optional("approved_s")?,
        generation: row.number("confirmed_generation")?,
    })
}
