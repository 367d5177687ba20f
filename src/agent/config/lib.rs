//! The agent's configuration: one file, overridden by flags and environment variables.
//!
//! The agent validates all settings at startup. [`ReloadableConfig`] holds the settings that can
//! change at run time, which [`AgentConfig::reload`] reads again. Each key is declared once, in one
//! of these two or in a section that they name. See [`warren_core::settings::config_schema`].

#![allow(clippy::disallowed_methods, reason = "blocking API")]

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
    str::FromStr,
    sync::Arc,
    time::Duration,
};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use smart_default::SmartDefault;
use thiserror::Error;
use tokio::sync::watch;
use warren_core::{
    bandwidth::BandwidthLimit,
    config::{AgentAttributes, AgentLabel, MAX_LABELS, QuickStartDeclaration},
    id::Name,
    net::{
        destination::{DestinationPattern, EgressRules, Target},
        server_url::ServerUrl,
    },
    settings::{
        config_reader::{ConfigError, KeyOverrides, keys_of},
        config_schema::{
            self, AnyDuration, ByteSize, DAY, DurationRange, HOUR, IntegerRange, SECOND,
        },
        log_format::LogConfig,
        threads::{ThreadCount, ThreadCountSchema},
    },
    text_value,
};
use warren_exec::CommandSet;
use warren_files::FolderConfig;
use warren_fs::text_file;
use warren_group::RaftProfile;
use warren_identity::CaFingerprint;
use warren_net::kubernetes::{ConfigMapName, KubernetesApi};
use warren_secrets::{SecretsConfig, VaultConfig};

pub mod approved_targets;
mod commands;
mod folders;
mod installed_agent;
mod kubernetes_section;
mod protected_paths;
mod proxy;
mod read;
pub mod release_key;
mod secrets;
#[cfg(test)]
mod tests;
pub mod token_claims;

pub use installed_agent::InstalledAgent;
pub use kubernetes_section::{KubernetesConfig, PodName, PodNameError};
pub use proxy::{ProxySettings, ProxyUrl};

/// Default data directory, which holds the agent's identity and its Raft log.
#[cfg(unix)]
pub const DEFAULT_DATA_DIR: &str = "/var/lib/warren/agent";
#[cfg(windows)]
pub const DEFAULT_DATA_DIR: &str = r"C:\ProgramData\Warren\agent";
/// Default port for connections from peers.
pub const DEFAULT_PEER_PORT: u16 = 7_400;
/// Maximum number of parallel tunnels.
pub const MAX_TUNNELS: usize = 8;

