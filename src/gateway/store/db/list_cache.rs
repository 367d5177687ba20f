//! Caches the lists of all groups and all agents, on SQLite only.
//!
//! Most API requests need one of these lists, and SQLite passes rows from its worker thread one at
//! a time. Triggers increment a version on every change by any process, so a cached list is never
//! stale. On PostgreSQL, such a counter would make all gateways wait for each other.

use std::sync::Arc;

use parking_lot::Mutex;

use super::{Database, sql};
use crate::{AgentRecord, GroupRecord, Result};

#[derive(Debug, Default)]
pub(crate) struct ListCaches {
    pub(crate) groups: ListCache<GroupRecord>,
    pub(crate) agents: ListCache<AgentRecord>,
}

/// A cached list and the version at which it was read.
#[derive(Debug)]
pub(crate) struct ListCache<T>(Mutex<Option<(u64, Arc<[T]>)>>);

impl<T> ListCache<T> {
    pub(crate) async fn get_or_load(
        &self,
        db: &Database,
        load: impl Future<Output = Result<Vec<T>>>,
    ) -> Result<Arc<[T]>> {
        if !db.is_sqlite() {
            return load.await.map(Arc::from);
        }
        // Read the version first. A concurrent change then only causes another read next time.
        let version = sql(
            "check whether a list has changed",
            "SELECT number FROM list_version",
        )
        .fetch_optional(db, |row| row.number("number"))
        .await?;
        let cached = self.0.lock().clone();
        if let Some((_, list)) =
            cached.filter(|(cached_version, _)| Some(*cached_version) == version)
        {
            return Ok(list);
        }
        let list: Arc<[T]> = load.await?.into();
        let cached = version.map(|version| (version, list.clone()));
        *self.0.lock() = cached;
        Ok(list)
    }
}

impl<T> Default for ListCache<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}
