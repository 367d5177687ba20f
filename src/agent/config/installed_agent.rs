//! Finds the agents that `warren agent install` has set up on this host.

use std::{
    fs,
    path::{Path, PathBuf},
};

use warren_core::id::Name;

#[cfg(unix)]
const CONFIG_DIR: &str = "/etc/warren";
#[cfg(windows)]
const CONFIG_DIR: &str = r"C:\ProgramData\Warren";

/// An agent that is installed as a service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct InstalledAgent {
    /// The value of `--instance`, or `None` for the default agent.
    pub instance: Option<Name>,
}

impl InstalledAgent {
    /// Returns the agents that have a config file, the default one first.
    pub fn list() -> Vec<Self> {
        let entries = fs::read_dir(CONFIG_DIR).into_iter().flatten().flatten();
        let mut agents: Vec<_> = entries
            .filter_map(|entry| Self::of_config_file(&entry.path()))
            .collect();
        agents.sort();
        agents
    }

    /// Returns `None` if the installer would not put a config file at this absolute path.
    pub fn of_config_file(file: &Path) -> Option<Self> {
        let name = file.strip_prefix(CONFIG_DIR).ok()?.to_str()?;
        let instance = match name.strip_suffix(".yaml")? {
            "agent" => None,
            label => Some(label.strip_prefix("agent-")?.parse().ok()?),
        };
        Some(Self { instance })
    }

    pub fn config_file(&self) -> PathBuf {
        Path::new(CONFIG_DIR).join(format!("{}.yaml", self.label()))
    }

    /// Returns the name of its systemd unit.
    pub fn unit(&self) -> String {
        format!("warren-{}.service", self.label())
    }

    fn label(&self) -> String {
        match &self.instance {
            Some(name) => format!("agent-{name}"),
            None => "agent".to_owned(),
        }
    }
}
