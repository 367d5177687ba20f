//! Which agents have a tunnel to which gateway of a shared store.

use std::collections::{BTreeMap, BTreeSet};

use warren_core::id::{AgentId, GatewayId};

use crate::{
    GatewayRecord, Result,
    db::{DbRow, sql},
    repository::ConnectedAgentRepository,
};

const PUBLISH: &str = "publish the connected agents";
/// Maximum number of agents that one statement adds.
const MAX_BATCH: usize = 100;

/// The boot ID of each agent's process.
pub type AgentProcesses = BTreeMap<AgentId, u64>;

impl ConnectedAgentRepository<'_> {
    /// Returns what `gateway` has published.
    pub async fn list_connected(self, gateway: GatewayId) -> Result<AgentProcesses> {
        let select = "SELECT agent, boot_id FROM connected_agents WHERE gateway = $1";
        let rows = sql("list the connected agents", select)
            .bind(gateway)
            .fetch_all(self.db, process_from_row);
        Ok(rows.await?.into_iter().collect())
    }

    /// Tells the other gateways which agents have a tunnel to `gateway`. Writes only the differences
    /// between what it has `published` and what is `connected`.
    pub async fn publish_connected(
        self,
        gateway: GatewayId,
        published: &AgentProcesses,
        connected: &AgentProcesses,
    ) -> Result<()> {
        let arrived: Vec<_> = connected
            .iter()
            .filter(|(id, boot_id)| published.get(id) != Some(boot_id))
            .collect();
        for batch in arrived.chunks(MAX_BATCH) {
            let rows: Vec<_> = (0..batch.len())
                .map(|row| format!("($1, ${}, ${})", 2 * row + 2, 2 * row + 3))
                .collect();
            let text = format!(
                "INSERT INTO connected_agents (gateway, agent, boot_id) VALUES {} \
                 ON CONFLICT (gateway, agent) DO UPDATE SET boot_id = excluded.boot_id",
                rows.join(", ")
            );

            let mut upsert = sql(PUBLISH, text).bind(gateway);
            for &(id, boot_id) in batch {
                upsert = upsert.bind(*id).bind(*boot_id);
            }
            upsert.execute(self.db).await?;
        }

        let departed: Vec<_> = published
            .keys()
            .filter(|id| !connected.contains_key(id))
            .copied()
            .collect();
        let text = "DELETE FROM connected_agents WHERE gateway = $1 AND agent IN (?)";
        let delete = sql(PUBLISH, text).bind(gateway);
        delete.fetch_rows_by_keys(self.db, departed).await.map(drop)
    }

    /// Returns those of `agents` that have a tunnel to any running gateway, as of a second ago.
    pub async fn filter_connected(self, agents: Vec<AgentId>) -> Result<BTreeSet<AgentId>> {
        let processes = self.connected_processes(agents).await?;
        Ok(processes.into_iter().map(|(agent, _)| agent).collect())
    }

    /// Like [`Self::filter_connected`], but with the boot ID of each process.
    pub async fn connected_processes(self, agents: Vec<AgentId>) -> Result<Vec<(AgentId, u64)>> {
        let text = format!(
            "SELECT c.agent, c.boot_id FROM connected_agents c JOIN gateways g ON g.id = c.gateway \
             WHERE g.last_seen_s >= {} - $1 AND c.agent IN (?)",
            self.db.unix_time_sql()
        );
        sql("find connected agents", text)
            .bind(GatewayRecord::MAX_HEARTBEAT_AGE_S)
            .fetch_by_keys(self.db, agents, process_from_row)
            .await
    }
}

fn process_from_row(row: &DbRow) -> Result<(AgentId, u64)> {
    Ok((row.parse("agent")?, row.number("boot_id")?))
}
