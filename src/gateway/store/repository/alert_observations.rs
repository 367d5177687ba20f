//! What each gateway observes about its groups, published for the gateway that sends notifications.

use warren_core::id::GatewayId;

use super::ObservationRepository;
use crate::{
    GatewayRecord, ObservationSummary, ObservationVersion, Result,
    db::{WriteLock, sql},
};

/// Maximum number of observations in one statement.
const BATCH_SIZE: usize = 100;

impl ObservationRepository<'_> {
    /// Saves the observations that have changed, as pairs of subject and text. The first version of
    /// an epoch replaces all observations.
    ///
    /// Returns `false` and writes nothing if the store does not have the preceding version.
    pub async fn save(
        self,
        gateway: GatewayId,
        version: ObservationVersion,
        changes: &[(&str, &str)],
    ) -> Result<bool> {
        let op = "save a gateway's health report";
        let mut tx = self.db.begin(op, WriteLock::None).await?;

        let advance = if version.number == 1 {
            sql(op, "DELETE FROM gateway_observations WHERE gateway = $1")
                .bind(gateway)
                .execute(&mut tx)
                .await?;
            "INSERT INTO gateway_observations (gateway, epoch, version) VALUES ($1, $2, $3) \
             ON CONFLICT (gateway) DO NOTHING"
        } else {
            "UPDATE gateway_observations SET version = $3 WHERE gateway = $1 AND epoch = $2 AND version + 1 = $3"
        };
        let advance = sql(op, advance)
            .bind(gateway)
            .bind(version.epoch)
            .bind(version.number);
        if advance.execute(&mut tx).await? == 0 {
            tx.rollback().await?;
            return Ok(false);
        }

        for batch in changes.chunks(BATCH_SIZE) {
            let rows: Vec<_> = (0..batch.len())
                .map(|row| format!("($1, $2, ${}, ${})", 2 * row + 3, 2 * row + 4))
                .collect();
            let text = format!(
                "INSERT INTO observations (gateway, version, subject, observation) VALUES {} \
                 ON CONFLICT (gateway, subject) DO UPDATE SET version = excluded.version, observation = excluded.observation",
                rows.join(", ")
            );

            let mut upsert = sql(op, text).bind(gateway).bind(version.number);
            for (subject, observation) in batch {
                upsert = upsert.bind(*subject).bind(*observation);
            }
            upsert.execute(&mut tx).await?;
        }

        tx.commit().await?;
        Ok(true)
    }

    /// Returns the subject and text of the observations that a gateway has saved after the version
    /// with this number.
    pub async fn list_changes(
        self,
        gateway: GatewayId,
        after: u64,
    ) -> Result<Vec<(String, String)>> {
        let read = sql(
            "read a gateway's health report",
            "SELECT subject, observation FROM observations WHERE gateway = $1 AND version > $2",
        );
        read.bind(gateway)
            .bind(after)
            .fetch_all(self.db, |row| {
                Ok((row.text("subject")?, row.text("observation")?))
            })
            .await
    }

    /// Lists the live gateways by ID, with the version of their observations.
    pub async fn list(self) -> Result<Vec<ObservationSummary>> {
        let text = format!(
            "SELECT g.id, o.epoch, o.version FROM gateways g LEFT JOIN gateway_observations o ON o.gateway = g.id \
             WHERE g.last_seen_s >= {} - $1 ORDER BY g.id",
            self.db.unix_time_sql()
        );
        let list = sql("list the health reports from gateways", text)
            .bind(GatewayRecord::MAX_HEARTBEAT_AGE_S);

        list.fetch_all(self.db, |row| {
            let epoch = row.number_optional("epoch")?;
            let number = row.number_optional("version")?;
            let version = match (epoch, number) {
                (Some(epoch), Some(number)) => Some(ObservationVersion { epoch, number }),
                _ => None,
            };
            Ok(ObservationSummary {
                gateway: row.parse("id")?,
                version,
            })
        })
        .await
    }
}
