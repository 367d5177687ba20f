//! Detects changes to the data that gateways cache: revocations, groups, their configs, settings
//! and the list of gateways.

use tokio::sync::watch;

use crate::{
    Result,
    db::{ChangeListener, Database, sql},
};

/// Repository returned by [`Store::changes`](crate::Store::changes).
#[derive(Debug, Clone, Copy)]
pub struct ChangeFeed<'a> {
    pub(crate) db: &'a Database,
    pub(crate) listener: &'a ChangeListener,
}

impl ChangeFeed<'_> {
    /// Returns a counter that increases with every change.
    pub async fn counter(self) -> Result<u64> {
        let number = sql(
            "check the store for changes",
            "SELECT number FROM change_counter",
        )
        .fetch_optional(self.db, |row| row.number("number"))
        .await?;
        Ok(number.unwrap_or_default())
    }

    /// Like [`Self::counter`], but ignores the configs and site records of groups, which change
    /// most often.
    pub async fn counter_without_group_states(self) -> Result<u64> {
        let query = sql(
            "check the store for changes",
            "SELECT number - group_state_changes AS number FROM change_counter",
        );
        Ok(query
            .fetch_optional(self.db, |row| row.number("number"))
            .await?
            .unwrap_or_default())
    }

    /// Subscribes to change notifications from other gateways. Notifications can be lost, so poll
    /// [`Self::counter`] as well.
    pub fn subscribe(self) -> watch::Receiver<u64> {
        self.listener.subscribe()
    }
}
