//! The agent's configuration: one file, overridden by flags and environment variables.
//!
//! The agent validates all settings at startup and reports all errors together. [`ReloadableConfig`] holds
//! the settings that can change at run time, which [`AgentConfig::reload`] reads again.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    str::FromStr,
    sync::Arc,
    time::Duration,
};

use serde::{Deserialize, Serialize, Serializer};
use serde_json::json;
use thiserror::Error;
use tokio::sync::watch;
use warren_core::{
    bandwidth::BandwidthLimit,
    config::{AgentAttributes, AgentLabel, QuickStartDeclaration},
    config_dump,
    config_reader::ConfigError,
    destination::{DestinationPattern, EgressRules, Target},
    id::Name,
    log_format::LogFormat,
    serialize_as,
    threads::ThreadCount,
    trace::{OtlpConfig, OtlpOverrides},
};
use warren_exec::CommandSet;
use warren_files::FolderConfig;
use warren_group::RaftProfile;
use warren_identity::CaFingerprint;
use warren_net::{
    kubernetes::{ConfigMapName, KubernetesApi},
    text_file,
};
use warren_secrets::SecretsConfig;

mod ca_file;
mod commands;
mod folders;
mod kubernetes_section;
mod protected_paths;
mod proxy;
mod read;
mod secrets;
mod status_page_access;
#[cfg(test)]
mod tests;
mod vault;

pub use kubernetes_section::{KubernetesConfig, PodName, PodNameError};
pub use proxy::{ProxySettings, ProxyUrl};
pub use status_page_access::StatusPageAccess;

/// Default data directory, which holds the agent's identity and its Raft log.
#[cfg(unix)]
pub const DEFAULT_DATA_DIR: &str = "/var/lib/warren/agent";
#[cfg(windows)]
pub const DEFAULT_DATA_DIR: &str = r"C:\ProgramData\Warren\agent";
/// Default port for connections from peers.
pub const DEFAULT_PEER_PORT: u16 = 7_400;
/// The address that an agent without a peer port advertises. It never resolves (RFC 6761, section 6.4).
pub const RELAY_ONLY_ADDRESS: &str = "relay.invalid:1";
/// Maximum number of parallel tunnels.
pub const MAX_TUNNELS: u64 = 8;

/// An agent's validated configuration.
#[derive(Debug, Clone, Serialize)]
pub struct AgentConfig {
    /// Holds the private key, the certificate and the Raft log. Default: [`DEFAULT_DATA_DIR`].
    pub data_dir: PathBuf,
    /// The gateways to connect to (at least one). Tunnels are spread across them.
    pub gateways: Vec<GatewayUrl>,
    /// Whether to ignore the URLs that gateways advertise. Default: `false`.
    pub pin_gateways: bool,
    /// PEM file with the CA certificates that verify gateways. Default: `ca_config_map`, `ca_fingerprint`, the
    /// fingerprint in the registration token, or else the system's CA store.
    pub ca: Option<PathBuf>,
    /// The fingerprint of the CA certificate to trust for enrollment.
    pub ca_fingerprint: Option<CaFingerprint>,
    /// The ConfigMap that has the CA certificates to trust for enrollment.
    pub ca_config_map: Option<ConfigMapName>,
    /// The API server of the cluster that the agent runs in, if any.
    #[serde(skip)]
    pub kubernetes_api: Option<KubernetesApi>,
    /// PEM files with the CA certificates of proxies and load balancers. Default: none.
    pub extra_ca: Vec<PathBuf>,
    /// The outbound proxy, used only for gateway connections. Default: taken from the environment, or none.
    pub proxy: ProxySettings,
    /// The file from which [`SecretsConfig::site_key`] was loaded at startup. Default: none.
    pub site_key: Option<PathBuf>,
    /// The registration token, needed for enrollment.
    pub token: Option<RegistrationToken>,
    /// The agent's display name. Default: the hostname.
    pub name: String,
    /// The labels by which resources can select this agent. Default: none.
    pub labels: BTreeSet<AgentLabel>,
    /// Listen address for peers. With port 0, the agent picks a port and reuses it on later starts. `None`
    /// (`off`) leaves only the relay. Default: [`DEFAULT_PEER_PORT`] on every IPv4 and IPv6 address.
    #[serde(serialize_with = "serialize_peer_listen")]
    pub peer_listen: Option<SocketAddr>,
    /// Whether traffic to and from peers may fall back to a gateway's relay. Default: `true`.
    pub peer_relay: bool,
    /// The `host:port` advertised to peers. Default: the listen address or, if that is unspecified, the
    /// address of the interface that routes to the gateway.
    pub peer_advertise: Option<Target>,
    /// Listen address for metrics. Default: disabled.
    pub metrics: Option<SocketAddr>,
    /// The address on which the metrics server actually listens. The agent refuses to connect to it as a
    /// target.
    #[serde(skip)]
    pub metrics_bound: Option<SocketAddr>,
    /// Number of parallel tunnels, from 1 to [`MAX_TUNNELS`]. Default: one for each gateway URL, and at least 2.
    pub tunnels: usize,
    /// The number of tunnels up to which the agent adds one for each URL that it learns.
    #[serde(skip)]
    pub(crate) max_tunnels: usize,
    /// Number of worker threads. Default: based on the number of CPUs.
    pub threads: Option<ThreadCount>,
    /// How long sessions wait to resume on another tunnel after theirs breaks. Zero resets them immediately.
    /// Default: 30 s.
    #[serde(serialize_with = "config_dump::duration")]
    pub resume_timeout: Duration,
    /// Selects BBR congestion control for tunnels where the kernel allows it. Default: `true`.
    pub bbr: bool,
    /// The Raft timing profile. Default: `lan`.
    #[serde(serialize_with = "serialize_profile")]
    pub raft_profile: RaftProfile,
    /// Maximum number of concurrent sessions. Further sessions are rejected as busy. Default: 16,384.
    #[serde(rename = "limits.sessions")]
    pub max_sessions: usize,
    /// The quick-start resource, which the agent adds to the group's config after joining.
    pub app: Option<QuickStartResource>,
    /// The OTLP collector and sampling ratio for session traces. Default: disabled.
    pub otlp: OtlpConfig,
    /// Lets a stopping agent detect a StatefulSet scale-down and leave its group. Default: disabled.
    pub kubernetes: Option<KubernetesConfig>,
    /// The format of log lines. Default: text.
    #[serde(rename = "log.format")]
    pub log_format: LogFormat,
    #[serde(flatten)]
    pub reloadable: ReloadableConfig,
    #[serde(skip)]
    source: ConfigSource,
}

