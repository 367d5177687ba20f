//! Tells each part of a gateway which rows of the store have changed.
//!
//! ```text
//! any write ─▶ trigger ─▶ table `changes` ─▶ one reader per gateway ─▶ subscriptions
//! ```
//! A change names a row but not its content, so a subscriber reads the row again. It can get the
//! same change twice. If changes may have been missed, as after a restore, a failover or a long
//! outage, it gets a *reset* instead and reads everything. Each subscription starts with one.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    str::FromStr,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use tracing::{debug, warn};

use crate::{
    Result,
    db::{ChangeListener, Database, sql},
    model::table::{Keys, Table},
    timeouts::ChangeFeedTimeouts,
};

mod cursor;

use cursor::{Cursor, Position};

/// Maximum number of changes in a read or a subscription. More become a reset.
const MAX_CHANGES: usize = 50_000;

/// Returned by [`Store::changes`](crate::Store::changes). Clones share one position in the feed.
#[derive(Debug, Clone)]
pub struct ChangeFeed(Arc<FeedState>);

#[derive(Debug)]
struct FeedState {
    db: Database,
    reading: tokio::sync::Mutex<()>,
    /// `None` before the first read.
    cursor: Mutex<Option<Cursor>>,
    /// When the last successful read began.
    read_at: watch::Sender<Option<Instant>>,
    inboxes: Mutex<Vec<Weak<Inbox>>>,
    timeouts: ChangeFeedTimeouts,
}

/// The changes of some tables since they were last taken. Clones share them.
#[derive(Debug, Clone)]
pub struct Subscription {
    inbox: Arc<Inbox>,
    read_at: watch::Receiver<Option<Instant>>,
}

#[derive(Debug)]
struct Inbox {
    tables: &'static [Table],
    pending: Mutex<ChangedRows>,
}

#[derive(Debug, Default)]
struct ChangedRows {
    is_reset: bool,
    keys: BTreeMap<Table, BTreeSet<String>>,
}

/// A batch of changes. If it is dropped without [`Self::finish`], it returns to its subscription.
#[derive(Debug)]
#[must_use]
pub struct Changes {
    rows: ChangedRows,
    read_at: Option<Instant>,
    inbox: Arc<Inbox>,
}

impl ChangeFeed {
    pub(crate) fn new(db: Database) -> Self {
        Self(Arc::new(FeedState {
            db,
            reading: tokio::sync::Mutex::default(),
            cursor: Mutex::default(),
            read_at: watch::Sender::default(),
            inboxes: Mutex::default(),
            timeouts: ChangeFeedTimeouts::DEFAULT,
        }))
    }

    /// Subscribes to the changes of `tables`, starting with a reset.
    pub fn subscribe(&self, tables: &'static [Table]) -> Subscription {
        let pending = Mutex::new(ChangedRows::RESET);
        let inbox = Arc::new(Inbox { tables, pending });
        self.0.inboxes.lock().push(Arc::downgrade(&inbox));
        let read_at = self.0.read_at.subscribe();
        Subscription { inbox, read_at }
    }

    /// Gives the subscriptions every change that was committed before this call. Concurrent calls
    /// share a read.
    ///
    /// # Errors
    ///
    /// Fails if the database cannot be read.
    pub fn poll(&self) -> BoxFuture<'_, Result<()>> {
        let called = Instant::now();
        Box::pin(async move {
            let _reading = self.0.reading.lock().await;

            // A read that started after this call has seen everything that was committed before it.
            if self.read_at() > Some(called) {
                return Ok(());
            }

            let started = Instant::now();
            let cursor = self.0.cursor.lock().clone();
            let (next, rows) = cursor::read(&self.0.db, cursor.as_ref()).await?;
            if rows.is_reset {
                crate::db::deployment::check_deployment(&self.0.db).await?;
            }

            *self.0.cursor.lock() = Some(next);
            self.0.inboxes.lock().retain(|inbox| {
                let Some(inbox) = inbox.upgrade() else {
                    return false;
                };
                inbox.add(&rows);
                true
            });
            self.0.read_at.send_replace(Some(started));
            Ok(())
        })
    }

    /// Returns when the last successful read began.
    pub fn read_at(&self) -> Option<Instant> {
        *self.0.read_at.borrow()
    }

    /// Returns whether the last read was from a standby, which may lag by any amount.
    pub fn is_from_standby(&self) -> bool {
        self.0
            .cursor
            .lock()
            .as_ref()
            .is_some_and(Cursor::is_standby)
    }

    /// Returns the ID after that of the last transaction that was read, or 0.
    pub(crate) fn position(&self) -> u64 {
        let cursor = self.0.cursor.lock();
        cursor.as_ref().map_or(0, |cursor| cursor.position().next)
    }

    /// Reads the feed after each write of this process, each notification and each poll interval.
    /// Never returns. The [`StoreMonitor`](crate::StoreMonitor) reports outages.
    pub(crate) async fn follow(&self, listener: &ChangeListener) {
        let mut notifications = listener.subscribe();
        let mut announced = None;
        loop {
            let has_written = tokio::select! {
                biased;
                () = self.0.db.wait_for_write() => true,
                Ok(()) = notifications.changed() => false,
                () = sleep(self.0.timeouts.poll_interval) => false,
            };

            // The read below covers every notification so far.
            notifications.mark_unchanged();

            if let Err(error) = self.poll_and_announce(has_written, &mut announced).await {
                debug!(
                    error = &error as &dyn Error,
                    "failed to read the change feed"
                );
            }

            sleep(self.0.timeouts.batch_pause).await;
        }
    }

    /// Reads the feed. After a write of this process, also wakes the other gateways, unless the
    /// position is the one that was last `announced`.
    async fn poll_and_announce(
        &self,
        has_written: bool,
        announced: &mut Option<Position>,
    ) -> Result<()> {
        self.poll().await?;

        let position = self.0.cursor.lock().as_ref().map(Cursor::position);
        if has_written && position != *announced {
            *announced = position;
            ChangeListener::notify_others(&self.0.db).await?;
        }
        Ok(())
    }

    /// Deletes the changes that no gateway needs anymore. Never returns.
    pub(crate) async fn prune(&self) {
        loop {
            // Cursors expire during the pause, so none that is still valid needs the changes before this one.
            let earlier = self.0.cursor.lock().clone();
            sleep(Duration::from_secs(2 * cursor::MAX_AGE_S)).await;
            if self.poll().await.is_err() {
                continue;
            }

            let current = self.0.cursor.lock().clone();
            let end = match (earlier, current) {
                (Some(earlier), Some(current)) => earlier.prunable_at(&current),
                _ => None,
            };

            // The latest change shows a starting gateway that the store has not gone back.
            let text =
                "DELETE FROM changes WHERE xid < $1 AND xid < (SELECT max(xid) FROM changes)";
            let delete = sql("delete old changes", text);
            if let Err(error) = delete.bind(end).execute(&self.0.db).await {
                warn!(
                    error = &error as &dyn Error,
                    "failed to delete old changes, retrying"
                );
            }
        }
    }
}

