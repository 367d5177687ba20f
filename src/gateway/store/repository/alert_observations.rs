//! What each gateway observes about its groups, published for the gateway that sends notifications.

use warren_core::id::GatewayId;

use super::ObservationRepository;
use crate::{
    GatewayRecord, ObservationSummary, ObservationVersion, Result,
    db::{Transaction, WriteLock, sql},
};

/// Maximum number of observations in one statement.
const BATCH_SIZE: usize = 100;
const SAVE: &str = "save a gateway's health report";

impl ObservationRepository<'_> {
    /// Saves the observations that have changed, as pairs of subject and text. A text of `None`
    /// withdraws the observation. The first version of an epoch replaces all observations.
    ///
    /// Returns `false` and writes nothing if the store does not have the preceding version.
    pub async fn save(
        self,
        gateway: GatewayId,
        version: ObservationVersion,
        changes: &[(&str, Option<&str>)],
    ) -> Result<bool> {
        let mut tx = self.db.begin(SAVE, WriteLock::None).await?;
        if !advance_version(&mut tx, gateway, version).await? {
            tx.rollback().await?;
            return Ok(false);
        }

        for batch in changes.chunks(BATCH_SIZE) {
            let text = format!(
                "INSERT INTO observations (gateway, version, subject, observation) \
                 SELECT $1, $2, r.subject, r.observation FROM {} r WHERE true \
                 ON CONFLICT (gateway, subject) DO UPDATE SET version = excluded.version, observation = excluded.observation",
                tx.rows_sql("$3", &["subject", "observation"])
            );
            let rows = batch
                .iter()
                .map(|(subject, text)| (*subject, text.unwrap_or_default()));
            sql(SAVE, text)
                .bind(gateway)
                .bind(version.number)
                .bind_rows(rows)
                .execute(&mut tx)
                .await?;
        }

        tx.commit().await?;
        Ok(true)
    }

    /// Returns the subject and text of the observations that a gateway has saved after the version
    /// with this number. The text is `None` if the observation was withdrawn.
    pub async fn list_changes(
        self,
        gateway: GatewayId,
        after: u64,
    ) -> Result<Vec<(String, Option<String>)>> {
        let read = sql(
            "read a gateway's health report",
            "SELECT subject, observation FROM observations WHERE gateway = $1 AND version > $2",
        );
        read.bind(gateway)
            .bind(after)
            .fetch_all(self.db, |row| {
                Ok((row.text("subject")?, row.nonempty_text("observation")?))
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

/// Sets the version of a gateway's observations. Returns `false` if the store does not have the
/// preceding one.
async fn advance_version(
    tx: &mut Transaction,
    gateway: GatewayId,
    version: ObservationVersion,
) -> Result<bool> {
    let starts_epoch = version.number == 1;
    if starts_epoch {
        sql(SAVE, "DELETE FROM gateway_observations WHERE gateway = $1")
            .bind(gateway)
            .execute(&mut *tx)
            .await?;
    }

    let text = if starts_epoch {
        "INSERT INTO gateway_observations (gateway, epoch, version) VALUES ($1, $2, $3) \
         ON CONFLICT (gateway) DO NOTHING"
    } else {
        "UPDATE gateway_observations SET version = $3 WHERE gateway = $1 AND epoch = $2 AND version + 1 = $3"
    };
    let written = sql(SAVE, text)
        .bind(gateway)
        .bind(version.epoch)
        .bind(version.number)
        .execute(tx)
        .await?;
    Ok(written > 0)
}
