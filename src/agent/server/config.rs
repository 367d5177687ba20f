//! The site admin's settings: one file. Flags and environment variables override it.
//!
//! The agent reads all settings before it does anything, and reports all mistakes together. [`Live`] holds
//! the settings that may change while the agent runs; [`AgentConfig::reload`] reads the file again for them.

use std::{
    collections::BTreeMap,
    fmt,
    net::SocketAddr,
    path::{Path, PathBuf},
    str::FromStr,
    sync::Arc,
    time::Duration,
};

use serde::{Serialize, Serializer};
use serde_json::json;
use thiserror::Error;
use tokio::sync::watch;
use warren_core::{
    config::Resource,
    config_dump,
    destination::{Pattern, Rules, Target},
    fields::ConfigError,
    id::Name,
    log_format::LogFormat,
    serialize_as,
    threads::Threads,
    trace::{Otlp, OtlpOverrides},
};
use warren_exec::CommandSet;
use warren_files::Folder;
use warren_group::Profile;
use warren_secrets::SecretsConfig;

mod ca_file;
mod commands;
mod folders;
mod kubernetes;
mod protected;
mod proxy;
mod read;
mod secrets;
mod status_page;
#[cfg(test)]
mod tests;
mod vault;

pub use kubernetes::{Kubernetes, Pod, PodError};
pub use proxy::{ProxyUrl, Way};
pub use status_page::StatusPage;

/// The default folder for an agent's identity and its group's log.
#[cfg(unix)]
pub const DATA_DIR_DEFAULT: &str = "/var/lib/warren/agent";
#[cfg(windows)]
pub const DATA_DIR_DEFAULT: &str = r"C:\ProgramData\Warren\agent";
/// The default address where an agent listens for its group.
pub const PEER_LISTEN_DEFAULT: &str = "0.0.0.0:7400";
/// The most parallel tunnels.
pub const TUNNELS_MAX: u64 = 8;

/// An agent's configuration, checked.
#[derive(Debug, Clone, Serialize)]
pub struct AgentConfig {
    /// Holds the private key, the certificate and the group's log. Default [`DATA_DIR_DEFAULT`].
    pub data_dir: PathBuf,
    /// At least one; tunnels are spread over them.
    pub gateways: Vec<GatewayUrl>,
    /// PEM file with the root certificates for the gateways. Default: the system's.
    pub ca: Option<PathBuf>,
    /// PEM files with further root certificates, for proxies that inspect the TLS between agent and gateway.
    /// Default: none.
    pub extra_ca: Vec<PathBuf>,
    /// How the agent reaches gateways, and nothing else. Default: as the environment says, else directly.
    #[serde(rename = "proxy")]
    pub way: Way,
    /// The file from which [`SecretsConfig::site_key`] was loaded at startup. Default: none.
    pub site_key: Option<PathBuf>,
    /// Needed by the first start only.
    pub token: Option<Token>,
    /// The agent's name for people. Default: the host's name.
    pub name: String,
    /// Where the group's other members connect. Default [`PEER_LISTEN_DEFAULT`]; port 0 picks one and keeps
    /// it.
    pub peer_listen: SocketAddr,
    /// The `host:port` that the agent announces to other members. Default: the listen address, or if that is
    /// unspecified, the address of the interface towards the gateway.
    pub peer_advertise: Option<Target>,
    /// Where the binary serves metrics. Default: nowhere.
    pub metrics: Option<SocketAddr>,
    /// The address that the binary bound for `metrics`, with the actual port. The agent refuses it as a target.
    #[serde(skip)]
    pub metrics_bound: Option<SocketAddr>,
    /// Parallel tunnels, 1 to [`TUNNELS_MAX`]. Default 2.
    pub tunnels: usize,
    /// Worker threads of the process. Default: as suits the machine.
    pub threads: Option<Threads>,
    /// How long sessions wait for another tunnel when theirs breaks; zero resets them at once. Default 30 s.
    #[serde(serialize_with = "config_dump::duration")]
    pub resume_timeout: Duration,
    /// Leaves all TLS records to rustls, instead of using Warren's record layer on tunnels.
    pub rustls_only: bool,
    /// Timing of the group's log. Default `lan`.
    #[serde(serialize_with = "serialize_profile")]
    pub raft_profile: Profile,
    /// Most sessions at once; further ones are refused as busy. Default 16,384.
    #[serde(rename = "limits.sessions")]
    pub sessions_max: usize,
    /// Most dials at once; further ones are refused as busy. Default 1,024.
    #[serde(rename = "limits.pending_dials")]
    pub pending_dials_max: usize,
    /// The resource of the quick start, put into the group's config once this agent is a member.
    pub app: Option<App>,
    /// Where spans of sessions are exported, and for how many sessions. Default: nowhere.
    pub otlp: Otlp,
    /// Where a stopping agent asks whether to leave its group. Default: nowhere, the agent stays.
    pub kubernetes: Option<Kubernetes>,
    /// Default: text.
    #[serde(rename = "log.format")]
    pub log_format: LogFormat,
    #[serde(flatten)]
    pub live: Live,
    #[serde(skip)]
    source: Source,
}