/// An agent's validated configuration.
#[derive(Debug, Clone, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct AgentConfig {
    /// Directory for the agent's identity and Raft log. Created with mode 0700.
    #[default(DEFAULT_DATA_DIR.into())]
    #[schemars(extend("format" = "path"))]
    pub data_dir: PathBuf,
    /// List of gateway URLs, with `https://`, or `wss://` for the
    /// [WebSocket transport](../guides/load-balancers.md#terminate-tls-at-the-load-balancer).
    /// The agent distributes its tunnels across these gateways. Default: Required.
    pub gateways: Vec<GatewayUrl>,
    /// If `true`, the agent ignores the
    /// [URLs that gateways advertise](../guides/gateway-urls.md).
    pub pin_gateways: bool,
    /// CA certificate file for verifying the gateway. Default: The CA that the registration
    /// token identifies, or else the system trust store.
    #[schemars(extend("format" = "path"))]
    pub ca: Option<PathBuf>,
    /// If `ca` and `ca_config_map` are not set: the fingerprint of the gateway's CA
    /// certificate, as `sha256:HEX`. Needed only for enrollment.
    pub ca_fingerprint: Option<CaFingerprint>,
    /// If `ca` is not set: `NAMESPACE/NAME` of the ConfigMap in which a gateway in the
    /// [same cluster](../guides/service-accounts.md#start-the-agent) publishes its CA
    /// certificate. Needed only for enrollment.
    pub ca_config_map: Option<ConfigMapName>,
    /// CA certificate files for an `https://` proxy, or for the load balancer at a `wss://`
    /// URL. They never authenticate the gateway.
    #[schemars(extend("format" = "path"))]
    pub extra_ca: Vec<PathBuf>,
    #[schemars(extend("type" = ["object", "string"]))]
    pub proxy: ProxySettings,
    /// Registration token or [ServiceAccount token](../guides/service-accounts.md), or `@FILE`.
    /// Needed only for enrollment.
    #[schemars(extend("format" = "token"))]
    pub token: Option<RegistrationToken>,
    /// Name of the agent, with up to 63 ASCII characters. Capitals become lowercase, and
    /// characters other than letters, digits, `_` and `.` become `-`. Default: Host name.
    pub name: String,
    /// Up to 16 labels by which resources
    /// [select this agent](../guides/resources.md#choose-the-agents), as a mapping or as a list
    /// of `KEY=VALUE`. Keys and values follow the rules for resource names.
    #[schemars(extend("type" = ["object", "array"], "maxProperties" = MAX_LABELS))]
    #[schemars(extend("additionalProperties" = {"type": "string", "pattern": "^[a-z0-9][a-z0-9._-]{0,62}$"}))]
    pub labels: BTreeSet<AgentLabel>,
    /// Address on which to accept connections from other agents, or `off` to use only the
    /// gateway's relay. If the port is 0, the agent picks a free port and reuses it after a
    /// restart.
    #[default(PeerListen(Some((Ipv6Addr::UNSPECIFIED, DEFAULT_PEER_PORT).into())))]
    pub peer_listen: PeerListen,
    /// Whether traffic to and from other agents may fall back to the
    /// [gateway's relay](../guides/relay.md).
    #[default(true)]
    pub peer_relay: bool,
    /// `HOST:PORT` that other agents use to reach this agent. If `peer_listen` is a wildcard
    /// address, the default is the local address that the agent uses to reach the gateway, or
    /// the one on its default route if that is a loopback or link-local address. Default:
    /// Derived from `peer_listen`.
    pub peer_advertise: Option<Target>,
    /// Address for `/metrics`, `/livez`, `/readyz` and the status page.
    pub metrics: Option<SocketAddr>,
    /// Number of parallel tunnels. With more than two gateway URLs, configured or learned, the
    /// default is one for each.
    #[default(2)]
    #[serde(with = "IntegerRange::<1, { MAX_TUNNELS as u64 }>")]
    pub tunnels: usize,
    /// Number of worker threads. Default: Half of the CPUs.
    #[schemars(with = "ThreadCountSchema")]
    pub threads: Option<ThreadCount>,
    /// How long the sessions on a failed tunnel are kept open so that they can resume. `0s`
    /// disables resumption.
    #[default(Duration::from_secs(30))]
    #[serde(with = "AnyDuration")]
    pub resume_timeout: Duration,
    /// Select [BBR congestion control](../concepts/architecture.md#how-tunnels-use-the-link)
    /// for tunnels where the kernel allows it. `false` keeps the system default.
    #[default(true)]
    pub bbr: bool,
    /// Preset for Raft timeouts: `lan`, `wan` or `slow-disk`. Use the same value on every agent
    /// in the group.
    #[schemars(extend("enum" = ["lan", "wan", "slow-disk"]))]
    pub raft_profile: RaftProfile,
    pub limits: AgentLimits,
    pub log: LogConfig,
    pub audit_log: AuditLogConfig,
    #[serde(rename = "app")]
    app_section: Option<AppSection>,
    pub kubernetes: Option<KubernetesConfig>,
    #[serde(skip)]
    pub reloadable: ReloadableConfig,
    /// The quick-start resource, which the agent adds to the group's config after joining.
    #[serde(skip)]
    pub app: Option<QuickStartResource>,
    /// The API server of the cluster that the agent runs in, if any.
    #[serde(skip)]
    pub kubernetes_api: Option<KubernetesApi>,
    /// The address on which the metrics server actually listens. The agent refuses to connect
    /// to it as a target.
    #[serde(skip)]
    pub metrics_bound: Option<SocketAddr>,
    /// Why this installation cannot take managed updates. The binary sets it.
    #[serde(skip)]
    pub update_obstacle: Option<&'static str>,
    /// The number of tunnels up to which the agent adds one for each URL that it learns.
    #[serde(skip)]
    pub max_tunnels: usize,
    #[serde(skip)]
    source: ConfigSource,
}

