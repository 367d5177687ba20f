//! Removes the temporary files of uploads that will never complete.

use std::{
    io,
    sync::LazyLock,
    time::{Duration, Instant},
};

use cap_std::fs::{Dir, DirEntry};
use parking_lot::Mutex;
use warren_core::trusted_clock::TrustedClock;

use crate::{
    MARKER_FILE,
    locks::{LOCK_DIR, unix_seconds},
};

/// A temporary file that has not been written to for this long is considered abandoned.
const ABANDONED_AGE: Duration = Duration::from_secs(86_400);
/// A temporary file that was accessed this recently is in use, whatever its modification time.
const IN_USE_AGE: Duration = Duration::from_secs(3_600);

/// Tells whether the ages of files can be trusted. The clock may have jumped before the agent
/// started, so it is in doubt at first.
pub(crate) static CLOCK: LazyLock<Mutex<TrustedClock>> =
    LazyLock::new(|| Mutex::new(TrustedClock::new(0, unix_seconds(), Instant::now())));

/// Removes a temporary file or directory that a killed agent or a client abandoned more than a day
/// ago.
pub(crate) fn remove_temp_if_abandoned(dir: &Dir, entry: &DirEntry) {
    // Never remove the lock table, which may be in use, or the marker.
    if entry.file_name() == LOCK_DIR || entry.file_name() == MARKER_FILE {
        return;
    }

    // After a jump of the clock, uploads that are in progress look abandoned.
    let time = CLOCK.lock().observe(unix_seconds(), None, Instant::now());
    if time.is_in_doubt() {
        return;
    }

    let Ok(metadata) = entry.metadata() else {
        return;
    };

    // An upload gets its client's modification time just before it is renamed.
    if metadata.is_file() && age_of(metadata.accessed()).is_none_or(|age| age < IN_USE_AGE) {
        return;
    }
    if age_of(metadata.modified()).is_none_or(|age| age <= ABANDONED_AGE) {
        return;
    }

    let removed = if metadata.is_dir() {
        dir.remove_dir_all(entry.file_name())
    } else {
        entry.remove_file()
    };
    if removed.is_ok() {
        tracing::info!(name = %entry.file_name().display(), "removed an abandoned upload");
    }
}

/// Returns how long ago a file's `time` was, or `None` if it is unknown or in the future.
fn age_of(time: io::Result<cap_std::time::SystemTime>) -> Option<Duration> {
    time.ok()?.into_std().elapsed().ok()
}
