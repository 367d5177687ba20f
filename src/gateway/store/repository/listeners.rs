//! The current or last use of each resource's listen address.

use warren_core::{
    config::{ListenAddress, ResourceType},
    id::{GroupId, Name, Tenant},
    signed_config::{Setting, SignedConfig},
};

use crate::{
    Result,
    clock::now_s,
    db::{Database, DbRow, Transaction, sql},
};

const MOVE: &str = "assign listen addresses";

/// Repository returned by [`Store::listeners`](crate::Store::listeners).
#[derive(Debug, Clone, Copy)]
pub struct ListenerRepository<'a> {
    pub(crate) db: &'a Database,
}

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
    /// Lists the retired addresses, including those of deleted groups.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn list_retired(self) -> Result<Vec<RetiredPort>> {
        let select = "SELECT l.*, g.customer FROM listeners l JOIN groups g ON g.id = l.group_id \
                      WHERE l.retired_s IS NOT NULL";
        sql("list retired ports", select).fetch_all(self.db, retired_from_row).await
    }
}

/// Retires and claims the addresses that differ between two configs. Returns the resources whose new addresses
/// belong to others.
pub(super) async fn apply_change(
    tx: &mut Transaction,
    group: GroupId,
    base: &SignedConfig,
    next: &SignedConfig,
) -> Result<Vec<Name>> {
    let changed = next.changed_settings(base).filter_map(|setting| match setting {
        Setting::Resource(name, _) if endpoint(base, &name) != endpoint(next, &name) => Some(name),
        _ => None,
    });
    let changed: Vec<_> = changed.collect();
    // Resources may swap their addresses.
    for name in changed.iter().filter(|name| endpoint(base, name).is_some()) {
        let retire =
            "UPDATE listeners SET retired_s = $3 WHERE group_id = $1 AND resource = $2 AND retired_s IS NULL";
        sql(MOVE, retire).bind(group).bind(name).bind(now_s()).execute(&mut *tx).await?;
    }
    let mut taken = Vec::new();
    for name in &changed {
        let Some((address, resource_type)) = endpoint(next, name) else { continue };
        let claim = "INSERT INTO listeners (address, group_id, resource, type) VALUES ($1, $2, $3, $4) \
                     ON CONFLICT (address) DO UPDATE SET group_id = excluded.group_id, \
                     resource = excluded.resource, type = excluded.type, retired_s = NULL \
                     WHERE listeners.retired_s IS NOT NULL";
        let claim =
            sql(MOVE, claim).bind(address.to_string()).bind(group).bind(name).bind(resource_type.as_str());
        if claim.execute(&mut *tx).await? == 0 {
            taken.push(name.clone());
        }
    }
    Ok(taken)
}

pub(super) async fn retire_group(tx: &mut Transaction, group: GroupId) -> Result<()> {
    let retire = "UPDATE listeners SET retired_s = $2 WHERE group_id = $1 AND retired_s IS NULL";
    sql(MOVE, retire).bind(group).bind(now_s()).execute(tx).await.map(drop)
}

fn endpoint(config: &SignedConfig, name: &Name) -> Option<(ListenAddress, ResourceType)> {
    let known = config.resource(name).filter(|known| known.listen.port != 0)?;
    Some((known.listen, known.resource.resource_type()))
}

fn retired_from_row(row: &DbRow) -> Result<RetiredPort> {
    let group = row.parse("group_id")?;
    let owner = PortOwner {
        tenant: Tenant::of_group(group, row.parse_optional("customer")?),
        group,
        resource: row.parse("resource")?,
        resource_type: row.parse("type")?,
    };
    Ok(RetiredPort { address: row.parse("address")?, owner, retired_s: row.number("retired_s")? })
}