impl Subscription {
    /// Waits for the next read of the feed that leaves changes to take. A subscriber that fails
    /// therefore retries at the pace of the feed.
    pub async fn changed(&mut self) {
        loop {
            self.next_read().await;
            if !self.inbox.pending.lock().is_empty() {
                return;
            }
        }
    }

    /// Waits for the next successful read of the feed, with or without changes.
    pub async fn next_read(&mut self) {
        if self.read_at.changed().await.is_err() {
            // The store has been dropped.
            std::future::pending::<()>().await;
        }
    }

    /// Returns a batch that is not from a read of the feed.
    pub(crate) fn batch_of(&self, keys: BTreeMap<Table, BTreeSet<String>>) -> Changes {
        Changes {
            rows: ChangedRows {
                is_reset: false,
                keys,
            },
            read_at: None,
            inbox: self.inbox.clone(),
        }
    }

    /// Takes the pending changes, of which there may be none.
    pub fn take(&self) -> Changes {
        // A read updates the time last, so the batch has at least what the time promises.
        let read_at = *self.read_at.borrow();
        Changes {
            rows: std::mem::take(&mut *self.inbox.pending.lock()),
            read_at,
            inbox: self.inbox.clone(),
        }
    }
}

impl Changes {
    /// Returns whether anything may have changed.
    pub const fn is_reset(&self) -> bool {
        self.rows.is_reset
    }

    /// Returns whether the table may have changed.
    pub fn affects(&self, table: Table) -> bool {
        self.rows.is_reset || self.rows.keys.contains_key(&table)
    }

    /// Returns the keys of the table's rows that may have changed.
    pub fn keys<K: FromStr + Ord>(&self, table: Table) -> Keys<K> {
        if self.rows.is_reset {
            return Keys::All;
        }
        let keys = self.rows.keys.get(&table).into_iter().flatten();
        Keys::Only(keys.filter_map(|key| key.parse().ok()).collect())
    }

    /// Everything that was committed before this time is in this batch or in an earlier one. `None`
    /// if the batch is not from a read of the feed.
    pub const fn read_at(&self) -> Option<Instant> {
        self.read_at
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Marks the changes as applied.
    pub fn finish(mut self) {
        self.rows = ChangedRows::default();
    }
}

impl Drop for Changes {
    fn drop(&mut self) {
        self.inbox.add(&self.rows);
    }
}

impl Inbox {
    fn add(&self, rows: &ChangedRows) {
        let mut pending = self.pending.lock();
        for (table, keys) in &rows.keys {
            if !pending.is_reset && self.tables.contains(table) {
                pending
                    .keys
                    .entry(*table)
                    .or_default()
                    .extend(keys.iter().cloned());
            }
        }
        if rows.is_reset || pending.keys.values().map(BTreeSet::len).sum::<usize>() > MAX_CHANGES {
            *pending = ChangedRows::RESET;
        }
    }
}

impl ChangedRows {
    const RESET: Self = Self {
        is_reset: true,
        keys: BTreeMap::new(),
    };

    fn is_empty(&self) -> bool {
        !self.is_reset && self.keys.is_empty()
    }
}