/// The settings that a reload can change without a restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ReloadableConfig {
    /// The site's egress policy, which applies whatever the group's config says. By default, everything is
    /// allowed except cloud metadata endpoints, which only the allow list can open.
    #[serde(serialize_with = "serialize_egress")]
    pub egress: EgressRules,
    /// Addresses at which peers may be dialed. Default: whatever the egress policy allows.
    #[serde(rename = "egress.peers", skip_serializing_if = "Vec::is_empty")]
    pub allowed_peers: Vec<DestinationPattern>,
    /// How long a drain waits for sessions to finish. Default: 30 s.
    #[serde(serialize_with = "config_dump::duration")]
    pub drain_timeout: Duration,
    /// Timeout for connecting to a target. Default: 5 s.
    #[serde(serialize_with = "config_dump::duration")]
    pub dial_timeout: Duration,
    /// The limit on this agent's sessions, which applies whatever the group's config says. Default: none.
    #[serde(rename = "limits.bandwidth")]
    pub bandwidth: BandwidthLimit,
    /// The local addresses of connections to targets, at most one per address family. Default: chosen by the
    /// operating system.
    #[serde(rename = "source_address")]
    pub source_addresses: Vec<IpAddr>,
    /// Interval between health checks of a resource. Default: 10 s.
    #[serde(rename = "health_check.interval", serialize_with = "config_dump::duration")]
    pub probe_interval: Duration,
    /// Timeout for one health check. Default: 3 s.
    #[serde(rename = "health_check.timeout", serialize_with = "config_dump::duration")]
    pub probe_timeout: Duration,
    /// How long the target of an idle session may ignore TCP keepalives before the connection is considered
    /// dead. Default: [`warren_net::keepalive::DEFAULT_DEAD_PEER_TIMEOUT`].
    #[serde(serialize_with = "config_dump::duration")]
    pub dead_peer_timeout: Duration,
    #[serde(flatten, serialize_with = "secrets::serialize")]
    pub secrets: Arc<SecretsConfig>,
    /// The command sets that callers may run, by name.
    #[serde(serialize_with = "commands::serialize")]
    pub commands: BTreeMap<Name, CommandSet>,
    /// The folders that callers may access, by name.
    #[serde(serialize_with = "folders::serialize")]
    pub folders: BTreeMap<Name, FolderConfig>,
    /// Log filter such as `info` or `warren_agent=debug`; the binary applies it.
    #[serde(rename = "log.filter", serialize_with = "serialize_log_filter")]
    pub log_filter: Option<String>,
    /// Whether gateways may read the agent's recent log lines. Default: true.
    pub remote_logs: bool,
    /// Who may view the agent's status page, which is served at the metrics address.
    pub status_page: StatusPageAccess,
}