/// The settings that a reload can change without a restart.
#[derive(Debug, Clone, PartialEq, Eq, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ReloadableConfig {
    /// How long open sessions can continue after `SIGTERM`.
    #[default(Duration::from_secs(30))]
    #[serde(with = "AnyDuration")]
    pub drain_timeout: Duration,
    /// Timeout for connecting to a target, excluding DNS resolution.
    #[default(Duration::from_secs(5))]
    #[serde(with = "DurationRange::<1, DAY>")]
    pub dial_timeout: Duration,
    /// How long an idle connection stays open after the target stops responding.
    #[default(Duration::from_mins(15))]
    #[serde(with = "DurationRange::<{ 30 * SECOND }, { 2 * HOUR }>")]
    pub dead_peer_timeout: Duration,
    /// [Local IP address](../guides/resources.md#use-one-source-address) of connections to
    /// targets, or a list with one address per family. Default: Chosen by the system.
    #[serde(rename = "source_address")]
    pub source_addresses: Vec<IpAddr>,
    pub health_check: HealthCheckConfig,
    #[serde(rename = "egress")]
    pub egress_section: EgressSection,
    /// File containing the [site key](../guides/secrets.md). Use the same key on every agent in
    /// the group. `--site-key` and `WARREN_SITE_KEY` also accept the key itself.
    #[serde(rename = "site_key")]
    #[schemars(extend("format" = "path"))]
    pub site_key_file: Option<PathBuf>,
    #[serde(rename = "secrets")]
    pub secret_sections: BTreeMap<Name, secrets::SecretSection>,
    pub vault: Option<VaultConfig>,
    #[serde(rename = "commands")]
    pub command_sections: BTreeMap<Name, BTreeMap<Name, commands::CommandSection>>,
    #[serde(rename = "folders")]
    pub folder_sections: BTreeMap<Name, folders::FolderSection>,
    /// Allow [compression](../guides/slow-links.md#compress-sessions) for the resources that enable it.
    #[default(true)]
    pub allow_compression: bool,
    /// Public keys of the vendor's releases. If set, the agent accepts
    /// [managed updates](../guides/updates.md) that one of them has signed.
    pub release_keys: Vec<release_key::ReleaseKey>,
    /// Allow operators to read the agent's log through the gateway.
    #[default(true)]
    pub remote_logs: bool,
    /// Who can view the [status page](../guides/logs.md#enable-the-agent-status-page): `off`, `local` (this host only)
    /// or `public`.
    pub status_page: StatusPageAccess,
    /// The site's egress policy, which applies whatever the group's config says. Cloud metadata
    /// endpoints need an entry of their own in the allow list.
    #[serde(skip)]
    pub egress: EgressRules,
    /// Where the allow list of `egress` comes from.
    #[serde(skip)]
    pub allow_list_source: AllowListSource,
    /// The addresses that this agent may use for other agents, if they differ from `egress`.
    #[serde(skip)]
    pub allowed_peers: Vec<DestinationPattern>,
    /// The value of `limits.bandwidth`.
    #[serde(skip)]
    pub bandwidth: BandwidthLimit,
    /// The value of `log.filter`.
    #[serde(skip)]
    pub log_filter: String,
    #[serde(skip)]
    pub secrets: Arc<SecretsConfig>,
    /// The command sets that callers may run, by name.
    #[serde(skip)]
    pub commands: BTreeMap<Name, CommandSet>,
    /// The folders that callers may access, by name.
    #[serde(skip)]
    pub folders: BTreeMap<Name, FolderConfig>,
}

#[derive(Debug, Clone, PartialEq, Eq, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct AgentLimits {
    /// Maximum concurrent sessions. Additional sessions are rejected as `busy`.
    #[default(16_384)]
    #[serde(with = "IntegerRange::<1, 1_000_000>")]
    pub sessions: usize,
    /// [Bandwidth limit](../guides/slow-links.md#limit-bandwidth) of this agent, such as `50Mbit` or
    /// `outbound=20Mbit,inbound=100Mbit`. The group's config cannot raise it.
    bandwidth: BandwidthLimit,
}

#[derive(Debug, Clone, PartialEq, Eq, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct AuditLogConfig {
    /// How long the [site's audit log](site-audit-log.md#retention) keeps each entry at least.
    #[default(Duration::from_hours(24))]
    #[serde(with = "DurationRange::<SECOND, { 365 * DAY }>")]
    pub min_age: Duration,
    /// Disk space for the audit log, at least `64MiB`. It sets
    /// [how many entries a day](site-audit-log.md#retention) the log can take.
    #[default(ByteSize(1 << 30))]
    pub max_size: ByteSize,
    /// Refuse the sessions, requests and health checks that the audit log cannot record.
    pub required: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct HealthCheckConfig {
    /// Default interval between health checks of a resource.
    #[default(Duration::from_secs(10))]
    #[serde(with = "DurationRange::<1, DAY>")]
    pub interval: Duration,
    /// Timeout for one health check.
    #[default(Duration::from_secs(3))]
    #[serde(with = "DurationRange::<1, DAY>")]
    pub timeout: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct EgressSection {
    /// The agent connects only to these destinations, or to all with `'*'`. See
    /// [egress policy](../guides/resources.md#set-an-egress-policy). Default: Required, except with
    /// `app` or a gateway on loopback.
    #[schemars(length(min = 1))]
    allow: Vec<DestinationPattern>,
    /// Destinations that the agent never connects to. Takes precedence over `egress.allow`.
    deny: Vec<DestinationPattern>,
    /// Addresses that this agent may use when it connects to other agents. If set,
    /// `egress.allow` and `egress.deny` do not apply to connections between agents.
    #[schemars(length(min = 1))]
    peers: Vec<DestinationPattern>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(
    deny_unknown_fields,
    expecting = "the application's `host` and `port` (or set APP_HOST and APP_PORT)"
)]
struct AppSection {
    /// Host name or IP address of an application to expose as a resource. The resource is named
    /// after the agent.
    host: String,
    /// Port of the application on `app.host`.
    #[serde(with = "IntegerRange::<1, { u16::MAX as u64 }>")]
    port: u16,
}

/// Where an agent's egress allow list comes from, which decides where `warren agent allow` adds to it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AllowListSource {
    #[default]
    ConfigFile,
    /// A flag, a variable or a default, followed by the [`approved_targets`].
    Startup,
}

