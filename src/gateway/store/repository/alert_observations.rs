//! What each gateway observes about its groups, published for the gateway that sends notifications.

use warren_core::id::GatewayId;

use crate::{
    GatewayRecord, ObservationSummary, Result,
    db::{Database, sql},
};

/// Repository returned by [`Store::observations`](crate::Store::observations).
#[derive(Debug, Clone, Copy)]
pub struct ObservationRepository<'a> {
    pub(crate) db: &'a Database,
}

impl ObservationRepository<'_> {
    /// Replaces a gateway's observations.
    pub async fn save(self, gateway: GatewayId, created_ms: u64, observations: &str) -> Result<()> {
        let text = "INSERT INTO gateway_observations (gateway, created_ms, observations) VALUES ($1, $2, $3) \
                    ON CONFLICT (gateway) DO UPDATE SET created_ms = excluded.created_ms, observations = excluded.observations";
        let statement = sql("save a gateway's health report", text)
            .bind(gateway)
            .bind(created_ms)
            .bind(observations);
        statement.execute(self.db).await.map(drop)
    }

    /// Returns a gateway's observations.
    pub async fn get(self, gateway: GatewayId) -> Result<Option<String>> {
        let read = sql(
            "read a gateway's health report",
            "SELECT observations FROM gateway_observations WHERE gateway = $1",
        );
        read.bind(gateway)
            .fetch_optional(self.db, |row| row.text("observations"))
            .await
    }

    /// Lists the live gateways by ID, with the time of their latest observations.
    pub async fn list(self) -> Result<Vec<ObservationSummary>> {
        let text = format!(
            "SELECT g.id, o.created_ms FROM gateways g LEFT JOIN gateway_observations o ON o.gateway = g.id \
             WHERE g.last_seen_s >= {} - $1 ORDER BY g.id",
            self.db.unix_time_sql()
        );
        let list = sql("list the health reports from gateways", text)
            .bind(GatewayRecord::MAX_HEARTBEAT_AGE_S);
        list.fetch_all(self.db, |row| {
            Ok(ObservationSummary {
                gateway: row.parse("id")?,
                created_ms: row.number_optional("created_ms")?,
            })
        })
        .await
    }
}