/// The part that may change while the agent runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Live {
    /// Destinations that this site never allows, or the only ones that it allows, whatever the group's config
    /// says. Default: all are allowed, except addresses where clouds provide credentials. Only the allow list
    /// opens those.
    #[serde(serialize_with = "serialize_egress")]
    pub egress: Rules,
    /// Where the group's other members may be dialled. Default: everywhere that the veto allows.
    #[serde(rename = "egress.peers")]
    pub peers: Vec<Pattern>,
    /// How long a drain waits for sessions. Default 30 s.
    #[serde(serialize_with = "config_dump::duration")]
    pub drain_timeout: Duration,
    /// How long one dial may take. Default 5 s.
    #[serde(serialize_with = "config_dump::duration")]
    pub dial_timeout: Duration,
    /// Time between two probes of a resource. Default 10 s.
    #[serde(rename = "health_check.interval", serialize_with = "config_dump::duration")]
    pub probe_interval: Duration,
    /// How long one probe may take. Default 3 s.
    #[serde(rename = "health_check.timeout", serialize_with = "config_dump::duration")]
    pub probe_timeout: Duration,
    /// How long an idle session's target may leave everything unanswered before it counts as gone. Default
    /// [`warren_net::keepalive::GONE_AFTER`].
    #[serde(serialize_with = "config_dump::duration")]
    pub dead_peer_timeout: Duration,
    #[serde(flatten, serialize_with = "secrets::serialize")]
    pub secrets: Arc<SecretsConfig>,
    /// Programs that callers may run, by the name of their set.
    #[serde(serialize_with = "commands::serialize")]
    pub commands: BTreeMap<Name, CommandSet>,
    /// Folders that callers may use.
    #[serde(serialize_with = "folders::serialize")]
    pub folders: BTreeMap<Name, Folder>,
    /// Log filter such as `info` or `warren_agent=debug`; the binary applies it.
    #[serde(rename = "log.filter", serialize_with = "serialize_log_filter")]
    pub log: Option<String>,
    /// Whether gateways may read the last lines of the log. Default: yes.
    pub remote_logs: bool,
    /// Who may see the agent's own page, at the address of its metrics.
    pub status_page: StatusPage,
}

impl Live {
    /// Returns a function that reads the current secret settings from `live`.
    pub(crate) fn secrets_reader(
        live: watch::Receiver<Arc<Self>>,
    ) -> impl Fn() -> Arc<SecretsConfig> + Clone + Send + Sync {
        move || live.borrow().secrets.clone()
    }
}

