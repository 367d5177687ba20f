//! Gateway configuration: a YAML file, overridden by flags and environment variables.
//!
//! `docs/reference/configuration.md` lists every key and its default. A test keeps it in sync with this
//! module.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{Serialize, Serializer};
use serde_json::json;
use thiserror::Error;
use warren_core::{
    config_dump,
    config_reader::{ConfigError, ProblemCollector, format_duration},
    destination::{PublicEgress, Target},
    log_format::LogFormat,
    quota::Quotas,
    resource_hostname::Domain,
    serialize_as,
    threads::ThreadCount,
    trace::{OtlpConfig, OtlpOverrides},
    trusted_proxies::TrustedProxies,
};
use warren_net::{
    kubernetes::{ConfigMapName, DEFAULT_SERVICE_ACCOUNT_DIR, KubernetesApi},
    text_file,
};
pub use warren_store::StoreLocation;

mod install;
pub mod notify;
mod oidc;
mod parse;
mod values;

pub use install::{AgentUrl, InstallConfig};
pub use oidc::{OidcConfig, RoleRule};
pub use values::{AccessLogTarget, Alias, PortRange, PublicUrl};

/// The validated gateway configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct GatewayConfig {
    pub data_dir: PathBuf,
    pub listen: SocketAddr,
    /// The URL that agents and users connect to. If unset, it is derived from `listen` once that is bound.
    pub public_url: Option<PublicUrl>,
    pub aliases: Vec<Alias>,
    pub domain: Option<Domain>,
    /// Whether callers from a resource's allowed networks may connect without a token.
    pub trust_source_networks: bool,
    /// The load balancers whose PROXY headers and `X-Forwarded-For` are believed.
    pub trusted_proxies: TrustedProxies,
    /// Accepts TLS connections inside a WebSocket, for clients behind a load balancer that terminates TLS.
    pub websocket_transport: bool,
    #[serde(flatten)]
    pub caller_certificate: Option<CertificateFiles>,
    /// The URL that peer gateways connect to. Defaults to `public_url`.
    pub internal_url: Option<PublicUrl>,
    pub metrics: Option<SocketAddr>,
    pub ready_file: Option<PathBuf>,
    #[serde(flatten, serialize_with = "serialize_store")]
    pub store: StoreLocation,
    #[serde(rename = "operator_key_file")]
    pub operator_key: OperatorKeySource,
    /// File with the token of the user `admin`. If `None`, the first start generates one.
    pub admin_token_file: Option<PathBuf>,
    pub ingress: IngressConfig,
    #[serde(serialize_with = "config_dump::duration")]
    pub certificate_lifetime: Duration,
    /// How long after its certificate has expired an agent may renew it without approval.
    #[serde(serialize_with = "config_dump::duration")]
    pub certificate_grace_period: Duration,
    /// How long an ephemeral agent may be offline, while its group is online, before it is removed.
    #[serde(serialize_with = "config_dump::duration")]
    pub ephemeral_timeout: Duration,
    #[serde(serialize_with = "config_dump::duration")]
    pub token_lifetime: Duration,
    /// Upper limit on the lifetime of caller tokens. `None` allows tokens that never expire.
    #[serde(serialize_with = "serialize_lifetime")]
    pub max_caller_lifetime: Option<Duration>,
    #[serde(serialize_with = "config_dump::duration")]
    pub audit_retention: Duration,
    /// How long the local copy of a shared store may be used during an outage. Zero disables the copy.
    #[serde(serialize_with = "config_dump::duration")]
    pub store_cache_max_age: Duration,
    #[serde(serialize_with = "config_dump::duration")]
    pub drain_timeout: Duration,
    /// How long ports stay open after `/readyz` has started to fail, as part of `drain_timeout`.
    #[serde(serialize_with = "config_dump::duration")]
    pub shutdown_delay: Duration,
    /// Number of worker threads. Defaults to half of the CPUs.
    pub threads: Option<ThreadCount>,
    #[serde(serialize_with = "config_dump::duration")]
    pub agent_wait_timeout: Duration,
    pub tunnel: TunnelTimeouts,
    /// Selects BBR congestion control for tunnels where the kernel allows it. Default: `true`.
    pub bbr: bool,
    pub limits: GatewayLimits,
    /// The quotas of every tenant, unless a customer has its own.
    pub quotas: Quotas,
    pub notify: Vec<notify::ReceiverConfig>,
    pub webhooks: WebhooksConfig,
    #[serde(serialize_with = "config_dump::display")]
    pub access_log: AccessLogTarget,
    /// A file that gets a copy of the audit entries that this gateway writes, as JSON lines.
    pub audit_log: Option<PathBuf>,
    pub log: LogConfig,
    pub otlp: OtlpConfig,
    pub oidc: Option<OidcConfig>,
    pub install: InstallConfig,
    pub apply: ApplyConfig,
    pub kubernetes: GatewayKubernetesConfig,
}

