//! The file paths, unit name and user name of an installed agent or gateway.

use std::path::{Path, PathBuf};

use warren_core::id::Name;

/// The default service user, also defined in packaging/systemd/warren.sysusers.
const DEFAULT_USER: &str = "warren";
pub(super) const CONFIG_DIR: &str = "/etc/warren";
pub(super) const UNIT_DIR: &str = "/etc/systemd/system";
/// The state directory, to which the packaged systemd units grant write access.
pub(super) const STATE_DIR: &str = "/var/lib/warren";
/// Where keys and data are copied to before a command replaces or deletes them.
const BACKUP_DIR: &str = "/var/backups/warren";
const SYSUSERS_DIR: &str = "/etc/sysusers.d";
/// The directories that system packages install units in, the newer convention first.
pub(super) const PACKAGED_UNIT_DIRS: [&str; 2] = ["/usr/lib/systemd/system", "/lib/systemd/system"];
pub(super) const PACKAGED_SYSUSERS: &str = "/usr/lib/sysusers.d/warren.conf";
/// Where the installer copies an unpackaged binary. The service cannot read home directories.
pub(super) const BINARY_PATH: &str = "/usr/local/bin/warren";

/// The marker file that an agent writes to its data directory when it permanently leaves its group.
pub(super) const LEFT_GROUP_MARKER: &str = "left-group";

/// A note in the config file's header that says when edits take effect.
pub(super) const RELOAD_NOTE: &str = "Changes take effect on `systemctl reload`";

/// Identifies one installation: the default agent, a named agent instance, or the gateway.
#[derive(Debug, Clone)]
pub(super) struct InstallPaths {
    pub(super) instance: Option<Name>,
    pub(super) is_gateway: bool,
}

impl InstallPaths {
    pub(super) const fn agent(instance: Option<Name>) -> Self {
        Self {
            instance,
            is_gateway: false,
        }
    }

    pub(super) const fn gateway() -> Self {
        Self {
            instance: None,
            is_gateway: true,
        }
    }

    /// Returns `agent`, `agent-NAME` or `gateway`.
    fn label(&self) -> String {
        if self.is_gateway {
            return "gateway".to_owned();
        }
        self.instance
            .as_ref()
            .map_or_else(|| "agent".to_owned(), |name| format!("agent-{name}"))
    }

    /// Returns the flag that selects this agent in other commands, with a leading space, if it needs one.
    pub(super) fn instance_flag(&self) -> String {
        match &self.instance {
            Some(name) => format!(" --instance {name}"),
            None => String::new(),
        }
    }

    pub(super) fn unit(&self) -> String {
        format!("warren-{}.service", self.label())
    }

    pub(super) fn unit_file(&self) -> PathBuf {
        Path::new(UNIT_DIR).join(self.unit())
    }

    /// Returns the path of the drop-in that grants access to a custom data directory.
    pub(super) fn drop_in_file(&self) -> PathBuf {
        Path::new(UNIT_DIR)
            .join(format!("{}.d", self.unit()))
            .join("data-dir.conf")
    }

    pub(super) fn config(&self) -> PathBuf {
        self.file_with_extension("yaml")
    }

    /// Returns the path of the backup that is made before the config file changes.
    pub(super) fn config_backup(&self) -> PathBuf {
        self.file_with_extension("yaml.bak")
    }

    pub(super) fn backup_dir(&self, timestamp: &str) -> PathBuf {
        Path::new(BACKUP_DIR).join(format!("{}-{timestamp}", self.label()))
    }

    pub(super) fn token(&self) -> PathBuf {
        self.file_with_extension("token")
    }

    pub(super) fn ca(&self) -> PathBuf {
        self.file_with_extension("ca.pem")
    }

    pub(super) fn site_key(&self) -> PathBuf {
        self.file_with_extension("site-key")
    }

    pub(super) fn operator_key(&self) -> PathBuf {
        self.file_with_extension("operator-key")
    }

    pub(super) fn store_password(&self) -> PathBuf {
        self.file_with_extension("store-password")
    }

    /// Returns the name of the service user. Each instance has its own, so that a compromised
    /// instance cannot read the keys of another customer's instance.
    pub(super) fn user(&self) -> String {
        self.instance
            .as_ref()
            .map_or(DEFAULT_USER.to_owned(), |name| {
                format!("{DEFAULT_USER}-{name}")
            })
    }

    /// Returns the path of the file that declares the service user to systemd-sysusers.
    pub(super) fn sysusers_file(&self) -> PathBuf {
        let name = if self.instance.is_some() {
            format!("warren-{}", self.label())
        } else {
            self.user()
        };
        Path::new(SYSUSERS_DIR).join(format!("{name}.conf"))
    }

    /// Returns this installation's state directory, to which its systemd unit grants write access.
    pub(super) fn state_dir(&self) -> PathBuf {
        match self.instance {
            None => PathBuf::from(STATE_DIR),
            Some(_) => PathBuf::from(format!("{STATE_DIR}-{}", self.label())),
        }
    }

    pub(super) fn data_dir(&self) -> PathBuf {
        match self.instance {
            None => self.state_dir().join(self.label()),
            Some(_) => self.state_dir(),
        }
    }

    pub(super) fn ready_file(&self) -> PathBuf {
        self.runtime_dir().join("ready.json")
    }

    /// Returns the directory that systemd creates when the service starts and removes when it
    /// stops.
    pub(super) fn runtime_dir(&self) -> PathBuf {
        Path::new("/run").join(format!("warren-{}", self.label()))
    }

    fn file_with_extension(&self, extension: &str) -> PathBuf {
        Path::new(CONFIG_DIR).join(format!("{}.{extension}", self.label()))
    }
}
