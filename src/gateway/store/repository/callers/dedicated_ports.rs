//! The ports that belong to individual callers.
//!
//! Gateways choose ports from their own copy of this table, and the store has the last word: a port
//! is claimed by compare-and-swap, in the transaction that saves its caller.

use std::collections::BTreeSet;

use warren_core::{
    group::signed_config::{Entry, SettingKey},
    id::{CallerId, GroupId, Name},
    trusted_clock::{ClockReading, TOLERANCE_S},
};

use super::{caller_from_row, encode_grants, insert, revocations};
use crate::{
    CallerRecord, DedicatedPort, Keys, PortHolder, PortRecord, PortSaveOutcome, QUARANTINE_S,
    Result, Revocation, Scope,
    clock::now_ms,
    db::{DbRow, Owner, Statement, Transaction, WriteLock, not_found, sql},
    repository::DedicatedPortRepository,
};

mod activity;

/// Replaces the group of a port whose resource no longer exists.
const NO_GROUP: GroupId = GroupId::from_random(u64::MAX);
/// A released port is not used again for this many ticks of the database's clock, so for more than
/// a second. By then, no gateway serves it for its previous caller.
pub const MIN_REUSE_DELAY_S: u64 = 2;
const VERSIONS_PER_SECOND: u64 = PortRecord::VERSIONS_PER_SECOND;
const PORT_COLUMNS: &str = "port, group_id AS port_group, resource, tenant, version, released_s";

impl DedicatedPortRepository<'_> {
    /// Creates `caller`, or replaces `previous` with it, and claims `ports` for it.
    ///
    /// The caller loses the ports of resources that it may no longer use, or all of them if its
    /// token has changed. A port that last led to another resource can be claimed `quarantine_s`
    /// after its release, or after [`QUARANTINE_S`] if it was a resource's listen address.
    ///
    /// # Errors
    ///
    /// Fails if the name is in use, the scope does not exist, a port's resource was deleted or the
    /// database operation fails.
    pub async fn save_caller(
        self,
        previous: Option<&CallerRecord>,
        caller: &CallerRecord,
        ports: &[DedicatedPort],
        quarantine_s: u64,
    ) -> Result<PortSaveOutcome> {
        let lock = match previous {
            None if !caller.is_token_declared => WriteLock::Shared(Owner::from(&caller.scope)),
            _ => WriteLock::Exclusive(Owner::from(&caller.scope)),
        };
        let mut tx = self
            .db
            .begin("save a caller's dedicated ports", lock)
            .await?;

        // Deleting a resource waits for its tenant's lock, which only a global caller still lacks.
        if caller.scope == Scope::All {
            let groups: BTreeSet<_> = ports.iter().map(|port| port.group).collect();
            for group in groups {
                tx.lock(WriteLock::Shared(Owner::Group(group))).await?;
            }
        }

        let outcome = save_in_transaction(&mut tx, previous, caller, ports, quarantine_s).await?;
        match outcome {
            PortSaveOutcome::Saved(_) => tx.commit().await?,
            PortSaveOutcome::PortTaken(_) | PortSaveOutcome::CallerChanged => tx.rollback().await?,
        }
        Ok(outcome)
    }

    /// Deletes a caller, and releases its ports.
    ///
    /// # Errors
    ///
    /// Returns [`NotFound`](crate::StoreError::NotFound) if the caller does not exist, or a
    /// database error.
    pub async fn delete_caller(self, id: CallerId) -> Result<()> {
        let op = "delete a caller";
        let mut tx = self
            .db
            .begin(op, WriteLock::Shared(Owner::Caller(id)))
            .await?;

        // The revocation does not depend on the scope, whose names this cannot return.
        let text = "DELETE FROM callers WHERE id = $1 RETURNING id, name, NULL AS customer, NULL AS group_id, \
             allowed_resources, created_s, token_hash, token_declared, scram_verifier, expires_s, creator_id, \
             creator_name, dedicated_port, lease";
        let caller = sql(op, text)
            .bind(id)
            .fetch_optional(&mut tx, caller_from_row)
            .await?;
        let (mut tx, caller) = tx
            .continue_if_ok(caller.ok_or_else(|| not_found("caller", id)))
            .await?;

        let release_ports = release(&tx, "caller = $1").bind(id);
        tx.defer(release_ports);

        let revoked = Vec::from_iter(Revocation::of_caller(&caller, None, now_ms()));
        let record = revocations::insert_rows(&tx, &revoked);
        tx.defer(record);
        tx.add_to_journal_on_commit(revoked);

        tx.commit().await
    }

    /// Releases the ports of expired callers, and deletes the callers that expired `retention_s`
    /// before the trusted `time`. Returns how many it deleted.
    pub async fn release_expired(self, retention_s: u64, time: ClockReading) -> Result<u64> {
        let op = "release expired dedicated ports";
        let mut tx = self.db.begin(op, WriteLock::None).await?;

        let query = "DELETE FROM callers WHERE dedicated_port IS NOT NULL AND expires_s <= $1";
        let before_s = time.trusted_s.saturating_sub(retention_s);
        let deleted = sql(op, query).bind(before_s).execute(&mut tx).await?;

        // A port that was released while the clock was ahead would stay in quarantine until then.
        let redated = release(&tx, "caller IS NULL AND released_s > $1")
            .bind(time.wall_s + TOLERANCE_S)
            .fetch_rows(&mut tx)
            .await?;
        let released = release_invalid(&mut tx, time).await?;

        if deleted > 0 || !redated.is_empty() || released > 0 {
            tx.commit().await?;
        } else {
            tx.rollback().await?;
        }
        Ok(deleted)
    }

    /// Lists the ports that these callers have.
    pub async fn list_held_by(
        self,
        callers: Vec<CallerId>,
    ) -> Result<Vec<(CallerId, DedicatedPort)>> {
        let text = format!(
            "SELECT {PORT_COLUMNS}, caller FROM ports WHERE caller IN (?) ORDER BY caller, group_id, resource"
        );
        sql("list dedicated ports", text)
            .fetch_by_keys(self.db, callers, |row| {
                Ok((row.parse("caller")?, port_from_row(row)?))
            })
            .await
    }

    /// Makes all gateways observe at least this quarantine, for twice its length. A gateway that
    /// loses the store depends on that, whatever the others' settings are.
    pub async fn require_quarantine(self, seconds: u64) -> Result<()> {
        let text = format!(
            "INSERT INTO port_quarantines (seconds, expires_s) VALUES ($1, {} + 2 * $1) \
             ON CONFLICT (seconds) DO UPDATE SET expires_s = excluded.expires_s",
            self.db.unix_time_sql()
        );
        sql("save the quarantine of dedicated ports", text)
            .bind(seconds)
            .execute(self.db)
            .await
            .map(drop)
    }

    /// Lists those of `ports` that have ever been dedicated ports.
    pub async fn list_changed(self, ports: &Keys<u16>) -> Result<Vec<PortRecord>> {
        let query = "SELECT p.port, p.group_id AS port_group, p.resource, p.tenant, p.version, p.released_s, u.*, \
             c.name AS customer_name, g.name AS group_name, o.id AS owner, o.name AS owner_name \
             FROM ports p LEFT JOIN callers u ON u.id = p.caller LEFT JOIN customers c ON c.id = u.customer \
             LEFT JOIN groups g ON g.id = u.group_id LEFT JOIN customers o ON o.id = g.customer \
             WHERE p.version IS NOT NULL";
        sql("read dedicated ports", query)
            .fetch_valid(self.db, "p.port", ports, |row| {
                match row.get::<Option<String>>("id")? {
                    Some(_) => held_from_row(row, caller_from_row(row)?),
                    None => released_from_row(row),
                }
            })
            .await
    }
}