impl Default for Live {
    fn default() -> Self {
        Self {
            egress: Rules::default(),
            peers: Vec::new(),
            drain_timeout: Duration::from_secs(30),
            dial_timeout: Duration::from_secs(5),
            probe_interval: Duration::from_secs(10),
            probe_timeout: Duration::from_secs(3),
            dead_peer_timeout: warren_net::keepalive::GONE_AFTER,
            secrets: Arc::default(),
            commands: BTreeMap::new(),
            folders: BTreeMap::new(),
            log: None,
            remote_logs: true,
            status_page: StatusPage::Off,
        }
    }
}

/// One resource declared by the agent itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct App {
    pub name: Name,
    pub target: Target,
}

serialize_as!(App, |app| json!({"host": app.target.host(), "port": app.target.port()}));

impl App {
    pub(crate) fn resource(&self) -> Resource {
        Resource::new(self.target.clone())
    }
}

/// Settings that override the file: flags, then environment variables. Texts are checked together with the
/// file's, so that all mistakes are reported at once.
#[derive(Debug, Clone, Default)]
pub struct Overrides {
    pub data_dir: Option<PathBuf>,
    /// `--gateway` (several) or `WARREN_URL`.
    pub gateways: Vec<String>,
    pub ca: Option<PathBuf>,
    /// `--site-key` or `WARREN_SITE_KEY`.
    pub site_key: Option<PathBuf>,
    /// `--token` or `REGISTRATION_JWT`.
    pub token: Option<Token>,
    /// `--name` or `NAME`; also names the quick start's resource.
    pub name: Option<String>,
    pub peer_listen: Option<String>,
    pub peer_advertise: Option<String>,
    pub metrics: Option<String>,
    pub tunnels: Option<String>,
    pub threads: Option<String>,
    pub raft_profile: Option<String>,
    pub drain_timeout: Option<String>,
    pub log: Option<String>,
    pub log_format: Option<String>,
    /// `--proxy` or `WARREN_PROXY`.
    pub proxy: Option<ProxyUrl>,
    /// `HTTPS_PROXY` or a similar variable; used if nothing else names a proxy.
    pub environment_proxy: Option<ProxyUrl>,
    /// `NO_PROXY`, for `environment_proxy`.
    pub environment_no_proxy: Option<String>,
    /// `APP_HOST`.
    pub app_host: Option<String>,
    /// `APP_PORT`.
    pub app_port: Option<String>,
    pub otlp: OtlpOverrides,
    /// `--pod` or `WARREN_POD`.
    pub pod: Option<String>,
    /// `KUBERNETES_SERVICE_HOST`, which every pod has.
    pub kubernetes_host: Option<String>,
    /// `KUBERNETES_SERVICE_PORT`.
    pub kubernetes_port: Option<String>,
}

/// The result of a reload.
#[derive(Debug)]
pub struct Reload {
    pub live: Live,
    /// Keys that differ from the running config and take effect only at the next start.
    pub needs_restart: Vec<&'static str>,
}

impl AgentConfig {
    /// Reads `file`, if there is one, and applies `overrides`.
    pub fn load(file: Option<&Path>, overrides: Overrides) -> Result<Self, ConfigError> {
        read::load(Source { file: file.map(Path::to_owned), overrides }, None)
    }

    /// Reads the same file with the same overrides again.
    pub fn reload(&self) -> Result<Reload, ConfigError> {
        let newer = read::load(self.source.clone(), Some(self))?;
        let needs_restart = self.fixed_differences(&newer);
        Ok(Reload { live: newer.live, needs_restart })
    }

    /// The effective configuration as YAML that [`Self::load`] can read. It leaves out a token, a proxy's
    /// password and values of headers, but not the names of their files.
    pub fn dump(&self) -> String {
        config_dump::to_yaml(self)
    }

