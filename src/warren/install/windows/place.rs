//! Paths and names of all that belongs to one agent on Windows. The paths are fixed, so that no variable can
//! lead a service to another place.

use std::path::{Path, PathBuf};

use warren_core::id::Name;

/// The folder for settings and log. The data folder is inside.
pub(super) const STATE: &str = r"C:\ProgramData\Warren";
/// Where the program is copied to, because a service should not run a file that ordinary users can replace.
pub(super) const PROGRAM: &str = r"C:\Program Files\Warren\warren.exe";

/// When edited settings take effect.
pub(super) const COUNTS: &str = "Restart the service to apply changes";

/// The only agent of a machine, or one of several.
#[derive(Debug, Clone)]
pub(super) struct Place {
    pub(super) instance: Option<Name>,
}

impl Place {
    /// `agent` or `agent-NAME`.
    fn label(&self) -> String {
        self.instance.as_ref().map_or_else(|| "agent".to_owned(), |name| format!("agent-{name}"))
    }

    pub(super) fn service(&self) -> String {
        format!("warren-{}", self.label())
    }

    /// A virtual account: Windows makes it together with the service, and it has no password.
    pub(super) fn account(&self) -> String {
        format!(r"NT SERVICE\{}", self.service())
    }

    pub(super) fn config(&self) -> PathBuf {
        self.setting("yaml")
    }

    pub(super) fn token(&self) -> PathBuf {
        self.setting("token")
    }

    pub(super) fn ca(&self) -> PathBuf {
        self.setting("ca.pem")
    }

    pub(super) fn ready_file(&self) -> PathBuf {
        self.setting("ready.json")
    }

    pub(super) fn log(&self) -> PathBuf {
        self.setting("log")
    }

    pub(super) fn site_key(&self) -> PathBuf {
        self.setting("site-key")
    }

    pub(super) fn data_dir(&self) -> PathBuf {
        Path::new(STATE).join(self.label())
    }

    /// All files except those in the data folder.
    pub(super) fn files(&self) -> impl Iterator<Item = PathBuf> {
        [self.config(), self.token(), self.site_key(), self.ca(), self.log(), self.setting("log.1")]
            .into_iter()
    }

    fn setting(&self, kind: &str) -> PathBuf {
        Path::new(STATE).join(format!("{}.{kind}", self.label()))
    }
}