/// Who may view the agent's status page.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum StatusPageAccess {
    /// The page is disabled. This is the default, because if a resource targeted the page's
    /// address, its remote callers would appear to be local clients.
    #[default]
    Off,
    /// Only clients on the agent's host may view the page.
    Local,
    /// Any client that can reach the metrics address may view the page.
    Public,
}

/// The listen address for peers, or `None` (`off`) to leave only the relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerListen(pub Option<SocketAddr>);

text_value!(PeerListen => |listen| listen.0.map_or("off".to_owned(), |address| address.to_string()));

impl FromStr for PeerListen {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let address = text.parse().ok();
        if address.is_none() && text != "off" {
            return Err(format!(
                "invalid address `{text}`: expected IP:PORT, such as [::]:7400, or `off`"
            ));
        }
        Ok(Self(address))
    }
}

impl ReloadableConfig {
    /// Returns a function that reads the current secret settings from `live`.
    pub fn secrets_reader(
        live: watch::Receiver<Arc<Self>>,
    ) -> impl Fn() -> Arc<SecretsConfig> + Clone + Send + Sync {
        move || live.borrow().secrets.clone()
    }
}

/// The quick-start resource: a single resource that the agent adds to its group, with the target
/// given by `APP_HOST` and `APP_PORT`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuickStartResource {
    pub name: Name,
    pub target: Target,
}

/// Flags and environment variables that override the config file. They are kept as unparsed text
/// and validated together with the file.
#[derive(Debug, Clone, Default)]
pub struct ConfigOverrides {
    pub keys: KeyOverrides,
    /// The site key, from `--site-key` or `WARREN_SITE_KEY`.
    pub site_key: Option<SiteKeyArgument>,
    /// Makes a config without an egress allow list an error, as it is for running an agent.
    pub require_egress_policy: bool,
    /// The outbound proxy, from `--proxy` or `WARREN_PROXY`.
    pub proxy: Option<ProxyUrl>,
    /// The proxy from `HTTPS_PROXY` or a similar variable. It is used only if no other proxy is
    /// configured.
    pub environment_proxy: Option<ProxyUrl>,
    /// The value of `NO_PROXY`, which lists the hosts that bypass `environment_proxy`.
    pub environment_no_proxy: Option<String>,
    /// The API server that the pod's environment names. The config file takes precedence.
    pub kubernetes_api_server: Option<Target>,
}

impl ConfigOverrides {
    /// Adds `flags`, whose fields are named after keys. See [`KeyOverrides::add`].
    #[must_use]
    pub fn with(mut self, flags: impl Serialize) -> Self {
        self.keys.add(flags);
        self
    }
}

/// The path of a site key file or, if it starts with `wsk_`, the key itself.
#[derive(Clone)]
pub struct SiteKeyArgument(PathBuf);