impl ReloadableConfig {
    /// Returns a function that reads the current secret settings from `live`.
    pub(crate) fn secrets_reader(
        live: watch::Receiver<Arc<Self>>,
    ) -> impl Fn() -> Arc<SecretsConfig> + Clone + Send + Sync {
        move || live.borrow().secrets.clone()
    }
}

impl Default for ReloadableConfig {
    fn default() -> Self {
        Self {
            egress: EgressRules::default(),
            allowed_peers: Vec::new(),
            drain_timeout: Duration::from_secs(30),
            dial_timeout: Duration::from_secs(5),
            bandwidth: BandwidthLimit::default(),
            source_addresses: Vec::new(),
            probe_interval: Duration::from_secs(10),
            probe_timeout: Duration::from_secs(3),
            dead_peer_timeout: warren_net::keepalive::DEFAULT_DEAD_PEER_TIMEOUT,
            secrets: Arc::default(),
            commands: BTreeMap::new(),
            folders: BTreeMap::new(),
            log_filter: None,
            remote_logs: true,
            status_page: StatusPageAccess::Off,
        }
    }
}

/// The quick-start resource: a single resource that the agent adds to its group, with the target given by
/// `APP_HOST` and `APP_PORT`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuickStartResource {
    pub name: Name,
    pub target: Target,
}

serialize_as!(QuickStartResource, |app| json!({"host": app.target.host(), "port": app.target.port()}));

/// Flags and environment variables that override the config file. They are kept as unparsed text and
/// validated together with the file, so that all errors are reported at once.
#[derive(Debug, Clone, Default)]
pub struct ConfigOverrides {
    pub data_dir: Option<PathBuf>,
    /// The gateway URLs, from `--gateway` or `WARREN_URL`.
    pub gateways: Vec<String>,
    /// Pins the gateway URLs, from `--pin-gateways` or `WARREN_PIN_GATEWAYS`.
    pub pin_gateways: bool,
    pub ca: Option<PathBuf>,
    pub ca_fingerprint: Option<String>,
    pub ca_config_map: Option<String>,
    /// The site key, from `--site-key` or `WARREN_SITE_KEY`.
    pub site_key: Option<SiteKeyArgument>,
    /// The registration token, from `--token` or `REGISTRATION_JWT`.
    pub token: Option<RegistrationToken>,
    /// The agent's name, from `--name` or `NAME`. It is also the name of the quick-start resource.
    pub name: Option<String>,
    /// Labels as `key=value`, from `--label` or `WARREN_LABELS`. They replace the file's labels.
    pub labels: Vec<String>,
    /// The source addresses, from `--source-address` or `WARREN_SOURCE_ADDRESS`.
    pub source_addresses: Vec<String>,
    /// The allowed destinations, from `--egress-allow` or `WARREN_EGRESS_ALLOW`. They replace the file's allow list.
    pub egress_allow: Vec<String>,
    /// Makes a config without an egress policy an error. The container image sets this.
    pub require_egress_policy: bool,
    pub peer_listen: Option<String>,
    pub peer_advertise: Option<String>,
    /// Turns the relay off, from `--no-peer-relay` or `WARREN_NO_PEER_RELAY`.
    pub no_peer_relay: bool,
    pub metrics: Option<String>,
    pub tunnels: Option<String>,
    pub threads: Option<String>,
    pub raft_profile: Option<String>,
    pub drain_timeout: Option<String>,
    pub log: Option<String>,
    pub log_format: Option<String>,
    /// The outbound proxy, from `--proxy` or `WARREN_PROXY`.
    pub proxy: Option<ProxyUrl>,
    /// The proxy from `HTTPS_PROXY` or a similar variable. It is used only if no other proxy is configured.
    pub environment_proxy: Option<ProxyUrl>,
    /// The value of `NO_PROXY`, which lists the hosts that bypass `environment_proxy`.
    pub environment_no_proxy: Option<String>,
    /// The quick-start target's host, from `APP_HOST`.
    pub app_host: Option<String>,
    /// The quick-start target's port, from `APP_PORT`.
    pub app_port: Option<String>,
    pub otlp: OtlpOverrides,
    /// The name of the agent's Kubernetes pod, from `--pod` or `WARREN_POD`.
    pub pod: Option<String>,
    /// The API server's host, from `KUBERNETES_SERVICE_HOST`, which is set in every pod.
    pub kubernetes_host: Option<String>,
    /// The API server's port, from `KUBERNETES_SERVICE_PORT`.
    pub kubernetes_port: Option<String>,
}

