//! Caches the lists of all groups and all agents, on SQLite only.
//!
//! Most API requests need one of these lists, and SQLite passes rows from its worker thread one at a time.
//! Triggers increment a version on every change by any process, so a cached list is never stale. On
//! PostgreSQL, such a counter would make all gateways wait for each other.

use std::sync::Arc;

use parking_lot::Mutex;

use super::{Database, sql};
use crate::{AgentRecord, GroupRecord, Result};

#[derive(Debug, Default)]
pub(crate) struct Lists {
    pub(crate) groups: Kept<GroupRecord>,
    pub(crate) agents: Kept<AgentRecord>,
}

/// A cached list and the version at which it was read.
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
        // Read the version first. A concurrent change then only causes another read next time.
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
