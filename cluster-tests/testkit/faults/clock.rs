//! Fakes the wall clock of child processes with libfaketime.

use std::{env, fs, path::PathBuf};

use tempfile::TempDir;

use crate::{LaunchEnv, requirements};

/// A wall clock for processes started in its [`launch_env`](Self::launch_env). A test can step it
/// while they run. Monotonic time is not affected. Requires libfaketime.
#[derive(Debug)]
pub struct FakeClock {
    dir: TempDir,
}

impl FakeClock {
    #[expect(clippy::new_without_default, reason = "creates a file")]
    pub fn new() -> Self {
        let dir = tempfile::Builder::new()
            .prefix("warren-clock-")
            .tempdir()
            .expect("a temporary directory");
        let clock = Self { dir };
        clock.set_offset(0);
        clock
    }

    /// Sets the offset from real time, in seconds.
    pub fn set_offset(&self, seconds: i64) {
        let temp_file = self.dir.path().join("fresh");
        fs::write(&temp_file, format!("{seconds:+}\n")).expect("write temporary file");
        fs::rename(temp_file, self.offset_file()).expect("write temporary file");
    }

    /// Returns a launch environment whose processes use this clock. A static binary cannot load the
    /// library, so they run `WARREN_DYNAMIC_BIN` if that is set.
    pub fn launch_env(&self) -> LaunchEnv {
        let library = requirements::libfaketime_path().expect("libfaketime is installed");
        env::var_os("WARREN_DYNAMIC_BIN")
            .map_or_else(LaunchEnv::default, LaunchEnv::with_binary)
            .with_env("LD_PRELOAD", library.display().to_string())
            .with_env(
                "FAKETIME_TIMESTAMP_FILE",
                self.offset_file().display().to_string(),
            )
            .with_env("FAKETIME_NO_CACHE", "1")
            .with_env("FAKETIME_DONT_FAKE_MONOTONIC", "1")
    }

    fn offset_file(&self) -> PathBuf {
        self.dir.path().join("offset")
    }
}