    fn fixed_differences(&self, newer: &Self) -> Vec<&'static str> {
        let differs = [
            ("data_dir", self.data_dir != newer.data_dir),
            ("gateways", self.gateways != newer.gateways),
            ("ca", self.ca != newer.ca),
            ("extra_ca", self.extra_ca != newer.extra_ca),
            ("proxy", self.way != newer.way),
            ("name", self.name != newer.name),
            ("peer_listen", self.peer_listen != newer.peer_listen),
            ("peer_advertise", self.peer_advertise != newer.peer_advertise),
            ("metrics", self.metrics != newer.metrics),
            ("tunnels", self.tunnels != newer.tunnels),
            ("threads", self.threads != newer.threads),
            ("rustls_only", self.rustls_only != newer.rustls_only),
            ("resume_timeout", self.resume_timeout != newer.resume_timeout),
            ("raft_profile", self.raft_profile != newer.raft_profile),
            ("limits.sessions", self.sessions_max != newer.sessions_max),
            ("limits.pending_dials", self.pending_dials_max != newer.pending_dials_max),
            ("log.format", self.log_format != newer.log_format),
            ("app", self.app != newer.app),
            ("otlp", self.otlp != newer.otlp),
            ("kubernetes", self.kubernetes != newer.kubernetes),
        ];
        differs.into_iter().filter(|(_, differs)| *differs).map(|(key, _)| key).collect()
    }
}

/// Where a config came from, to read it again.
#[derive(Debug, Clone)]
struct Source {
    file: Option<PathBuf>,
    overrides: Overrides,
}

/// The address of a gateway: `https://host` or `https://host:port`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GatewayUrl {
    target: Target,
}

#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("invalid gateway URL `{0}`: expected https://HOST or https://HOST:PORT")]
pub struct GatewayUrlError(String);

impl GatewayUrl {
    pub fn host(&self) -> &str {
        self.target.host()
    }

    pub fn port(&self) -> u16 {
        self.target.port()
    }
}

serialize_as!(GatewayUrl, |url| url.to_string());

impl FromStr for GatewayUrl {
    type Err = GatewayUrlError;

    fn from_str(text: &str) -> Result<Self, GatewayUrlError> {
        const HTTPS: u16 = 443;
        let refused = || GatewayUrlError(text.to_owned());
        let place = text.strip_prefix("https://").ok_or_else(refused)?;
        let place = place.strip_suffix('/').unwrap_or(place);
        let bare = place.trim_start_matches('[').trim_end_matches(']');
        let target = place.parse().or_else(|_| Target::new(bare, HTTPS)).map_err(|_| refused())?;
        Ok(Self { target })
    }
}

impl fmt::Display for GatewayUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "https://{}", self.target)
    }
}

/// A registration token, or `@FILE` that holds one. Never shown.
#[derive(Clone, PartialEq, Eq)]
pub struct Token(String);

impl Token {
    /// The file that holds the token, if it was given as one.
    pub fn file(&self) -> Option<&Path> {
        self.0.strip_prefix('@').map(Path::new)
    }

    /// The token itself. Only this reads the file, which may be gone once the agent is enrolled.
    pub fn read(&self) -> std::io::Result<String> {
        match self.file() {
            Some(path) => Ok(std::fs::read_to_string(path)?.trim().to_owned()),
            None if Path::new(&self.0).is_file() => {
                let told = format!("`{0}` is a file; use @{0} to read the token from it", self.0);
                Err(std::io::Error::other(told))
            }
            None => Ok(self.0.trim().to_owned()),
        }
    }
}

// An inline token is a secret, so it is serialized as null.
serialize_as!(Token, |token| token.file().map(|path| format!("@{}", path.display())));

impl From<String> for Token {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl FromStr for Token {
    type Err = std::convert::Infallible;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(Self(text.to_owned()))
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.file() {
            Some(path) => write!(f, "Token(@{})", path.display()),
            None => f.write_str("Token(…)"),
        }
    }
}

fn serialize_profile<S: Serializer>(profile: &Profile, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(profile.as_str())
}

/// Unlike the `Serialize` implementation of [`Rules`], includes empty lists.
fn serialize_egress<S: Serializer>(rules: &Rules, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map([("allow", &rules.allow), ("deny", &rules.deny)])
}

fn serialize_log_filter<S: Serializer>(filter: &Option<String>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(filter.as_deref().unwrap_or("info"))
}