/// Releases the ports whose caller has expired or is gone. Returns how many.
///
/// A caller that was created since the clock last jumped expires by the wall clock. Otherwise,
/// leases could use up the range while the trusted time is behind.
async fn release_invalid(tx: &mut Transaction, time: ClockReading) -> Result<u64> {
    // If the statement has to wait for a port that another transaction gives to a new caller, the
    // outer condition is checked again, and no longer holds.
    let condition = "caller IN (SELECT p.caller FROM ports p WHERE p.caller IS NOT NULL AND NOT EXISTS \
         (SELECT 1 FROM callers u WHERE u.id = p.caller AND (u.expires_s IS NULL \
         OR u.expires_s > $1 OR (u.expires_s > $2 AND u.created_s < $3))))";
    let statement = release(tx, condition)
        .bind(time.wall_s)
        .bind(time.trusted_s)
        .bind(time.steady_since_s);
    Ok(statement.fetch_rows(tx).await?.len() as u64)
}

/// Releases the ports that lead to a group.
pub(crate) async fn release_group(tx: &mut Transaction, group: GroupId) -> Result<()> {
    let statement = release(tx, "caller IS NOT NULL AND group_id = $1").bind(group);
    statement.fetch_rows(tx).await.map(drop)
}

/// Releases the ports that lead to these resources. Returns whether there were any.
pub(crate) async fn release_resources(
    tx: &mut Transaction,
    group: GroupId,
    resources: &[Name],
) -> Result<bool> {
    if resources.is_empty() {
        return Ok(false);
    }

    let rows: Vec<_> = resources.iter().map(|name| [name]).collect();
    let of_resources = format!(
        "group_id = $1 AND resource IN {}",
        tx.rows_sql("$2", &["name"])
    );
    let statement = release(tx, &format!("caller IS NOT NULL AND {of_resources}"));
    let released = statement
        .bind(group)
        .bind_rows(&rows)
        .fetch_rows(&mut *tx)
        .await?;

    // A resource gets its own ports back during their quarantine. A later one of the same name must
    // not.
    let disown = format!(
        "UPDATE ports SET group_id = $3, version = {} WHERE {of_resources} AND type IS NULL",
        next_version(tx)
    );
    sql("release dedicated ports", disown)
        .bind(group)
        .bind_rows(&rows)
        .bind(NO_GROUP)
        .execute(tx)
        .await?;
    Ok(!released.is_empty())
}