/// How the gateway connects to the webhooks that are managed with the API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct WebhooksConfig {
    #[serde(flatten)]
    pub egress: PublicEgress,
    /// PEM file with CA certificates to trust instead of the system's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca: Option<PathBuf>,
    /// Whether `HTTPS_PROXY` applies. A proxy resolves host names again, so it must enforce its own policy.
    pub use_proxy: bool,
}

/// The declarative setup that the gateway applies by itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct ApplyConfig {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file: Option<PathBuf>,
    /// Whether everything that the file does not declare is deleted.
    pub prune: bool,
}

/// The Kubernetes cluster that the gateway runs in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct GatewayKubernetesConfig {
    /// `None` outside Kubernetes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub api_server: Option<Target>,
    pub service_account_dir: PathBuf,
    /// The ConfigMap in which the gateway publishes its CA certificates.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_config_map: Option<ConfigMapName>,
}

impl GatewayKubernetesConfig {
    /// Returns a client for the API server, or `None` outside Kubernetes.
    pub fn api(&self) -> Option<KubernetesApi> {
        Some(KubernetesApi {
            server: self.api_server.clone()?,
            service_account_dir: self.service_account_dir.clone(),
        })
    }
}

/// The addresses and ports on which resources listen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct IngressConfig {
    pub host: IpAddr,
    pub ports: PortRange,
    pub allowed_addresses: Vec<IpAddr>,
    /// Ports outside `ports` that any operator may choose. The gateway never assigns them automatically.
    pub allowed_ports: Vec<PortRange>,
    #[serde(serialize_with = "config_dump::duration")]
    pub dead_peer_timeout: Duration,
    /// The ports that callers get for themselves. Resources cannot listen on them.
    pub dedicated_ports: PortRange,
    /// The host that endpoints with a dedicated port name, if not the usual one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dedicated_host: Option<Alias>,
    /// How long a released dedicated port is withheld from other resources.
    #[serde(serialize_with = "config_dump::duration")]
    pub dedicated_port_quarantine: Duration,
    /// How long sessions on dedicated ports continue while neither the store nor a peer gateway confirms them.
    #[serde(serialize_with = "config_dump::duration")]
    pub dedicated_port_outage_timeout: Duration,
}

impl IngressConfig {
    /// Returns whether users other than global admins may have a resource listen on `address`.
    pub fn permits_listen_address(&self, address: IpAddr) -> bool {
        let (address, mut allowed) =
            (address.to_canonical(), self.allowed_addresses.iter().chain([&self.host]));
        // The unspecified address covers every address.
        allowed.any(|allowed| {
            allowed.to_canonical() == address
                || allowed.is_unspecified() && (allowed.is_ipv6() || address.is_ipv4())
        })
    }

    /// Whether users other than global admins may have a resource listen on `port`. Port 0 is permitted,
    /// because it selects a free port from `ports`.
    pub fn permits_listen_port(&self, port: u16) -> bool {
        let mut ranges = self.allowed_ports.iter().chain([&self.ports]);
        port == 0 || ranges.any(|range| range.contains(port))
    }
}

/// The files of an externally issued certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct CertificateFiles {
    /// The certificate chain in PEM format, leaf first.
    #[serde(rename = "caller_cert")]
    pub certificate: PathBuf,
    /// The private key in PEM format. May be the same file as `certificate`.
    #[serde(rename = "caller_key")]
    pub key: PathBuf,
}

