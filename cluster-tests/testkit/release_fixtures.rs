//! The data and messages that each release wrote, in `cluster-tests/upgrade/releases/VERSION`.

use std::{
    env, fs,
    path::{Path, PathBuf},
};

/// What a failed upgrade test tells its reader.
pub const ADVICE: &str = "see cluster-tests/upgrade/README.md";
const CURRENT_VERSION: &str = env!("CARGO_PKG_VERSION");

/// The fixtures of one release.
#[derive(Debug, Clone)]
pub struct ReleaseFixtures {
    pub version: String,
}

impl ReleaseFixtures {
    /// Returns every release that has a directory. Panics if there is none.
    pub fn all() -> Vec<Self> {
        let mut releases = Vec::new();
        for entry in fs::read_dir(releases_dir()).expect("list the releases") {
            let name = entry.expect("list the releases").file_name();
            let version = name.to_string_lossy().into_owned();
            releases.push(Self { version });
        }
        assert!(!releases.is_empty(), "no release has fixtures; {ADVICE}");
        releases
    }

    /// If `WARREN_REPIN` is set, creates the current version's directory and returns it.
    pub fn to_repin() -> Option<Self> {
        env::var_os("WARREN_REPIN")?;
        let version = CURRENT_VERSION.to_owned();
        fs::create_dir_all(releases_dir().join(&version)).expect("create the directory");
        Some(Self { version })
    }

    /// Returns each release with the text of its file `name`. When re-pinning, first writes
    /// `current` to the current version's file.
    pub fn read_all(name: &str, current: &str) -> Vec<(Self, String)> {
        if let Some(release) = Self::to_repin() {
            fs::write(release.path(name), current).expect("write the fixture");
        }
        let read = |release: Self| {
            let text = fs::read_to_string(release.path(name)).unwrap_or_default();
            assert!(
                !text.is_empty(),
                "{} lacks {name}; {ADVICE}",
                release.version
            );
            (release, text)
        };
        Self::all().into_iter().map(read).collect()
    }

    /// Returns whether this is the version under test.
    pub fn is_current(&self) -> bool {
        self.version == CURRENT_VERSION
    }

    pub fn path(&self, name: &str) -> PathBuf {
        releases_dir().join(&self.version).join(name)
    }
}

fn releases_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../upgrade/releases")
}
