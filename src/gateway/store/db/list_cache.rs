//! Keeps the lists of all groups and all agents for as long as they do not change.
//!
//! SQLite hands its rows over from another thread one by one, and most calls of the API need one of these lists. Triggers
//! count the changes of every process. So a kept list is never stale. With PostgreSQL the store keeps no list: all
//! gateways would wait for each other at such a counter.

use std::sync::Arc;

use parking_lot::Mutex;

use super::{Database, sql};
use crate::{AgentRecord, GroupRecord, Result};

#[derive(Debug, Default)]
pub(crate) struct Lists {
    pub(crate) groups: Kept<GroupRecord>,
    pub(crate) agents: Kept<AgentRecord>,
}

/// A list, and the edition at which it was read.
#[derive(Debug)]
pub(crate) struct Kept<T>(Mutex<Option<(u64, Arc<[T]>)>>);

impl<T> Kept<T> {
    pub(crate) async fn or_read(
        &self,
        on: &Database,
        read: impl Future<Output = Result<Vec<T>>>,
    ) -> Result<Arc<[T]>> {
        if !on.is_sqlite() {
            return read.await.map(Arc::from);
        }
        // The edition is read first: a change in between only makes the next call read again.
        let edition = sql("check whether a list has changed", "SELECT number FROM list_version")
            .one(on, |row| row.number("number"))
            .await?;
        let kept = self.0.lock().clone();
        if let Some((_, list)) = kept.filter(|(of, _)| Some(*of) == edition) {
            return Ok(list);
        }
        let list: Arc<[T]> = read.await?.into();
        let kept = edition.map(|edition| (edition, list.clone()));
        *self.0.lock() = kept;
        Ok(list)
    }
}

impl<T> Default for Kept<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}