/// Keepalive intervals and timeouts of tunnels.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct TunnelTimeouts {
    #[serde(serialize_with = "config_dump::duration")]
    pub echo_interval: Duration,
    #[serde(serialize_with = "config_dump::duration")]
    pub resume_timeout: Duration,
}

/// Concurrency and rate limits of one gateway.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct GatewayLimits {
    /// Maximum number of connections that have not authenticated yet, across all ports.
    pub unauthenticated_connections: usize,
    pub connections: usize,
    pub tunnels: usize,
    pub sessions: usize,
    /// Enrollment rate limit for each registration token or agent, per source address.
    pub enrollments_per_second: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LogConfig {
    pub filter: String,
    pub format: LogFormat,
}

/// The source of the operator key, which encrypts the secrets in the store.
#[derive(Clone, PartialEq, Eq)]
pub enum OperatorKeySource {
    /// The operator key itself, taken from an environment variable.
    Inline(String),
    File(PathBuf),
}

serialize_as!(OperatorKeySource, |source| match source {
    OperatorKeySource::File(path) => Some(path),
    OperatorKeySource::Inline(_) => None,
});

impl fmt::Debug for OperatorKeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Inline(_) => f.write_str("Text(…)"),
            Self::File(path) => f.debug_tuple("File").field(path).finish(),
        }
    }
}

/// Settings from flags and environment variables. They are validated together with the config file.
#[derive(Clone, Default)]
pub struct GatewayOverrides {
    pub data_dir: Option<PathBuf>,
    pub listen: Option<String>,
    pub public_url: Option<String>,
    pub aliases: Vec<String>,
    pub domain: Option<String>,
    pub trusted_proxies: Vec<String>,
    pub websocket_transport: bool,
    pub caller_cert: Option<PathBuf>,
    pub caller_key: Option<PathBuf>,
    pub internal_url: Option<String>,
    pub metrics: Option<String>,
    pub ready_file: Option<PathBuf>,
    pub store: Option<String>,
    pub store_password_file: Option<PathBuf>,
    /// The store's password. It has no flag, and can only be set with an environment variable.
    pub store_password: Option<String>,
    pub ingress_host: Option<String>,
    pub ingress_ports: Option<String>,
    pub dedicated_ports: Option<String>,
    pub dedicated_host: Option<String>,
    pub operator_key_file: Option<PathBuf>,
    /// The operator key. It has no flag, and can only be set with an environment variable.
    pub operator_key: Option<String>,
    pub drain_timeout: Option<String>,
    pub threads: Option<String>,
    pub log_filter: Option<String>,
    pub log_format: Option<String>,
    pub otlp: OtlpOverrides,
    pub apply: ApplyConfig,
    /// The API server that the pod's environment names. The config file takes precedence.
    pub kubernetes_api_server: Option<Target>,
}

impl fmt::Debug for GatewayOverrides {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GatewayOverrides").field("listen", &self.listen).finish_non_exhaustive()
    }
}

/// Why the configuration could not be loaded.
#[derive(Debug, Error)]
pub enum ConfigLoadError {
    #[error("failed to read config file `{}`", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Invalid(#[from] ConfigError),
}

impl GatewayConfig {
    /// Returns the location and maximum age of the local copy of a shared store.
    pub fn store_cache(&self) -> warren_store::StoreCacheConfig {
        let path = self.data_dir.join("store-cache.jsonl");
        warren_store::StoreCacheConfig { path, max_age: self.store_cache_max_age }
    }

    /// Loads the config file, if any, and applies `overrides` on top of it.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read or any setting is invalid. All invalid settings are reported
    /// together.
    pub fn load(file: Option<&Path>, overrides: &GatewayOverrides) -> Result<Self, ConfigLoadError> {
        let text = match file {
            Some(path) => text_file::read(path)
                .map_err(|source| ConfigLoadError::Read { path: path.to_owned(), source })?,
            None => String::new(),
        };
        let origin =
            file.map_or_else(|| "gateway configuration".to_owned(), |path| path.display().to_string());
        Ok(Self::parse(&origin, &text, overrides)?)
    }

