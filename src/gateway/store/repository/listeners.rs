//! The current or last use of each resource's listen address. Dedicated ports are in the same
//! table.

use std::collections::{BTreeMap, BTreeSet};

use warren_core::{
    config::{ListenAddress, ResourceType},
    group::signed_config::{Setting, SignedConfig},
    id::{GroupId, Name, Tenant},
};

use super::{
    ListenerRepository,
    dedicated_ports::{MIN_REUSE_DELAY_S, longest_quarantine},
};
use crate::{
    Result,
    db::{DbRow, Statement, Transaction, sql},
};

/// How long the clients of a resource may still dial an address that it has lost, in seconds.
pub const QUARANTINE_S: u64 = 24 * 3_600;
const MOVE: &str = "assign listen addresses";

/// What a listen address leads to. That never changes while the address is in use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortOwner {
    pub tenant: Tenant,
    pub group: GroupId,
    pub resource: Name,
    pub resource_type: ResourceType,
}

/// A listen address that no resource has anymore. Clients may still be configured with it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RetiredPort {
    pub address: ListenAddress,
    pub owner: PortOwner,
    pub retired_s: u64,
}

impl ListenerRepository<'_> {
    /// Lists the addresses that resources have retired, including those of deleted groups, and the
    /// released dedicated ports from `low` to `high`.
    pub async fn list_retired(self, low: u16, high: u16) -> Result<Vec<RetiredPort>> {
        let select = "SELECT * FROM ports WHERE released_s IS NOT NULL AND (type IS NOT NULL OR port BETWEEN $1 AND $2)";
        let select = sql("list retired ports", select).bind(low).bind(high);
        select.fetch_all(self.db, retired_from_row).await
    }
}

/// Retires and claims the addresses that differ between two configs. Returns the resources whose
/// new addresses belong to others.
pub(super) async fn apply_change(
    tx: &mut Transaction,
    group: GroupId,
    base: &SignedConfig,
    next: &SignedConfig,
) -> Result<Vec<Name>> {
    let mut changed = Vec::new();
    for setting in next.changed_settings(base) {
        if let Setting::Resource(name, _) = setting
            && endpoint(base, &name) != endpoint(next, &name)
        {
            changed.push(name);
        }
    }

    // Resources may swap their addresses.
    let retired: Vec<_> = changed
        .iter()
        .filter(|name| endpoint(base, name).is_some())
        .map(|name| [name])
        .collect();
    if !retired.is_empty() {
        let condition = format!("AND resource IN {}", tx.rows_sql("$2", &["name"]));
        retire(tx, &condition)
            .bind(group)
            .bind_rows(retired)
            .execute(&mut *tx)
            .await?;
    }

    // Two transactions that claim the same ports in different orders would deadlock. Of two
    // resources with one address, the first gets it.
    let mut wanted = BTreeMap::new();
    let mut unclaimed = BTreeSet::new();
    for name in changed {
        if let Some((address, resource_type)) = endpoint(next, &name) {
            let host = address
                .host
                .map(|host| host.to_string())
                .unwrap_or_default();
            wanted
                .entry((address.port, host))
                .or_insert_with(|| (name.clone(), resource_type));
            unclaimed.insert(name);
        }
    }
    if wanted.is_empty() {
        return Ok(Vec::new());
    }

    // A row keeps its version, so that a gateway that missed the release of a dedicated port still
    // sees it.
    let claim = format!(
        "INSERT INTO ports (port, host, resource, type, group_id, tenant) \
         SELECT r.*, $1, coalesce((SELECT customer FROM groups WHERE id = $1), $1) FROM {} r WHERE true \
         ON CONFLICT (port, host) DO UPDATE SET group_id = $1, resource = excluded.resource, type = excluded.type, \
         tenant = excluded.tenant, released_s = NULL WHERE ports.released_s IS NOT NULL \
         AND (ports.type IS NOT NULL OR ports.released_s <= {} - {}) RETURNING resource",
        tx.rows_sql("$2", &["port BIGINT", "host", "resource", "kind"]),
        tx.unix_time_sql(),
        longest_quarantine(tx, &MIN_REUSE_DELAY_S.to_string())
    );
    let rows = wanted
        .iter()
        .map(|((port, host), (name, kind))| (port, host, name, kind.as_str()));
    let claimed = sql(MOVE, claim)
        .bind(group)
        .bind_rows(rows)
        .fetch_rows(tx)
        .await?;

    for row in claimed {
        unclaimed.remove(&row.parse::<Name>("resource")?);
    }
    Ok(unclaimed.into_iter().collect())
}

pub(super) async fn retire_group(tx: &mut Transaction, group: GroupId) -> Result<()> {
    retire(tx, "").bind(group).execute(tx).await.map(drop)
}

fn retire(tx: &Transaction, condition: &str) -> Statement {
    let text = format!(
        "UPDATE ports SET released_s = {} WHERE type IS NOT NULL AND released_s IS NULL AND group_id = $1 {condition}",
        tx.unix_time_sql()
    );
    sql(MOVE, text)
}

fn endpoint(config: &SignedConfig, name: &Name) -> Option<(ListenAddress, ResourceType)> {
    let known = config
        .resource(name)
        .filter(|known| known.listen.port != 0)?;
    Some((known.listen, known.resource.resource_type()))
}

fn retired_from_row(row: &DbRow) -> Result<RetiredPort> {
    let owner = PortOwner {
        tenant: row.parse("tenant")?,
        group: row.parse("group_id")?,
        resource: row.parse("resource")?,
        resource_type: row.parse_optional("type")?.unwrap_or(ResourceType::Tcp),
    };
    let address = ListenAddress {
        host: row.text("host")?.parse().ok(),
        port: row.number("port")?,
    };
    Ok(RetiredPort {
        address,
        owner,
        retired_s: row.number("released_s")?,
    })
}