/// Releases the ports of the callers of the customer or group with this ID.
pub(super) async fn release_in_scope(tx: &mut Transaction, scope_id: &str) -> Result<()> {
    let condition = "caller IN (SELECT id FROM callers WHERE customer = $1 OR group_id = $1)";
    release(tx, condition)
        .bind(scope_id)
        .fetch_rows(tx)
        .await
        .map(drop)
}

pub(super) async fn release_all_of(
    tx: &mut Transaction,
    caller: CallerId,
) -> Result<Vec<PortRecord>> {
    release(tx, "caller = $1")
        .bind(caller)
        .fetch_all(tx, released_from_row)
        .await
}

async fn save_in_transaction(
    tx: &mut Transaction,
    previous: Option<&CallerRecord>,
    caller: &CallerRecord,
    ports: &[DedicatedPort],
    quarantine_s: u64,
) -> Result<PortSaveOutcome> {
    let mut changed = Vec::new();
    match previous {
        None => insert(tx, caller).await?,
        Some(previous) => {
            let Some(records) = replace_caller(tx, previous, caller).await? else {
                return Ok(PortSaveOutcome::CallerChanged);
            };
            revocations::record(tx, Revocation::of_caller(previous, Some(caller), now_ms()))
                .await?;
            changed = records;
        }
    }

    // Two transactions that claim the same ports in different orders would deadlock.
    let mut ports: Vec<_> = ports.iter().collect();
    ports.sort_by_key(|port| port.port);
    let mut claimed = Vec::new();
    for port in ports {
        let record = claim(tx, caller.id, port, quarantine_s)
            .fetch_optional(&mut *tx, |row| claimed_from_row(row, caller))
            .await?;
        let Some(record) = record else {
            return Ok(PortSaveOutcome::PortTaken(port.port));
        };
        claimed.push(record);
    }

    claimed.sort_by_key(|record| (record.port.group, record.port.resource.clone()));
    changed.extend(claimed);
    Ok(PortSaveOutcome::Saved(changed))
}

/// Returns the ports that the caller keeps or has lost, or `None` if the stored caller is not
/// `previous`.
pub(super) async fn replace_caller(
    tx: &mut Transaction,
    previous: &CallerRecord,
    caller: &CallerRecord,
) -> Result<Option<Vec<PortRecord>>> {
    let op = "update a caller";
    let update = "UPDATE callers SET allowed_resources = $4, token_hash = $5, expires_s = $6, created_s = $7, \
                  scram_verifier = $8, creator_id = $9, creator_name = $10 \
                  WHERE id = $1 AND token_hash = $2 AND allowed_resources = $3";
    let updated = sql(op, update)
        .bind(caller.id)
        .bind(&previous.token_hash)
        .bind(encode_grants(&previous.allow))
        .bind(encode_grants(&caller.allow))
        .bind(&caller.token_hash)
        .bind(caller.expires_s)
        .bind(caller.created_s)
        .bind(caller.scram_verifier.clone())
        .bind_creator(caller.creator.as_ref())
        .execute(&mut *tx)
        .await?;
    if updated == 0 {
        return Ok(None);
    }

    // A new version makes gateways read the caller again.
    let version = next_version(tx);
    let touch =
        format!("UPDATE ports SET version = {version} WHERE caller = $1 RETURNING {PORT_COLUMNS}");
    let mut records = sql(op, touch)
        .bind(caller.id)
        .fetch_all(&mut *tx, |row| held_from_row(row, caller.clone()))
        .await?;

    for record in &mut records {
        let DedicatedPort {
            port,
            group,
            resource,
        } = &record.port;
        let is_allowed = caller
            .allow
            .iter()
            .any(|grant| grant.covers(*group, resource));
        if is_allowed && caller.token_hash == previous.token_hash {
            continue;
        }

        let statement = release(tx, "port = $1 AND caller IS NOT NULL").bind(*port);
        if let Some(released) = statement
            .fetch_optional(&mut *tx, released_from_row)
            .await?
        {
            *record = released;
        }
    }
    Ok(Some(records))
}

