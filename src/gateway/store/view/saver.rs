//! Saves the view in the outage file, and fills it from there when the database is unavailable.

use std::{
    error::Error,
    fs, io,
    path::{Path, PathBuf},
    sync::atomic::Ordering::Relaxed,
    time::Duration,
};

use thiserror::Error;
use tokio::time::Instant;
use tracing::warn;
use warren_net::offload;

use super::{
    ReadTime, View,
    outage_file::{self, OutageFile, StoreCacheConfig},
    update::Update,
};
use crate::{Store, StoreError, Table, clock::host_time, db::Database, timeouts::MonitorTimeouts};

/// More updates than this, as on a stalled disk, are replaced by a new file.
const MAX_UNSAVED_UPDATES: usize = 1_000;

/// Why a gateway cannot start without its database.
#[derive(Debug, Error)]
pub(crate) enum SavedViewError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("failed to read `{}`", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("the copy of the store is older than store_cache_max_age")]
    Expired,
}

/// What the view has, and the file lacks. The view never waits for the disk.
#[derive(Debug, Default)]
pub(super) enum Unsaved {
    #[default]
    Everything,
    Updates(Vec<Update>),
}

impl Unsaved {
    pub(super) fn add(&mut self, update: Update, is_reset: bool) {
        match self {
            Self::Updates(updates) if !is_reset && updates.len() < MAX_UNSAVED_UPDATES => {
                updates.push(update);
            }
            _ => *self = Self::Everything,
        }
    }
}

/// How to bring the file up to date.
enum SaveAction {
    Skip,
    Append(Vec<Update>),
    Recreate,
}

/// Keeps the outage file current.
#[derive(Debug)]
pub(crate) struct ViewSaver {
    store: Store,
    path: PathBuf,
    /// `None` at first, and if the file is missing or lacks something.
    file: Option<OutageFile>,
    /// When the file is renewed even without changes, or written again after an error.
    next_save: Instant,
    timeouts: MonitorTimeouts,
}

impl ViewSaver {
    pub(crate) fn new(store: Store, path: PathBuf) -> Self {
        Self {
            store,
            path,
            file: None,
            next_save: Instant::now(),
            timeouts: MonitorTimeouts::DEFAULT,
        }
    }

    /// Writes what the file lacks. If that fails, the file is removed, because it may lack a
    /// revocation.
    pub(crate) async fn save(&mut self) {
        if self.store.has_successor.load(Relaxed) {
            return;
        }
        if self.store.state.borrow().has_missed_changes() {
            self.remove_file().await;
            return;
        }

        // A process that has started from the file has nothing to add until it reads the store.
        let view = self.store.view();
        if self.store.changes().read_at().is_none() {
            return;
        }
        // The time is read first, so that the file has at least what the time promises.
        let Some(ReadTime { unix_s, .. }) = *view.state.read_time.lock() else {
            return;
        };

        let is_due = Instant::now() >= self.next_save;
        let unsaved = std::mem::replace(
            &mut *view.state.unsaved.lock(),
            Unsaved::Updates(Vec::new()),
        );
        match self.choose_action(unsaved, is_due) {
            SaveAction::Skip => return,
            SaveAction::Append(updates) => self.append(updates, unix_s).await,
            SaveAction::Recreate => self.file = None,
        }

        // A new file is also the remedy for an append that has failed.
        self.next_save = Instant::now() + self.timeouts.renewal_interval;
        if self.file.is_none() {
            self.create_file(unix_s).await;
        }
    }

    fn choose_action(&self, unsaved: Unsaved, is_due: bool) -> SaveAction {
        let Some(file) = &self.file else {
            return if is_due {
                SaveAction::Recreate
            } else {
                SaveAction::Skip
            };
        };

        match unsaved {
            Unsaved::Updates(updates) if updates.is_empty() && !is_due => SaveAction::Skip,
            Unsaved::Updates(updates) if !file.is_overgrown() => SaveAction::Append(updates),
            Unsaved::Updates(_) | Unsaved::Everything => SaveAction::Recreate,
        }
    }

    /// Appends to the file, and gives it up if that fails.
    async fn append(&mut self, updates: Vec<Update>, read_s: u64) {
        let Some(mut file) = self.file.take() else {
            return;
        };

        let appended = offload!(file.append(&updates, read_s).map(|()| file)).await;
        self.file = appended.ok();
    }

    #[allow(clippy::disallowed_methods, reason = "runs off the runtime")]
    async fn create_file(&mut self, read_s: u64) {
        let path = self.path.clone();
        let everything = self.store.view().read(super::Records::to_update);
        let created = offload!(OutageFile::create(&path, &everything, read_s).or_else(|_| {
            // On a full disk, the removal may free enough space.
            drop(fs::remove_file(&path));
            OutageFile::create(&path, &everything, read_s)
        }));

        match created.await {
            Ok(file) => self.file = Some(file),
            Err(error) => {
                let error = &error as &dyn Error;
                warn!(
                    error,
                    "failed to update the local copy of the store, retrying"
                );
                self.next_save = Instant::now() + self.timeouts.save_retry_interval;
            }
        }
    }

    /// Keeps a restart from serving access that has been removed. The file may already be gone.
    async fn remove_file(&mut self) {
        self.file = None;
        let path = self.path.clone();
        drop(offload!(fs::remove_file(path)).await);
    }
}

impl View<'_> {
    /// Fills the view from the outage file of an earlier process.
    pub(crate) fn fill_from_outage_file(
        self,
        cache: &StoreCacheConfig,
    ) -> Result<(), SavedViewError> {
        let replayed = outage_file::replay(&cache.path, &mut self.state.records.write());
        let unix_s = replayed.map_err(|source| SavedViewError::Read {
            path: cache.path.clone(),
            source,
        })?;

        let age = host_time().checked_sub(Duration::from_secs(unix_s));
        if age.unwrap_or_default() >= cache.max_age {
            return Err(SavedViewError::Expired);
        }

        let instant = age.and_then(|age| Instant::now().checked_sub(age));
        *self.state.read_time.lock() = Some(ReadTime { unix_s, instant });
        Ok(())
    }

    /// Fills the view from a SQLite database that cannot be opened for writing.
    pub(crate) async fn fill_from_unwritable_sqlite(
        self,
        path: &Path,
    ) -> Result<(), SavedViewError> {
        // Closing a file releases all of this process's locks on it, so no other connection may be
        // open.
        self.store.database.close_idle_connections().await;

        let file = Store::new(Database::for_unwritable_sqlite(path));
        let reset = file
            .changes()
            .subscribe(<Table as strum::VariantArray>::VARIANTS)
            .take();
        let update = match file.database.is_migrated().await {
            Ok(true) => Update::read(&file, &reset, &self.state.records).await,
            Ok(false) => Err(StoreError::SchemaMismatch {
                path: path.display().to_string(),
            }),
            Err(error) => Err(error),
        };
        file.close().await;

        self.state.records.write().apply(&update?);
        *self.state.read_time.lock() = Some(ReadTime::of(Instant::now()));
        Ok(())
    }
}
