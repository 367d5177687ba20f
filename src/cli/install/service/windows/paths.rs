//! The file paths and service name of an installed agent on Windows. The paths are fixed, so that
//! no environment variable can redirect the service.

use std::path::{Path, PathBuf};

use warren_core::id::Name;

/// Holds the config file, the log and the data directory.
pub(super) const STATE_DIR: &str = r"C:\ProgramData\Warren";
/// Where the binary is copied to. A service must not run a file that ordinary users can replace.
pub(super) const BINARY_PATH: &str = r"C:\Program Files\Warren\warren.exe";

/// A note in the config file's header that says when edits take effect.
pub(super) const RELOAD_NOTE: &str = "Restart the service to apply changes";

/// Identifies one installation: the default agent or a named instance.
#[derive(Debug, Clone)]
pub(super) struct InstallPaths {
    pub(super) instance: Option<Name>,
}

impl InstallPaths {
    /// Returns `agent` or `agent-NAME`.
    fn label(&self) -> String {
        self.instance
            .as_ref()
            .map_or_else(|| "agent".to_owned(), |name| format!("agent-{name}"))
    }

    pub(super) fn service(&self) -> String {
        format!("warren-{}", self.label())
    }

    /// Returns the service's virtual account, which Windows creates with the service and which has
    /// no password.
    pub(super) fn account(&self) -> String {
        format!(r"NT SERVICE\{}", self.service())
    }

    pub(super) fn config(&self) -> PathBuf {
        self.file_with_extension("yaml")
    }

    pub(super) fn token(&self) -> PathBuf {
        self.file_with_extension("token")
    }

    pub(super) fn ca(&self) -> PathBuf {
        self.file_with_extension("ca.pem")
    }

    pub(super) fn ready_file(&self) -> PathBuf {
        self.file_with_extension("ready.json")
    }

    pub(super) fn log(&self) -> PathBuf {
        self.file_with_extension("log")
    }

    pub(super) fn site_key(&self) -> PathBuf {
        self.file_with_extension("site-key")
    }

    pub(super) fn data_dir(&self) -> PathBuf {
        Path::new(STATE_DIR).join(self.label())
    }

    /// Returns the installation's files outside the data directory.
    pub(super) fn files(&self) -> impl Iterator<Item = PathBuf> {
        let backup = self.file_with_extension("log.1");
        [
            self.config(),
            self.token(),
            self.site_key(),
            self.ca(),
            self.log(),
            backup,
        ]
        .into_iter()
    }

    fn file_with_extension(&self, extension: &str) -> PathBuf {
        Path::new(STATE_DIR).join(format!("{}.{extension}", self.label()))
    }
}
