//! Groups that are founded again, and the config that they get back.

use warren_core::id::{AgentId, GroupId};

use super::{database::Database, gateways, statement::sql};
use crate::Result;

/// The key of the setting that holds the config until the group has it back.
pub(super) fn key(group: GroupId) -> String {
    format!("inheritance {group}")
}

pub(super) async fn found_again(
    on: &Database,
    group: GroupId,
    agent: AgentId,
    document: &str,
) -> Result<bool> {
    let act = "re-bootstrap a group";
    let mut work = on.begin(act).await?;
    let claimed = sql(
        act,
        "UPDATE groups SET bootstrap_agent = $2, bootstrapped = 0 WHERE id = $1 AND deleted_s IS NULL AND bootstrapped = 1 \
         AND EXISTS (SELECT 1 FROM agents WHERE id = $2 AND group_id = $1 AND revoked_s IS NULL)",
    )
    .bind(group.to_string())
    .bind(agent.to_string())
    .execute(&mut work)
    .await?;
    if claimed == 0 {
        work.undo().await?;
        return Ok(false);
    }
    sql(act, "DELETE FROM group_snapshots WHERE group_id = $1")
        .bind(group.to_string())
        .execute(&mut work)
        .await?;
    // If a founder is lost before the config was restored, the next founder gets that config.
    sql(act, "INSERT INTO settings (key, value) VALUES ($1, $2) ON CONFLICT (key) DO NOTHING")
        .bind(key(group))
        .bind(document)
        .execute(&mut work)
        .await?;
    gateways::publish(on, work, act).await?;
    Ok(true)
}

pub(super) async fn list(on: &Database) -> Result<Vec<GroupId>> {
    let keys: Vec<String> = sql(
        "list groups whose config needs to be restored",
        "SELECT key FROM settings WHERE key LIKE 'inheritance %'",
    )
    .all(on, |row| row.text("key"))
    .await?;
    Ok(keys.iter().filter_map(|key| key.split_once(' ')?.1.parse().ok()).collect())
}

pub(super) async fn forget(on: &Database, group: GroupId) -> Result<()> {
    sql("delete a group's saved config", "DELETE FROM settings WHERE key = $1")
        .bind(key(group))
        .execute(on)
        .await?;
    Ok(())
}
