//! A redb storage backend that records failed syncs, after which a write must not be retried.

use std::{
    ops::Bound,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use redb::{BackendError, StorageBackend};

/// Wraps a backend and sets a flag if a sync fails.
#[derive(Debug)]
pub(super) struct SyncTrackingBackend<B> {
    file: B,
    sync_failed: SyncFailedFlag,
}

/// Stays set once a sync has failed. The OS may have dropped earlier writes and reports that only
/// once, so a later successful sync proves nothing.
#[derive(Debug, Clone, Default)]
pub(super) struct SyncFailedFlag(Arc<AtomicBool>);

impl SyncFailedFlag {
    pub(super) fn is_set(&self) -> bool {
        self.0.load(Relaxed)
    }
}

impl<B> SyncTrackingBackend<B> {
    pub(super) fn new(file: B, sync_failed: SyncFailedFlag) -> Self {
        Self { file, sync_failed }
    }
}

impl<B: StorageBackend> StorageBackend for SyncTrackingBackend<B> {
    fn len(&self) -> Result<u64, BackendError> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.file.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.file.set_len(len)
    }

    #[allow(clippy::disallowed_methods, reason = "blocking API")]
    fn sync_data(&self) -> Result<(), BackendError> {
        self.file
            .sync_data()
            .inspect_err(|_| self.sync_failed.0.store(true, Relaxed))
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.file.write(offset, data)
    }

    fn close(&self) -> Result<(), BackendError> {
        self.file.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_range(start, end)
    }

    fn try_lock_shared_range(
        &self,
        start: Bound<u64>,
        end: Bound<u64>,
    ) -> Result<bool, BackendError> {
        self.file.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.query_lock_range(start, end)
    }
}
