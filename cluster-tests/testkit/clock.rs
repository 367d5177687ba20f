//! Fakes the wall clock of child processes with libfaketime.

use std::{fs, path::PathBuf};

use tempfile::TempDir;

use crate::{Place, tools};

/// A wall clock for processes started in its [`launch_env`](Self::place). A test can step it while they run.
/// Monotonic time is not affected. Requires libfaketime.
#[derive(Debug)]
pub struct Clock {
    dir: TempDir,
}

impl Clock {
    #[expect(clippy::new_without_default, reason = "creates a file")]
    pub fn new() -> Self {
        let dir = tempfile::Builder::new().prefix("warren-clock-").tempdir().expect("a temporary directory");
        let clock = Self { dir };
        clock.set(0);
        clock
    }

    /// Sets the offset from real time, in seconds.
    pub fn set(&self, seconds: i64) {
        let fresh = self.dir.path().join("fresh");
        fs::write(&fresh, format!("{seconds:+}\n")).expect("write temporary file");
        fs::rename(fresh, self.file()).expect("write temporary file");
    }

    /// Returns a launch environment whose processes use this clock.
    pub fn place(&self) -> Place {
        let library = tools::fake_time().expect("libfaketime is installed");
        Place::default()
            .with("LD_PRELOAD", library.display().to_string())
            .with("FAKETIME_TIMESTAMP_FILE", self.file().display().to_string())
            .with("FAKETIME_NO_CACHE", "1")
            .with("FAKETIME_DONT_FAKE_MONOTONIC", "1")
    }

    fn file(&self) -> PathBuf {
        self.dir.path().join("offset")
    }
}
