//! Records which agent may create a group's Raft log.

use warren_core::id::{AgentId, GroupId};

use crate::{
    Result,
    db::{Database, sql},
};

/// Repository returned by [`Store::bootstrap`](crate::Store::bootstrap).
#[derive(Debug, Clone, Copy)]
pub struct BootstrapRepository<'a> {
    pub(crate) db: &'a Database,
}

impl BootstrapRepository<'_> {
    /// Claims the right to create the group's Raft log for `agent`, and returns whether the agent has that
    /// right. Only one agent per group gets `true`, and it keeps getting `true` until the log is known to
    /// exist.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn claim(self, group: GroupId, agent: AgentId) -> Result<bool> {
        let op = "choose an agent to bootstrap the group";
        let mut tx = self.db.begin(op).await?;
        let claimed = sql(
            op,
            "UPDATE groups SET bootstrap_agent = $2 WHERE id = $1 AND deleted_s IS NULL AND bootstrapped = 0 \
             AND (bootstrap_agent IS NULL OR bootstrap_agent = $2) \
             AND EXISTS (SELECT 1 FROM agents WHERE id = $2 AND group_id = $1 AND revoked_s IS NULL)",
        )
        .bind(group)
        .bind(agent)
        .execute(&mut tx)
        .await?;
        // Other gateways must learn which agent's reports to accept.
        tx.commit_and_notify_if(claimed > 0).await?;
        Ok(claimed > 0)
    }

    /// Records that `agent` already has the group's Raft log, so that no other agent may create one. Does
    /// nothing if another agent has claimed the bootstrap.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn mark_bootstrapped(self, group: GroupId, agent: AgentId) -> Result<()> {
        let op = "mark a group as bootstrapped";
        let mut tx = self.db.begin(op).await?;
        let marked = sql(
            op,
            "UPDATE groups SET bootstrapped = 1, bootstrap_agent = $2 WHERE id = $1 AND bootstrapped = 0 \
             AND (bootstrap_agent IS NULL OR bootstrap_agent = $2)",
        )
        .bind(group)
        .bind(agent)
        .execute(&mut tx)
        .await?;
        tx.commit_and_notify_if(marked > 0).await
    }

    /// Lets `agent` create a new Raft log for a group whose log was lost. Returns `false` if another agent
    /// did so first, or if `agent` is revoked.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn rebootstrap(self, group: GroupId, agent: AgentId) -> Result<bool> {
        let op = "re-bootstrap a group";
        let mut tx = self.db.begin(op).await?;
        let claimed = sql(
            op,
            "UPDATE groups SET bootstrap_agent = $2, bootstrapped = 0 WHERE id = $1 AND deleted_s IS NULL AND bootstrapped = 1 \
             AND EXISTS (SELECT 1 FROM agents WHERE id = $2 AND group_id = $1 AND revoked_s IS NULL)",
        )
        .bind(group)
        .bind(agent)
        .execute(&mut tx)
        .await?;
        if claimed == 0 {
            tx.rollback().await?;
            return Ok(false);
        }
        sql(op, "DELETE FROM group_snapshots WHERE group_id = $1").bind(group).execute(&mut tx).await?;
        tx.commit_and_notify().await?;
        Ok(true)
    }
}
