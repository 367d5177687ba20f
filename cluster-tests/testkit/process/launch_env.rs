//! The environment in which a test launches a process.

use std::{
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
};

use super::timers::SHORT_TIMERS_VARIABLE;

pub(crate) const PIN_GATEWAYS_VARIABLE: &str = "WARREN_PIN_GATEWAYS";

/// How to launch a process: a wrapper command such as `nsenter`, environment variables, the listen
/// address, and the binary.
#[derive(Debug, Clone)]
pub struct LaunchEnv {
    pub(crate) prefix: Vec<String>,
    pub(crate) env: Vec<(String, String)>,
    pub address: IpAddr,
    /// A binary other than the one under test.
    pub(crate) binary: Option<PathBuf>,
}

impl Default for LaunchEnv {
    /// Runs the binary under test directly, on loopback.
    fn default() -> Self {
        Self {
            prefix: Vec::new(),
            env: Vec::new(),
            address: Ipv4Addr::LOCALHOST.into(),
            binary: None,
        }
    }
}

impl LaunchEnv {
    /// Lets an agent use the URLs that gateways advertise, as it does in production.
    pub fn with_learned_gateways(self) -> Self {
        self.with_env(PIN_GATEWAYS_VARIABLE, "false")
    }

    /// Makes processes listen on `0.0.0.0`.
    pub fn listen_on_all_addresses(self) -> Self {
        Self {
            address: Ipv4Addr::UNSPECIFIED.into(),
            ..self
        }
    }

    /// Returns an environment that runs a different binary, such as an older version.
    pub fn with_binary(binary: impl Into<PathBuf>) -> Self {
        Self {
            binary: Some(binary.into()),
            ..Self::default()
        }
    }

    /// Returns an environment in which `file` is mounted over `/etc/hosts`.
    pub fn with_hosts_file(file: &Path) -> Self {
        let mount = format!(
            "mount --bind '{}' /etc/hosts && exec \"$@\"",
            file.display()
        );
        let prefix = ["unshare", "--mount", "--", "sh", "-e", "-c", &mount, "sh"];
        Self {
            prefix: prefix.map(str::to_owned).to_vec(),
            ..Self::default()
        }
    }

    /// Returns an environment in which SIGINT and SIGHUP are not ignored, even if the tests run in
    /// the background.
    pub fn interruptible() -> Self {
        Self {
            prefix: ["env", "--default-signal=INT,HUP"]
                .map(str::to_owned)
                .to_vec(),
            ..Self::default()
        }
    }

    /// Returns an environment that ignores the terminal's signals, like `nohup COMMAND &` in a
    /// script.
    pub fn background_job() -> Self {
        let prefix = ["env", "--ignore-signal=INT,QUIT,HUP"];
        Self {
            prefix: prefix.map(str::to_owned).to_vec(),
            ..Self::default()
        }
    }

    /// Makes the process wait as long as in production.
    #[must_use]
    pub fn with_real_timers(self) -> Self {
        self.with_env(SHORT_TIMERS_VARIABLE, "0")
    }

    /// Adds a variable to the environment.
    #[must_use]
    pub fn with_env(mut self, name: &str, value: impl Into<String>) -> Self {
        self.env.push((name.to_owned(), value.into()));
        self
    }
}
