//! Finds the agent on this host that a command is meant for.

use std::{
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use clap::Args;
use serde_json::Value;
use warren_agent::AgentStatus;
use warren_agent_config::{DEFAULT_DATA_DIR, InstalledAgent};
use warren_agent_doctor::query_status;
use warren_core::{id::Name, settings::config_reader::parse_yaml};
use warren_fs::{path_owner::become_owner, text_file};
use warren_terminal::{exit::CliError, files::absolute, value_parsers::nonempty_env_var};

/// Selects an agent. Without flags, that is the installed service, or else the default data directory.
#[derive(Debug, Args)]
pub(crate) struct AgentSelector {
    /// The agent that was installed with this instance name
    #[arg(long, value_name = "NAME", conflicts_with = "config")]
    pub(super) instance: Option<Name>,
    /// The agent's config file [default: that of the installed service]
    #[arg(long, env = "WARREN_CONFIG", value_name = "FILE")]
    pub(super) config: Option<PathBuf>,
    /// The agent's data directory [default: that of the config file, or /var/lib/warren/agent]
    #[arg(long, env = "WARREN_DATA_DIR", value_name = "DIR")]
    pub(super) data_dir: Option<PathBuf>,
}

/// The files of an agent on this host. It need not be running.
#[derive(Debug)]
pub(super) struct LocalAgent {
    pub(super) config_file: Option<PathBuf>,
    pub(super) data_dir: PathBuf,
    metrics: Option<SocketAddr>,
}

impl AgentSelector {
    /// Returns the selected config file. A data directory alone selects an agent that has none.
    pub(super) fn config_file(&self) -> Result<Option<PathBuf>, CliError> {
        if let Some(name) = &self.instance {
            let instance = Some(name.clone());
            return Ok(Some(InstalledAgent { instance }.config_file()));
        }
        if self.config.is_some() || self.data_dir.is_some() {
            return Ok(self.config.clone());
        }

        let installed = InstalledAgent::list();
        let Some(first) = installed.first() else {
            return Ok(None);
        };
        if first.instance.is_some() && installed.len() > 1 {
            let names = installed.iter().flat_map(|agent| &agent.instance);
            let names: Vec<_> = names.map(Name::as_str).collect();
            let message = format!(
                "this host has several agents ({}); choose one with --instance",
                names.join(", ")
            );
            return Err(CliError::usage(message));
        }
        Ok(Some(first.config_file()))
    }

    /// Finds the agent's files. Root becomes the user who controls the config file, because that user
    /// chooses the paths in it.
    pub(super) fn locate(&self) -> anyhow::Result<LocalAgent> {
        let config_file = self.config_file()?;

        let mut settings = Value::Null;
        if let Some(file) = &config_file {
            become_owner(file)?;
            settings = read_settings(file)?;
        }

        let configured = settings["data_dir"].as_str().unwrap_or(DEFAULT_DATA_DIR);
        let metrics = nonempty_env_var("WARREN_METRICS");
        let metrics = metrics.as_deref().or(settings["metrics"].as_str());
        Ok(LocalAgent {
            config_file,
            data_dir: self.data_dir.clone().unwrap_or_else(|| configured.into()),
            metrics: metrics.and_then(|address| address.parse().ok()),
        })
    }

    /// Returns the agent's data directory. Root becomes the user who controls it.
    pub(super) fn enter_data_dir(&self) -> anyhow::Result<PathBuf> {
        let data_dir = match &self.data_dir {
            Some(dir) => dir.clone(),
            None => self.locate()?.data_dir,
        };
        become_owner(&data_dir)?;
        Ok(data_dir)
    }
}

impl LocalAgent {
    /// Returns the status of the running agent. Root must call this as the owner of the data directory.
    pub(super) async fn query_status(&self) -> io::Result<AgentStatus> {
        // Another agent may have the metrics address, so use it only where there is no socket.
        let metrics = if cfg!(target_os = "linux") {
            None
        } else {
            self.metrics
        };
        query_status(&self.data_dir, metrics).await
    }
}

/// Returns the systemd unit that the installer pairs with a config file.
pub(super) fn unit_of(config_file: &Path) -> Option<String> {
    InstalledAgent::of_config_file(&absolute(config_file)).map(|agent| agent.unit())
}

fn read_settings(file: &Path) -> anyhow::Result<Value> {
    let name = file.display().to_string();
    match text_file::read(file) {
        Ok(text) => Ok(parse_yaml(&name, &text)?),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Err(CliError::refused(
            format!("cannot read `{name}`; run this command with sudo"),
        )
        .into()),
        Err(error) => {
            let message = format!("failed to read config file `{name}`");
            Err(CliError::usage(message).with_source(error).into())
        }
    }
}