/// The path of a site key file or, if it starts with `wsk_`, the key itself.
#[derive(Clone)]
pub struct SiteKeyArgument(PathBuf);

impl SiteKeyArgument {
    /// Returns the key's text, unless it is in a file.
    pub fn inline(&self) -> Option<&str> {
        self.0.to_str().filter(|text| text.starts_with(warren_identity::SiteKey::PREFIX))
    }

    /// Returns the path of the key's file, unless it is given inline.
    pub fn file(&self) -> Option<&Path> {
        self.inline().is_none().then_some(&*self.0)
    }
}

impl From<std::ffi::OsString> for SiteKeyArgument {
    fn from(text: std::ffi::OsString) -> Self {
        Self(text.into())
    }
}

impl fmt::Debug for SiteKeyArgument {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SiteKeyArgument").field("file", &self.file()).finish_non_exhaustive()
    }
}

fn serialize_peer_listen<S: Serializer>(
    address: &Option<SocketAddr>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    match address {
        Some(address) => serializer.collect_str(address),
        None => serializer.serialize_str("off"),
    }
}

/// The result of [`AgentConfig::reload`].
#[derive(Debug)]
pub struct ReloadResult {
    pub reloadable: ReloadableConfig,
    /// Keys that differ from the running config and take effect only at the next start.
    pub needs_restart: Vec<&'static str>,
}

impl AgentConfig {
    /// Reads `file`, if there is one, and applies `overrides`.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read or any setting is invalid. The error lists every problem.
    pub fn load(file: Option<&Path>, overrides: ConfigOverrides) -> Result<Self, ConfigError> {
        read::load(ConfigSource { file: file.map(Path::to_owned), overrides }, None)
    }

    /// Reads the same file with the same overrides again.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::load`].
    pub fn reload(&self) -> Result<ReloadResult, ConfigError> {
        let reloaded = read::load(self.source.clone(), Some(self))?;
        let needs_restart = self.keys_needing_restart(&reloaded);
        Ok(ReloadResult { reloadable: reloaded.reloadable, needs_restart })
    }

    /// Returns the effective configuration as YAML that [`Self::load`] can read. The token, the proxy
    /// password and header values are omitted, but paths of files that hold them are included.
    pub fn dump(&self) -> String {
        config_dump::to_yaml(self)
    }

    /// Returns what the agent declares about itself to its group.
    pub(crate) fn attributes(&self) -> AgentAttributes {
        let quick_start =
            self.app.clone().map(|app| QuickStartDeclaration { resource: app.name, target: app.target });
        AgentAttributes { labels: self.labels.clone(), quick_start }
    }

    fn keys_needing_restart(&self, reloaded: &Self) -> Vec<&'static str> {
        let differs = [
            ("data_dir", self.data_dir != reloaded.data_dir),
            ("gateways", self.gateways != reloaded.gateways),
            ("pin_gateways", self.pin_gateways != reloaded.pin_gateways),
            ("ca", self.ca != reloaded.ca),
            ("extra_ca", self.extra_ca != reloaded.extra_ca),
            ("proxy", self.proxy != reloaded.proxy),
            ("name", self.name != reloaded.name),
            ("labels", self.labels != reloaded.labels),
            ("peer_listen", self.peer_listen != reloaded.peer_listen),
            ("peer_relay", self.peer_relay != reloaded.peer_relay),
            ("peer_advertise", self.peer_advertise != reloaded.peer_advertise),
            ("metrics", self.metrics != reloaded.metrics),
            ("tunnels", self.tunnels != reloaded.tunnels),
            ("threads", self.threads != reloaded.threads),
            ("bbr", self.bbr != reloaded.bbr),
            ("resume_timeout", self.resume_timeout != reloaded.resume_timeout),
            ("raft_profile", self.raft_profile != reloaded.raft_profile),
            ("limits.sessions", self.max_sessions != reloaded.max_sessions),
            ("log.format", self.log_format != reloaded.log_format),
            ("app", self.app != reloaded.app),
            ("otlp", self.otlp != reloaded.otlp),
            ("kubernetes", self.kubernetes != reloaded.kubernetes),
        ];
        differs.into_iter().filter(|(_, differs)| *differs).map(|(key, _)| key).collect()
    }
}