    /// Parses `text` as a config file and applies `overrides`. `origin` names the file in error messages.
    ///
    /// # Errors
    ///
    /// Returns every invalid setting in `text` and `overrides`.
    pub fn parse(origin: &str, text: &str, overrides: &GatewayOverrides) -> Result<Self, ConfigError> {
        let problems = ProblemCollector::default();
        let config = parse::parse_config(origin, text, overrides, &problems)?;
        problems.into_result(origin, config).map_err(|error| error.with_line_numbers(text))
    }

    /// Returns the effective configuration as YAML, without inline operator keys, passwords and header
    /// values.
    pub fn dump(&self) -> String {
        config_dump::to_yaml(self)
    }
}

impl Default for GatewayConfig {
    fn default() -> Self {
        let data_dir = PathBuf::from("/var/lib/warren/gateway");
        Self {
            listen: SocketAddr::from((Ipv6Addr::UNSPECIFIED, 443)),
            public_url: None,
            aliases: Vec::new(),
            domain: None,
            trust_source_networks: false,
            trusted_proxies: TrustedProxies::default(),
            websocket_transport: false,
            caller_certificate: None,
            internal_url: None,
            metrics: None,
            ready_file: None,
            store: StoreLocation::Sqlite(data_dir.join("gateway.db")),
            operator_key: OperatorKeySource::File(data_dir.join("operator.key")),
            admin_token_file: None,
            data_dir,
            ingress: IngressConfig {
                host: Ipv4Addr::LOCALHOST.into(),
                ports: PortRange { low: 20_000, high: 29_999 },
                allowed_addresses: Vec::new(),
                allowed_ports: Vec::new(),
                dead_peer_timeout: warren_net::keepalive::DEFAULT_DEAD_PEER_TIMEOUT,
                // Ends below Linux's ephemeral ports.
                dedicated_ports: PortRange { low: 30_000, high: 32_767 },
                dedicated_host: None,
                dedicated_port_quarantine: Duration::from_secs(600),
                dedicated_port_outage_timeout: Duration::from_secs(600),
            },
            certificate_lifetime: Duration::from_secs(7 * 86_400),
            certificate_grace_period: Duration::from_secs(90 * 86_400),
            ephemeral_timeout: Duration::from_secs(300),
            token_lifetime: Duration::from_secs(3_600),
            max_caller_lifetime: None,
            audit_retention: Duration::from_secs(400 * 86_400),
            store_cache_max_age: Duration::from_secs(86_400),
            drain_timeout: Duration::from_secs(30),
            shutdown_delay: Duration::from_secs(10),
            threads: None,
            agent_wait_timeout: Duration::from_secs(5),
            bbr: true,
            tunnel: TunnelTimeouts {
                echo_interval: Duration::from_secs(10),
                resume_timeout: Duration::from_secs(30),
            },
            limits: GatewayLimits {
                unauthenticated_connections: 8_192,
                connections: 20_000,
                tunnels: 10_000,
                sessions: 100_000,
                enrollments_per_second: 20,
            },
            quotas: Quotas::default(),
            notify: Vec::new(),
            webhooks: WebhooksConfig::default(),
            access_log: AccessLogTarget::Off,
            audit_log: None,
            log: LogConfig { filter: "info".to_owned(), format: LogFormat::Text },
            otlp: OtlpConfig::default(),
            oidc: None,
            install: InstallConfig::default(),
            apply: ApplyConfig::default(),
            kubernetes: GatewayKubernetesConfig {
                api_server: None,
                service_account_dir: DEFAULT_SERVICE_ACCOUNT_DIR.into(),
                ca_config_map: None,
            },
        }
    }
}

/// Serializes the store location. Its `Display` form omits the password.
fn serialize_store<S: Serializer>(store: &StoreLocation, serializer: S) -> Result<S::Ok, S::Error> {
    let password_file = match store {
        StoreLocation::Postgres(url) => url.password_file().map(|path| path.display().to_string()),
        StoreLocation::Sqlite(_) => None,
    };
    json!({"store": store.to_string(), "store_password_file": password_file}).serialize(serializer)
}

fn serialize_lifetime<S: Serializer>(lifetime: &Option<Duration>, serializer: S) -> Result<S::Ok, S::Error> {
    lifetime.map(format_duration).serialize(serializer)
}

#[cfg(test)]
mod tests;
