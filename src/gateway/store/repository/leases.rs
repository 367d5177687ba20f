//! Leases, which let one gateway at a time run a cluster-wide task.

use warren_core::id::GatewayId;

use crate::{
    Result,
    db::{Database, Transaction, sql},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeasedTask {
    /// Sends alert notifications.
    Alerts,
    /// Records lifecycle events and delivers them to webhooks.
    Lifecycle,
}

/// Repository returned by [`Store::lease`](crate::Store::lease).
#[derive(Debug, Clone, Copy)]
pub struct LeaseRepository<'a> {
    pub(crate) db: &'a Database,
    pub(crate) task: LeasedTask,
}

impl LeaseRepository<'_> {
    /// Acquires or renews the lease for `ttl_s` seconds. Returns `false` while another gateway holds it.
    /// Always succeeds on SQLite, which has only one gateway.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn acquire(self, gateway: GatewayId, ttl_s: u64) -> Result<bool> {
        if self.db.is_sqlite() {
            return Ok(true);
        }
        let now = self.db.unix_time_sql();
        let text = format!(
            "INSERT INTO leases (task, gateway, expires_s) VALUES ($1, $2, {now} + $3) \
             ON CONFLICT (task) DO UPDATE SET gateway = excluded.gateway, expires_s = excluded.expires_s \
             WHERE leases.gateway = excluded.gateway OR leases.expires_s <= {now}"
        );
        let acquire = sql("acquire a lease", text).bind(self.task.as_str()).bind(gateway).bind(ttl_s);
        Ok(acquire.execute(self.db).await? > 0)
    }

    /// Releases the lease if `gateway` holds it.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn release(self, gateway: GatewayId) -> Result<()> {
        let release =
            sql("release a lease", "UPDATE leases SET expires_s = 0 WHERE task = $1 AND gateway = $2");
        release.bind(self.task.as_str()).bind(gateway).execute(self.db).await.map(drop)
    }

    /// Begins a transaction during which no other gateway can acquire the lease. Returns `None` if `gateway`
    /// does not hold it.
    pub(super) async fn begin(self, op: &'static str, gateway: GatewayId) -> Result<Option<Transaction>> {
        let mut tx = self.db.begin(op).await?;
        if !self.db.is_sqlite() {
            let lock_row = format!(
                "UPDATE leases SET gateway = gateway WHERE task = $1 AND gateway = $2 AND expires_s > {}",
                self.db.unix_time_sql()
            );
            if sql(op, lock_row).bind(self.task.as_str()).bind(gateway).execute(&mut tx).await? == 0 {
                return tx.rollback().await.map(|()| None);
            }
        }
        Ok(Some(tx))
    }
}

impl LeasedTask {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Alerts => "alerts",
            Self::Lifecycle => "lifecycle",
        }
    }
}