/// Returns no row if the port is taken or in quarantine.
pub(super) fn claim(
    tx: &Transaction,
    caller: CallerId,
    port: &DedicatedPort,
    quarantine_s: u64,
) -> Statement {
    let now = tx.unix_time_sql();
    let first_version = version_floor(tx);
    let version = next_version(tx);
    let quarantine = longest_quarantine(tx, "$6");
    let text = format!(
        "INSERT INTO ports (port, group_id, resource, caller, tenant, version) \
         VALUES ($1, $2, $3, $4, coalesce((SELECT customer FROM groups WHERE id = $2), $2), {first_version}) \
         ON CONFLICT (port, host) DO UPDATE SET group_id = $2, resource = $3, type = NULL, caller = $4, released_s = NULL, \
         tenant = excluded.tenant, version = {version} \
         WHERE ports.released_s <= {now} - CASE WHEN ports.type IS NOT NULL THEN {QUARANTINE_S} \
         WHEN ports.group_id = $2 AND ports.resource = $3 THEN $5 ELSE {quarantine} END \
         RETURNING {PORT_COLUMNS}, (SELECT e.entry FROM config_entries e WHERE e.group_id = $2 AND e.key = $7) AS entry"
    );

    sql("claim a dedicated port", text)
        .bind(port.port)
        .bind(port.group)
        .bind(&port.resource)
        .bind(caller)
        .bind(MIN_REUSE_DELAY_S)
        .bind(quarantine_s)
        .bind(SettingKey::Resource(port.resource.clone()).to_string())
}

pub(super) fn release(tx: &Transaction, condition: &str) -> Statement {
    let now = tx.unix_time_sql();
    let version = next_version(tx);
    let text = format!(
        "UPDATE ports SET caller = NULL, released_s = {now}, version = {version} WHERE {condition} \
         RETURNING {PORT_COLUMNS}"
    );
    sql("release dedicated ports", text)
}

/// Returns an SQL expression for the longest quarantine that any gateway requires, in seconds. It is
/// at least `own`.
pub(crate) fn longest_quarantine(tx: &Transaction, own: &str) -> String {
    let now = tx.unix_time_sql();
    format!(
        "coalesce((SELECT max(seconds) FROM port_quarantines WHERE seconds > {own} AND expires_s > {now}), {own})"
    )
}

/// Returns an SQL expression for the next version of a row of `ports`.
fn next_version(tx: &Transaction) -> String {
    let floor = version_floor(tx);
    format!("CASE WHEN ports.version >= {floor} THEN ports.version + 1 ELSE {floor} END")
}

/// Versions keep up with the clock, so that a database that was restored from a backup does not
/// repeat those that gateways have already seen.
fn version_floor(tx: &Transaction) -> String {
    format!("{} * {VERSIONS_PER_SECOND}", tx.unix_time_sql())
}

fn port_from_row(row: &DbRow) -> Result<DedicatedPort> {
    Ok(DedicatedPort {
        port: row.number("port")?,
        group: row.parse("port_group")?,
        resource: row.parse("resource")?,
    })
}

pub(super) fn held_from_row(row: &DbRow, caller: CallerRecord) -> Result<PortRecord> {
    Ok(PortRecord {
        port: port_from_row(row)?,
        holder: PortHolder::Caller(Box::new(caller)),
        tenant: row.parse("tenant")?,
        version: row.number("version")?,
    })
}

/// Fails if the port's resource was deleted, which the gateway may not know yet. A resource that has
/// never existed is accepted, because the group's first agent may declare it.
fn claimed_from_row(row: &DbRow, caller: &CallerRecord) -> Result<PortRecord> {
    let record = held_from_row(row, caller.clone())?;
    let entry: Option<Entry> = row.parse_optional("entry")?;
    if entry.is_some_and(|entry| entry.setting.as_resource().is_none()) {
        return Err(not_found("resource", &record.port.resource));
    }
    Ok(record)
}

pub(super) fn released_from_row(row: &DbRow) -> Result<PortRecord> {
    let at_s = row.number_optional("released_s")?.unwrap_or_default();
    Ok(PortRecord {
        port: port_from_row(row)?,
        holder: PortHolder::Released { at_s },
        tenant: row.parse("tenant")?,
        version: row.number("version")?,
    })
}