impl SiteKeyArgument {
    /// Returns the key's text, unless it is in a file.
    pub fn inline(&self) -> Option<&str> {
        self.0
            .to_str()
            .filter(|text| text.starts_with(warren_identity::SiteKey::PREFIX))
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
        f.debug_struct("SiteKeyArgument")
            .field("file", &self.file())
            .finish_non_exhaustive()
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
    /// Fails if the file cannot be read or any setting is invalid.
    pub fn load(file: Option<&Path>, overrides: ConfigOverrides) -> Result<Self, ConfigError> {
        read::load(
            ConfigSource {
                file: file.map(Path::to_owned),
                overrides,
            },
            None,
        )
    }

    /// Reads the same file with the same overrides again.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::load`].
    pub fn reload(&self) -> Result<ReloadResult, ConfigError> {
        let reloaded = read::load(self.source.clone(), Some(self))?;
        let needs_restart = self.changed_keys(&reloaded);
        Ok(ReloadResult {
            reloadable: reloaded.reloadable,
            needs_restart,
        })
    }

    /// Returns the path of the config file, if there is one.
    pub fn file(&self) -> Option<&Path> {
        self.source.file.as_deref()
    }

    /// Returns the effective configuration as YAML that [`Self::load`] can read. The token and the
    /// proxy password are omitted, but paths of files that hold them are included.
    pub fn dump(&self) -> String {
        config_schema::to_yaml(&self.dump_keys())
    }

    /// Like [`Self::dump`], as a tree.
    pub fn dump_keys(&self) -> Value {
        #[derive(Serialize)]
        struct AllKeys<'a> {
            #[serde(flatten)]
            fixed: &'a AgentConfig,
            #[serde(flatten)]
            reloadable: &'a ReloadableConfig,
        }
        config_schema::dump_keys(&AllKeys {
            fixed: self,
            reloadable: &self.reloadable,
        })
    }

    /// Returns the keys whose values differ in `other`, and which a reload does not apply.
    fn changed_keys(&self, other: &Self) -> Vec<&'static str> {
        let old = json!(self);
        let new = json!(other);

        let mut changed = Vec::new();
        for &key in keys_of::<Self>() {
            let (name, is_changed) = match key {
                // The other keys of these sections are reloadable.
                "limits" => (
                    "limits.sessions",
                    self.limits.sessions != other.limits.sessions,
                ),
                "log" => ("log.format", self.log.format != other.log.format),
                // Their serialized forms omit secrets.
                "proxy" => (key, self.proxy != other.proxy),
                "token" => (key, self.token != other.token),
                _ => (key, old[key] != new[key]),
            };
            if is_changed {
                changed.push(name);
            }
        }
        changed
    }

    /// Returns what the agent declares about itself to its group.
    pub fn attributes(&self) -> AgentAttributes {
        let quick_start = self.app.clone().map(|app| QuickStartDeclaration {
            resource: app.name,
            target: app.target,
        });
        AgentAttributes {
            labels: self.labels.clone(),
            quick_start,
        }
    }
}

/// The file and overrides from which a config was loaded, kept for reloading.
#[derive(Debug, Clone, Default)]
struct ConfigSource {
    file: Option<PathBuf>,
    overrides: ConfigOverrides,
}

/// The address of a gateway: `https://host` or `https://host:port`.
#[derive(Debug, Clone, PartialEq, Eq)]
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

    pub fn target(&self) -> &Target {
        &self.target
    }

    pub fn into_websocket(self) -> Self {
        Self {
            is_websocket: true,
            ..self
        }
    }
}

text_value!(GatewayUrl);

impl FromStr for GatewayUrl {
    type Err = GatewayUrlError;

    fn from_str(text: &str) -> Result<Self, GatewayUrlError> {
        let url = ServerUrl::parse_origin(text, &[("https", 443), ("wss", 443)])
            .ok_or_else(|| GatewayUrlError(text.to_owned()))?;

        Ok(Self {
            target: url.target,
            is_websocket: url.scheme == "wss",
        })
    }
}

impl fmt::Display for GatewayUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}://{}",
            if self.is_websocket { "wss" } else { "https" },
            self.target
        )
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

    /// Returns the group that the text of a token is for, without verifying it. A ServiceAccount
    /// token names none.
    pub fn claimed_group(text: &str) -> Option<warren_core::id::GroupId> {
        token_claims::claimed_group(text)
    }

    /// Returns the token, reading its file if it was given as `@FILE`. The file is not read
    /// earlier, because an enrolled agent may no longer have it.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read, or if the value is a file's path without the `@` prefix.
    pub fn read(&self) -> std::io::Result<String> {
        match self.file() {
            Some(path) => Ok(text_file::read(path)?.trim().to_owned()),
            None if Path::new(&self.0).is_file() => {
                let message = format!(
                    "`{0}` is a file; use @{0} to read the token from it",
                    self.0
                );
                Err(std::io::Error::other(message))
            }
            None => Ok(self.0.trim().to_owned()),
        }
    }
}

// An inline token is a secret, so it is not dumped.
text_value!(RegistrationToken => |token| token.file().map(|path| format!("@{}", path.display())));

impl From<String> for RegistrationToken {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl FromStr for RegistrationToken {
    type Err = !;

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
