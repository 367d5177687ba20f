//! Paths and names of all that belongs to one agent on a machine.

use std::path::{Path, PathBuf};

use warren_core::id::Name;

/// The units' user, also named in packaging/systemd/warren.sysusers.
const USER: &str = "warren";
pub(super) const SETTINGS: &str = "/etc/warren";
pub(super) const UNITS: &str = "/etc/systemd/system";
/// Where the units in packaging/systemd may write without a drop-in.
pub(super) const STATE: &str = "/var/lib/warren";
const SYSUSERS: &str = "/etc/sysusers.d";
/// Where system packages put units and users. The newer path comes first.
pub(super) const PACKAGED_UNITS: [&str; 2] = ["/usr/lib/systemd/system", "/lib/systemd/system"];
pub(super) const PACKAGED_SYSUSERS: &str = "/usr/lib/sysusers.d/warren.conf";
/// The program's path in a package. The unit in packaging/systemd expects it there.
pub(super) const PACKAGED_PROGRAM: &str = "/usr/bin/warren";
/// The path for the copy of a program that no package installed. A service cannot read home folders.
pub(super) const PROGRAM: &str = "/usr/local/bin/warren";

/// The file in the data folder with which an agent notes that it has left its group for good. Its next start
/// forgets its identity.
pub(super) const LEFT: &str = "left-group";

/// When edited settings take effect.
pub(super) const COUNTS: &str = "Some changes take effect on `systemctl reload`; the rest require a restart";

/// The only agent of a machine, one of several, or its gateway.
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

    /// `agent`, `agent-NAME` or `gateway`.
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

    /// Settings of the unit that differ on this machine.
    pub(super) fn drop_in(&self) -> PathBuf {
        Path::new(UNITS).join(format!("{}.d", self.unit())).join("data-dir.conf")
    }

    pub(super) fn config(&self) -> PathBuf {
        self.setting("yaml")
    }

    /// The settings before the last change.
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

    /// The service's user. Each instance has its own, because instances may belong to different customers: an
    /// attacker who takes over one of them cannot read the keys of the others.
    pub(super) fn user(&self) -> String {
        self.instance.as_ref().map_or_else(|| USER.to_owned(), |name| format!("{USER}-{name}"))
    }

    /// The file that tells systemd-sysusers about that user.
    pub(super) fn sysusers(&self) -> PathBuf {
        let name =
            self.instance.as_ref().map_or_else(|| USER.to_owned(), |_| format!("warren-{}", self.label()));
        Path::new(SYSUSERS).join(format!("{name}.conf"))
    }

    /// Where the unit may write without a drop-in.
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

    /// Each start makes this folder. It is removed when the service stops.
    pub(super) fn run_folder(&self) -> PathBuf {
        Path::new("/run").join(format!("warren-{}", self.label()))
    }

    fn setting(&self, kind: &str) -> PathBuf {
        Path::new(SETTINGS).join(format!("{}.{kind}", self.label()))
    }
}
