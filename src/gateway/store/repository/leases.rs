//! The lease that lets one gateway at a time record and deliver events.

use warren_core::id::GatewayId;

use super::LeaseRepository;
use crate::{
    Result,
    db::{Transaction, WriteLock, sql},
};

impl LeaseRepository<'_> {
    /// Acquires or renews the lease for `ttl_s` seconds. Returns `false` while another gateway
    /// holds it. Always succeeds on SQLite, which has only one gateway.
    pub async fn acquire(self, gateway: GatewayId, ttl_s: u64) -> Result<bool> {
        if self.db.is_sqlite() {
            return Ok(true);
        }
        let now = self.db.unix_time_sql();
        let text = format!(
            "INSERT INTO leases (singleton, gateway, expires_s) VALUES (1, $1, {now} + $2) \
             ON CONFLICT (singleton) DO UPDATE SET gateway = excluded.gateway, expires_s = excluded.expires_s \
             WHERE leases.gateway = excluded.gateway OR leases.expires_s <= {now}"
        );
        let acquire = sql("acquire a lease", text).bind(gateway).bind(ttl_s);
        Ok(acquire.execute(self.db).await? > 0)
    }

    /// Releases the lease if `gateway` holds it.
    pub async fn release(self, gateway: GatewayId) -> Result<()> {
        let release = sql(
            "release a lease",
            "UPDATE leases SET expires_s = 0 WHERE gateway = $1",
        );
        release.bind(gateway).execute(self.db).await.map(drop)
    }

    /// Begins a transaction during which no other gateway can acquire the lease. Returns `None` if
    /// `gateway` does not hold it.
    pub(super) async fn begin(
        self,
        op: &'static str,
        gateway: GatewayId,
    ) -> Result<Option<Transaction>> {
        let mut tx = self.db.begin(op, WriteLock::EVENTS).await?;
        if !self.db.is_sqlite() {
            let lock_row = format!(
                "UPDATE leases SET gateway = gateway WHERE gateway = $1 AND expires_s > {}",
                self.db.unix_time_sql()
            );
            if sql(op, lock_row).bind(gateway).execute(&mut tx).await? == 0 {
                return tx.rollback().await.map(|()| None);
            }
        }
        Ok(Some(tx))
    }
}