/// The file and overrides from which a config was loaded, kept for reloading.
#[derive(Debug, Clone)]
struct ConfigSource {
    file: Option<PathBuf>,
    overrides: ConfigOverrides,
}

/// The address of a gateway: `https://host` or `https://host:port`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct GatewayUrl {
    target: Target,
    is_websocket: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error(
    "invalid gateway URL `{0}`: expected https://HOST or https://HOST:PORT (wss:// for the WebSocket transport)"
)]
pub struct GatewayUrlError(String);

impl GatewayUrl {
    pub fn host(&self) -> &str {
        self.target.host()
    }

    pub fn port(&self) -> u16 {
        self.target.port()
    }

    /// Whether the scheme is `wss`, which carries mTLS inside a WebSocket.
    pub fn is_websocket(&self) -> bool {
        self.is_websocket
    }

    pub(crate) fn target(&self) -> &Target {
        &self.target
    }

    pub(crate) fn into_websocket(self) -> Self {
        Self { is_websocket: true, ..self }
    }
}

impl TryFrom<String> for GatewayUrl {
    type Error = GatewayUrlError;

    fn try_from(text: String) -> Result<Self, GatewayUrlError> {
        text.parse()
    }
}

serialize_as!(GatewayUrl, |url| url.to_string());

impl FromStr for GatewayUrl {
    type Err = GatewayUrlError;

    fn from_str(text: &str) -> Result<Self, GatewayUrlError> {
        const HTTPS: u16 = 443;
        let invalid = || GatewayUrlError(text.to_owned());
        let (scheme, authority) = text.split_once("://").ok_or_else(invalid)?;
        let is_websocket = match scheme {
            "https" => false,
            "wss" => true,
            _ => return Err(invalid()),
        };
        let authority = authority.strip_suffix('/').unwrap_or(authority);
        let bare = authority.trim_start_matches('[').trim_end_matches(']');
        let target = authority.parse().or_else(|_| Target::new(bare, HTTPS)).map_err(|_| invalid())?;
        Ok(Self { target, is_websocket })
    }
}

impl fmt::Display for GatewayUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", if self.is_websocket { "wss" } else { "https" }, self.target)
    }
}

/// A registration token, or `@FILE` to read it from a file. Redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct RegistrationToken(String);

impl RegistrationToken {
    /// Returns the file's path if the token was given as `@FILE`.
    pub fn file(&self) -> Option<&Path> {
        self.0.strip_prefix('@').map(Path::new)
    }

    /// Returns the group that the text of a token is for, without verifying it. A ServiceAccount token names none.
    pub fn claimed_group(text: &str) -> Option<warren_core::id::GroupId> {
        crate::enroll::decode_claims(text)?["sub"].as_str()?.parse().ok()
    }

    /// Returns the token, reading its file if it was given as `@FILE`. The file is not read earlier, because
    /// an enrolled agent may no longer have it.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read, or if the value is a file's path without the `@` prefix.
    pub fn read(&self) -> std::io::Result<String> {
        match self.file() {
            Some(path) => Ok(text_file::read(path)?.trim().to_owned()),
            None if Path::new(&self.0).is_file() => {
                let message = format!("`{0}` is a file; use @{0} to read the token from it", self.0);
                Err(std::io::Error::other(message))
            }
            None => Ok(self.0.trim().to_owned()),
        }
    }
}

// An inline token is a secret, so it is serialized as null.
serialize_as!(RegistrationToken, |token| token.file().map(|path| format!("@{}", path.display())));

impl From<String> for RegistrationToken {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl FromStr for RegistrationToken {
    type Err = std::convert::Infallible;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(Self(text.to_owned()))
    }
}

impl fmt::Debug for RegistrationToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.file() {
            Some(path) => write!(f, "Token(@{})", path.display()),
            None => f.write_str("Token(…)"),
        }
    }
}

fn serialize_profile<S: Serializer>(profile: &RaftProfile, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(profile.as_str())
}

/// Serializes the rules including an empty deny list, so that the dump always has an `egress` section.
fn serialize_egress<S: Serializer>(rules: &EgressRules, serializer: S) -> Result<S::Ok, S::Error> {
    let allow = (!rules.allow.is_empty()).then_some(("allow", &rules.allow));
    serializer.collect_map(allow.into_iter().chain([("deny", &rules.deny)]))
}

fn serialize_log_filter<S: Serializer>(filter: &Option<String>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(filter.as_deref().unwrap_or("info"))
}
