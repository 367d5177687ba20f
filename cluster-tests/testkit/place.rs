use std::{
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
};

/// Where a process runs: the start of its command line, its environment, the address on which it listens, and
/// its binary.
#[derive(Debug, Clone)]
pub struct Place {
    pub(crate) prefix: Vec<String>,
    pub(crate) env: Vec<(String, String)>,
    pub address: IpAddr,
    /// A binary other than the one under test.
    pub(crate) binary: Option<PathBuf>,
}

impl Default for Place {
    /// This machine, without changes.
    fn default() -> Self {
        Self { prefix: Vec::new(), env: Vec::new(), address: Ipv4Addr::LOCALHOST.into(), binary: None }
    }
}

impl Place {
    /// Makes processes listen on all addresses of the place.
    pub fn at_any_address(self) -> Self {
        Self { address: Ipv4Addr::UNSPECIFIED.into(), ..self }
    }

    /// This machine, with another version of the program.
    pub fn running(binary: impl Into<PathBuf>) -> Self {
        Self { binary: Some(binary.into()), ..Self::default() }
    }

    /// This machine, whose `/etc/hosts` is `file` for processes started here.
    pub fn with_hosts(file: &Path) -> Self {
        let mount = format!("mount --bind '{}' /etc/hosts && exec \"$@\"", file.display());
        let prefix = ["unshare", "--mount", "--", "sh", "-e", "-c", &mount, "sh"];
        Self { prefix: prefix.map(str::to_owned).to_vec(), ..Self::default() }
    }

    /// Adds a variable to the environment.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl Into<String>) -> Self {
        self.env.push((name.to_owned(), value.into()));
        self
    }
}
