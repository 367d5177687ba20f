//! Remembers outside the store how far its change feed has come.
//!
//! A snapshot or a point-in-time recovery looks like a restart from within. But it also takes back
//! the latest row of `changes`, which nothing else does.

use std::{
    fs,
    path::{Path, PathBuf},
};

use warren_net::{offload, sampled};

use crate::{RestoreSign, Result, Store, clock::now_ms, db::sql};

/// A file with the feed's position and the Unix time in milliseconds. It is not synced, because an
/// earlier position only detects less.
#[derive(Debug)]
pub(crate) struct PositionFile {
    path: PathBuf,
    saved: u64,
}

impl PositionFile {
    /// `neighbor` is any file in the data directory.
    pub(crate) fn new(store: &Store, neighbor: &Path) -> Self {
        // After a move to another kind of database, the old position means nothing.
        let name = if store.is_shared() {
            "postgres.position"
        } else {
            "sqlite.position"
        };
        Self {
            path: neighbor.with_file_name(name),
            saved: 0,
        }
    }

    /// Records a restore if the store is behind the file. Call this before writing to the store.
    pub(crate) async fn detect_restore(&self, store: &Store) -> Result<()> {
        let path = self.path.clone();
        let text = match offload!(fs::read_to_string(path)).await {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
            // Agents still reveal a restore, once they report what the store has lost.
            Err(error) => {
                tracing::warn!(%error, "failed to read the saved position of the change feed");
                return Ok(());
            }
        };

        let numbers: Vec<u64> = text.split(' ').flat_map(str::parse).collect();
        let [position, saved_ms] = numbers[..] else {
            return Ok(());
        };

        let select = "SELECT coalesce(max(xid), 0) + 1 AS next FROM changes";
        let next = sql("check for a restore", select)
            .fetch_optional(&store.database, |row| row.number("next"))
            .await?;
        if next < Some(position) {
            let sign = RestoreSign::FeedWentBack { seen_ms: saved_ms };
            store.restores().report(sign).await?;
        }
        Ok(())
    }

    /// Saves the feed's position if it has changed.
    pub(crate) async fn save(&mut self, store: &Store) {
        let position = store.changes().position();
        if std::mem::replace(&mut self.saved, position) == position {
            return;
        }
        let path = self.path.clone();
        let text = format!("{position} {}", now_ms());
        if let Err(error) = offload!(fs::write(path, text)).await {
            sampled!(warn, %error, "failed to save the position of the change feed");
        }
    }
}
