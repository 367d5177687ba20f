//! The file paths, unit name and user name of an installed agent or gateway.

use std::path::{Path, PathBuf};

use warren_core::id::Name;

/// The default service user, also defined in packaging/systemd/warren.sysusers.
const USER: &str = "warren";
pub(super) const SETTINGS: &str = "/etc/warren";
pub(super) const UNITS: &str = "/etc/systemd/system";
/// The directory that the units in packaging/systemd can write to without a drop-in.
pub(super) const STATE: &str = "/var/lib/warren";
const SYSUSERS: &str = "/etc/sysusers.d";
/// The directories that system packages install units in, the newer convention first.
pub(super) const PACKAGED_UNITS: [&str; 2] = ["/usr/lib/systemd/system", "/lib/systemd/system"];
pub(super) const PACKAGED_SYSUSERS: &str = "/usr/lib/sysusers.d/warren.conf";
/// Where packages install the binary, and where the packaged unit expects it.
pub(super) const PACKAGED_PROGRAM: &str = "/usr/bin/warren";
/// Where the installer copies an unpackaged binary. The service cannot read home directories.
pub(super) const PROGRAM: &str = "/usr/local/bin/warren";

/// The marker file that an agent writes to its data directory when it permanently leaves its group.
pub(super) const LEFT: &str = "left-group";

/// A note in the config file's header that says when edits take effect.
pub(super) const COUNTS: &str = "Some changes take effect on `systemctl reload`; the rest require a restart";

/// Identifies one installation: the default agent, a named agent instance, or the gateway.
#[derive(Debug, Clone)]
pub(super) struct Place {
    pub(super) instance: Option<Name>,
    pub(super) is_gateway: bool,
}

impl Place {
    pub(super) const fn agent(instance: Option<Name>) -> Self {
        Self { instance, is_gateway: false }
    }

    pub(super) const fn gateway() -> Self {
        Self { instance: None, is_gateway: true }
    }

    /// Returns `agent`, `agent-NAME` or `gateway`.
    fn label(&self) -> String {
        if self.is_gateway {
            return "gateway".to_owned();
        }
        self.instance.as_ref().map_or_else(|| "agent".to_owned(), |name| format!("agent-{name}"))
    }

    pub(super) fn unit(&self) -> String {
        format!("warren-{}.service", self.label())
    }

    pub(super) fn unit_file(&self) -> PathBuf {
        Path::new(UNITS).join(self.unit())
    }

    /// Returns the path of the drop-in that grants access to a custom data directory.
    pub(super) fn drop_in(&self) -> PathBuf {
        Path::new(UNITS).join(format!("{}.d", self.unit())).join("data-dir.conf")
    }

    pub(super) fn config(&self) -> PathBuf {
        self.setting("yaml")
    }

    /// Returns the path of the backup that is made before the config file changes.
    pub(super) fn former_config(&self) -> PathBuf {
        self.setting("yaml.bak")
    }

    pub(super) fn token(&self) -> PathBuf {
        self.setting("token")
    }

    pub(super) fn ca(&self) -> PathBuf {
        self.setting("ca.pem")
    }

    pub(super) fn site_key(&self) -> PathBuf {
        self.setting("site-key")
    }

    /// Returns the name of the service user. Each instance has its own, so that a compromised instance cannot
    /// read the keys of another customer's instance.
    pub(super) fn user(&self) -> String {
        self.instance.as_ref().map_or_else(|| USER.to_owned(), |name| format!("{USER}-{name}"))
    }

    /// Returns the path of the file that declares the service user to systemd-sysusers.
    pub(super) fn sysusers(&self) -> PathBuf {
        let name =
            self.instance.as_ref().map_or_else(|| USER.to_owned(), |_| format!("warren-{}", self.label()));
        Path::new(SYSUSERS).join(format!("{name}.conf"))
    }

    /// Returns the directory that the unit can write to without a drop-in.
    pub(super) fn state(&self) -> PathBuf {
        match self.instance {
            None => PathBuf::from(STATE),
            Some(_) => PathBuf::from(format!("{STATE}-{}", self.label())),
        }
    }

    pub(super) fn data_dir(&self) -> PathBuf {
        match self.instance {
            None => self.state().join(self.label()),
            Some(_) => self.state(),
        }
    }

    pub(super) fn ready_file(&self) -> PathBuf {
        self.run_folder().join("ready.json")
    }

    /// Returns the directory that systemd creates when the service starts and removes when it stops.
    pub(super) fn run_folder(&self) -> PathBuf {
        Path::new("/run").join(format!("warren-{}", self.label()))
    }

    fn setting(&self, kind: &str) -> PathBuf {
        Path::new(SETTINGS).join(format!("{}.{kind}", self.label()))
    }
}
