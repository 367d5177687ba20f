//! Gateway configuration: a YAML file, overridden by flags and environment variables.
//!
//! Each key is declared here once. See [`warren_core::settings::config_schema`].

use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::json;
use smart_default::SmartDefault;
use thiserror::Error;
use warren_core::{
    config::resource_hostname::Domain,
    group::timing::Timing,
    limits::quota::{MAX_LIMIT, Quota, Quotas},
    net::{
        destination::{PublicEgress, Target},
        ip_network::IpNetwork,
        trusted_proxies::TrustedProxies,
    },
    settings::{
        config_reader::{ConfigError, KeyOverrides, SectionReader, format_duration},
        config_schema::{
            self, AnyDuration, DAY, DurationRange, HOUR, IntegerRange, MINUTE, SECOND,
        },
        log_format::LogConfig,
        threads::{ThreadCount, ThreadCountSchema},
    },
};
use warren_fs::text_file;
use warren_identity::{OperatorKey, tls::check_ca_file};
use warren_net::kubernetes::{ConfigMapName, DEFAULT_SERVICE_ACCOUNT_DIR, KubernetesApi};
pub use warren_store::StoreLocation;

mod acme;
mod advertised_host;
mod install;
pub mod notify;
mod oidc;
mod values;

pub use acme::AcmeConfig;
pub use advertised_host::ConfigWarning;
pub use install::{AgentUrl, InstallConfig};
pub use oidc::{OidcConfig, RoleRule};
pub use values::{AccessLogTarget, Alias, PortRange, PublicUrl};

const DEFAULT_DATA_DIR: &str = "/var/lib/warren/gateway";
const MAX_CERTIFICATE_LIFETIME: Duration = Duration::from_hours(90 * 24);

/// The validated gateway configuration.
#[derive(Debug, Clone, PartialEq, Eq, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct GatewayConfig {
    /// Directory for keys and the SQLite store. Created with mode 0700.
    #[default(DEFAULT_DATA_DIR.into())]
    #[schemars(extend("format" = "path"))]
    pub data_dir: PathBuf,
    /// HTTPS address for tunnels, enrollment, the API and the console. In every listen address,
    /// `[::]` means all IPv4 and IPv6 addresses, even on a host without IPv6, and `0.0.0.0`
    /// means IPv4 only.
    #[default((Ipv6Addr::UNSPECIFIED, 443).into())]
    pub listen: SocketAddr,
    /// URL that agents and users connect to. The gateway includes the host name from this URL
    /// in its certificate. If you set it, the gateway
    /// [advertises it to agents](../guides/gateway-urls.md). Default: Derived from `listen`.
    pub public_url: Option<PublicUrl>,
    /// Host name or IP address at which callers reach resource ports and dedicated ports. See
    /// [the advertised host](../guides/install-gateway.md#choose-where-resources-listen).
    /// Default: The host of `public_url`.
    pub advertised_host: Option<Alias>,
    /// Additional host names and IP addresses to include in the certificate.
    pub aliases: Vec<Alias>,
    /// If `true`, clients in a resource's `allowed_networks` can connect by host name without a
    /// token. See [Trust source networks](#trust-source-networks).
    pub trust_source_networks: bool,
    /// Addresses and CIDR ranges of
    /// [load balancers](../guides/load-balancers.md#pass-on-client-addresses) whose PROXY
    /// protocol and `X-Forwarded-For` headers the gateway accepts.
    pub trusted_proxies: TrustedProxies,
    /// If `true`, clients with a `wss://` URL can connect through a [load balancer that
    /// terminates TLS](../guides/load-balancers.md#terminate-tls-at-the-load-balancer).
    pub websocket_transport: bool,
    /// Parent domain for [resource host names](../guides/install-gateway.md).
    pub domain: Option<Domain>,
    /// TLS certificate (PEM) for clients that do not trust the gateway's own CA. The gateway
    /// reloads the file when it changes.
    #[schemars(extend("format" = "path"))]
    pub caller_cert: Option<PathBuf>,
    /// Private key for `caller_cert`. Default: Same file as `caller_cert`.
    #[schemars(extend("format" = "path"))]
    pub caller_key: Option<PathBuf>,
    pub acme: AcmeConfig,
    /// URL that [peer gateways](../guides/gateways.md) use to reach this specific gateway.
    /// Default: Same as `public_url`.
    pub internal_url: Option<PublicUrl>,
    /// Address for `/metrics`, `/livez` and `/readyz`.
    pub metrics: Option<SocketAddr>,
    /// If `false`, metrics [describe all groups
    /// together](../reference/metrics.md#limit-the-number-of-series), so the number of series
    /// does not grow with the number of groups.
    #[default(true)]
    pub metrics_group_labels: bool,
    /// Labels of customers, groups and resources that metrics carry, so that you can [route
    /// alerts](../guides/monitoring.md#route-alerts) by them.
    pub metrics_labels: Vec<String>,
    /// JSON file that the gateway writes once it is ready.
    #[schemars(extend("format" = "path"))]
    pub ready_file: Option<PathBuf>,
    /// `sqlite:PATH` or `postgres://USER@HOST:PORT/DATABASE`. Default: `gateway.db` in
    /// `data_dir`.
    #[default(default_store(DEFAULT_DATA_DIR.as_ref()))]
    #[schemars(extend("format" = "store"))]
    pub store: StoreLocation,
    /// File containing the PostgreSQL password. The file is reread when the server rejects a
    /// login.
    #[schemars(extend("format" = "path"))]
    pub store_password_file: Option<PathBuf>,
    /// File containing the operator key, which encrypts the private keys in the store. The
    /// gateway creates this file on first start. Default: `operator.key` in `data_dir`.
    #[default(default_operator_key(DEFAULT_DATA_DIR.as_ref()))]
    #[serde(rename = "operator_key_file")]
    #[schemars(with = "PathBuf", extend("format" = "path"))]
    pub operator_key: OperatorKeySource,
    /// File containing the token of the user `admin`: `wrn_` followed by 28 to 200 random
    /// letters, digits, `-` or `_`. It is read at every start, and replaces any other token of
    /// that user. A token that was replaced or revoked earlier is ignored. By default, the
    /// first start generates `admin.token` in the data directory.
    #[schemars(extend("format" = "path"))]
    pub admin_token_file: Option<PathBuf>,
    pub ingress: IngressConfig,
    /// Lifetime of agent certificates. Agents renew each certificate halfway through its
    /// lifetime.
    #[default(Duration::from_hours(7 * 24))]
    #[serde(with = "AnyDuration")]
    #[schemars(extend("x-range" = ["1m", "90d"]))]
    pub certificate_lifetime: Duration,
    /// How long after its certificate has expired an agent may
    /// [renew it](../guides/groups.md#bring-back-an-agent-after-a-long-outage) without
    /// approval. `0s` always requires approval or a token.
    #[default(Duration::from_hours(90 * 24))]
    #[serde(with = "DurationRange::<0, { 3650 * DAY }>")]
    pub certificate_grace_period: Duration,
    /// How long an [ephemeral agent](../guides/containers.md#run-without-a-volume) may be
    /// offline, while another agent of its group is online, before it is removed.
    #[default(Duration::from_mins(5))]
    #[serde(with = "DurationRange::<{ 10 * SECOND }, { 30 * DAY }>")]
    pub ephemeral_timeout: Duration,
    /// Maximum lifetime of [caller tokens](../guides/callers.md#limit-token-lifetimes).
    #[serde(with = "DurationRange::<MINUTE, { 3650 * DAY }>")]
    pub max_caller_lifetime: Option<Duration>,
    /// How long audit log entries are kept.
    #[default(Duration::from_hours(400 * 24))]
    #[serde(with = "DurationRange::<DAY, { 3650 * DAY }>")]
    pub audit_retention: Duration,
    /// A file to which the gateway also appends its
    /// [audit entries](../guides/logs.md#review-the-audit-log), as JSON lines.
    #[schemars(extend("format" = "path"))]
    pub audit_log: Option<PathBuf>,
    /// The limit of a [quota](../guides/onboarding.md#set-quotas), such as `quotas.callers`, for every
    /// customer that does not have its own. Default: Depends on the quota.
    #[serde(rename = "quotas")]
    #[schemars(with = "BTreeMap<String, IntegerRange<1, MAX_LIMIT>>")]
    pub quota_limits: BTreeMap<Quota, Option<u64>>,
    /// How long the gateway uses its [local copy of a PostgreSQL
    /// store](../reference/recovery.md#the-local-copy-of-the-store) during an outage.
    /// `0s` disables the copy.
    #[default(Duration::from_hours(24))]
    #[serde(with = "DurationRange::<0, { 90 * DAY }>")]
    pub store_cache_max_age: Duration,
    /// How long open sessions can continue after `SIGTERM`.
    #[default(Duration::from_secs(30))]
    #[serde(with = "AnyDuration")]
    pub drain_timeout: Duration,
    /// How long the gateway keeps accepting connections after `/readyz` has started to fail. It
    /// applies only [behind a load balancer](../guides/load-balancers.md#restart-gateways), and
    /// takes at most half of `drain_timeout`.
    #[default(Duration::from_secs(10))]
    #[serde(with = "DurationRange::<0, { 5 * MINUTE }>")]
    pub shutdown_delay: Duration,
    /// Number of worker threads. Default: Half of the CPUs.
    #[schemars(with = "ThreadCountSchema")]
    pub threads: Option<ThreadCount>,
    /// How long a new session waits for an agent if none is connected.
    #[default(Duration::from_secs(5))]
    #[serde(with = "DurationRange::<0, MINUTE>")]
    pub agent_wait_timeout: Duration,
    /// Select [BBR congestion control](../concepts/architecture.md#how-tunnels-use-the-link)
    /// for tunnels where the kernel allows it. `false` keeps the system default.
    #[default(true)]
    pub bbr: bool,
    pub tunnel: TunnelTimeouts,
    pub limits: GatewayLimits,
    #[serde(rename = "notify")]
    pub notify_sections: Vec<notify::ReceiverSection>,
    pub webhooks: WebhooksConfig,
    /// Where to write the [access log](../guides/logs.md#enable-the-access-log): a file path, `log` (the
    /// gateway's own log) or `off`.
    #[default(AccessLogTarget::Off)]
    #[schemars(extend("format" = "access-log"))]
    pub access_log: AccessLogTarget,
    pub log: LogConfig,
    pub oidc: Option<OidcConfig>,
    pub install: InstallConfig,
    pub apply: ApplyConfig,
    pub kubernetes: GatewayKubernetesConfig,
    /// The receivers that `notify_sections` describe.
    #[serde(skip)]
    pub notify: Vec<notify::ReceiverConfig>,
}

/// How the gateway connects to the webhooks that are managed with the API.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct WebhooksConfig {
    /// Non-public networks that
    /// [lifecycle webhooks](../guides/webhooks.md#restrict-where-webhooks-connect) may connect
    /// to, also without TLS. This applies to every customer's webhooks.
    pub allowed_networks: Vec<IpNetwork>,
    /// Networks that lifecycle webhooks may never connect to, such as your own public
    /// addresses.
    pub denied_networks: Vec<IpNetwork>,
    /// CA certificate file for verifying lifecycle webhooks. Default: System trust store.
    #[schemars(extend("format" = "path"))]
    pub ca: Option<PathBuf>,
    /// Send lifecycle webhooks through `HTTPS_PROXY`. The proxy must then block internal
    /// addresses itself.
    pub use_proxy: bool,
}

impl WebhooksConfig {
    /// Returns the rules for the addresses that webhooks may connect to.
    pub fn egress(&self) -> PublicEgress {
        PublicEgress {
            allowed_networks: self.allowed_networks.clone(),
            denied_networks: self.denied_networks.clone(),
        }
    }
}

/// The declarative setup that the gateway applies by itself.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ApplyConfig {
    /// [Setup file](../guides/apply.md#let-the-gateway-apply-the-file) that the gateway applies
    /// at startup and whenever it changes.
    #[schemars(extend("format" = "path"))]
    pub file: Option<PathBuf>,
    /// Also remove the resources and settings that were added by hand to the declared objects.
    pub prune: bool,
}

/// The Kubernetes cluster that the gateway runs in.
#[derive(Debug, Clone, PartialEq, Eq, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct GatewayKubernetesConfig {
    /// `HOST:PORT` of the Kubernetes API server, for
    /// [ServiceAccount enrollment](../guides/service-accounts.md). Default: From the pod's
    /// environment.
    pub api_server: Option<Target>,
    /// Directory containing the service account's `token` and `ca.crt`.
    #[default(DEFAULT_SERVICE_ACCOUNT_DIR.into())]
    #[schemars(extend("format" = "path"))]
    pub service_account_dir: PathBuf,
    /// `NAMESPACE/NAME` of an existing ConfigMap, in which the gateway publishes its CA
    /// certificate as `ca.pem`.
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
#[derive(Debug, Clone, PartialEq, Eq, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct IngressConfig {
    /// Default IP address on which resources listen.
    #[default(Ipv4Addr::LOCALHOST.into())]
    pub host: IpAddr,
    /// Range from which the gateway assigns a port if a resource does not specify one. Avoid
    /// the system's ephemeral port range.
    #[default(PortRange { low: 20_000, high: 29_999 })]
    pub ports: PortRange,
    /// Additional IP addresses on which resources can listen. Admins with global scope can use
    /// any address.
    pub allowed_addresses: Vec<IpAddr>,
    /// Ports or port ranges outside `ingress.ports` that resources can listen on, such as
    /// `[5432, 8000-8099]`. Admins with global scope can use any port.
    #[schemars(extend("items" = {"type": ["integer", "string"]}))]
    pub allowed_ports: Vec<PortRange>,
    /// How long an idle connection stays open after the caller stops responding.
    #[default(Duration::from_mins(15))]
    #[serde(with = "DurationRange::<{ 30 * SECOND }, { 2 * HOUR }>")]
    pub dead_peer_timeout: Duration,
    /// Range of the dedicated ports of callers. It must not overlap `ingress.ports`, and
    /// resources cannot listen in it.
    // The default ends below Linux's ephemeral ports.
    #[default(PortRange { low: 30_000, high: 32_767 })]
    pub dedicated_ports: PortRange,
    /// How long a released dedicated port is withheld from other resources.
    #[default(Duration::from_mins(10))]
    #[serde(with = "DurationRange::<{ 10 * SECOND }, DAY>")]
    pub dedicated_port_quarantine: Duration,
    /// How long dedicated ports and their sessions continue while the PostgreSQL store cannot
    /// confirm that their callers still exist.
    #[default(Duration::from_mins(10))]
    #[serde(with = "DurationRange::<{ 10 * SECOND }, DAY>")]
    pub dedicated_port_outage_timeout: Duration,
}

impl IngressConfig {
    fn validate(&self, section: &SectionReader<'_>) {
        let Self {
            ports,
            dedicated_ports,
            ..
        } = self;
        if ports.contains(dedicated_ports.low) || dedicated_ports.contains(ports.low) {
            let message = format!(
                "{dedicated_ports} overlaps `ingress.ports` ({ports}); change either range"
            );
            section.report("dedicated_ports", message);
        }
    }

    /// Returns whether users other than global admins may have a resource listen on `address`.
    pub fn permits_listen_address(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        let mut allowed = self.allowed_addresses.iter().chain([&self.host]);
        // The unspecified address covers every address.
        allowed.any(|allowed| {
            allowed.to_canonical() == address
                || allowed.is_unspecified() && (allowed.is_ipv6() || address.is_ipv4())
        })
    }

    /// Whether users other than global admins may have a resource listen on `port`. Port 0 is
    /// permitted, because it selects a free port from `ports`.
    pub fn permits_listen_port(&self, port: u16) -> bool {
        let mut ranges = self.allowed_ports.iter().chain([&self.ports]);
        port == 0 || ranges.any(|range| range.contains(port))
    }
}

/// The files of an externally issued certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateFiles {
    /// The certificate chain in PEM format, leaf first.
    pub certificate: PathBuf,
    /// The private key in PEM format. May be the same file as `certificate`.
    pub key: PathBuf,
}

/// Timers of tunnels.
#[derive(Debug, Clone, PartialEq, Eq, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct TunnelTimeouts {
    /// How often the gateway verifies that a tunnel can carry session data. A tunnel without
    /// sessions is verified a third as often.
    #[default(Duration::from_secs(10))]
    #[serde(with = "DurationRange::<100, { 10 * MINUTE }>")]
    pub echo_interval: Duration,
    /// How long the sessions on a failed tunnel are kept open so that they can resume. `0s`
    /// disables resumption.
    #[default(Duration::from_secs(30))]
    #[serde(with = "DurationRange::<0, { 10 * MINUTE }>")]
    pub resume_timeout: Duration,
}

/// Concurrency and rate limits of one gateway.
#[derive(Debug, Clone, PartialEq, Eq, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct GatewayLimits {
    /// Maximum concurrent connections that have not authenticated yet, on all ports together.
    /// At the limit, the gateway closes the oldest connection of the source network that has
    /// the most. On Linux, the value is capped at a quarter of the open file limit.
    #[default(8_192)]
    #[serde(with = "IntegerRange::<1, 1_000_000>")]
    pub unauthenticated_connections: usize,
    /// Maximum concurrent authenticated connections on the `listen` address, not counting
    /// tunnels and sessions.
    #[default(20_000)]
    #[serde(with = "IntegerRange::<1, 1_000_000>")]
    pub connections: usize,
    /// Maximum concurrent tunnels. One group can use at most half of this limit.
    #[default(10_000)]
    #[serde(with = "IntegerRange::<1, 1_000_000>")]
    pub tunnels: usize,
    /// Maximum concurrent sessions.
    #[default(100_000)]
    #[serde(with = "IntegerRange::<1, 1_000_000>")]
    pub sessions: usize,
    /// Maximum number of enrollment requests per second for one registration token or agent
    /// certificate from one address. Requests with other credentials, valid or not, do not
    /// count. The burst limit is twice this number.
    #[default(20)]
    #[serde(with = "IntegerRange::<1, 100_000>")]
    pub enrollments_per_second: u32,
}

/// The source of the operator key, which encrypts the secrets in the store.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, from = "PathBuf")]
pub enum OperatorKeySource {
    /// The operator key itself, taken from an environment variable.
    #[serde(serialize_with = "omit_secret")]
    Inline(String),
    File(PathBuf),
}

impl From<PathBuf> for OperatorKeySource {
    fn from(path: PathBuf) -> Self {
        Self::File(path)
    }
}

fn omit_secret<S: Serializer>(_: &str, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_none()
}

impl fmt::Debug for OperatorKeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Inline(_) => f.write_str("Inline(…)"),
            Self::File(path) => f.debug_tuple("File").field(path).finish(),
        }
    }
}

/// Settings from flags and environment variables. They are validated together with the config file.
#[derive(Clone, Default)]
pub struct GatewayOverrides {
    pub keys: KeyOverrides,
    /// The store's password. It has no flag, and can only be set with an environment variable.
    pub store_password: Option<String>,
    /// The operator key. It has no flag, and can only be set with an environment variable.
    pub operator_key: Option<String>,
    /// The API server that the pod's environment names. The config file takes precedence.
    pub kubernetes_api_server: Option<Target>,
}

impl GatewayOverrides {
    /// Adds `flags`, whose fields are named after keys. See [`KeyOverrides::add`].
    #[must_use]
    pub fn with(mut self, flags: impl Serialize) -> Self {
        self.keys.add(flags);
        self
    }
}

impl fmt::Debug for GatewayOverrides {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GatewayOverrides")
            .field("keys", &self.keys)
            .finish_non_exhaustive()
    }
}

/// Why the configuration could not be loaded.
#[derive(Debug, Error)]
pub enum ConfigLoadError {
    #[error("failed to read config file `{}`", path.display())]
    Read {
        path: PathBuf,
        source: std::io::Error,
    },
    #[error(transparent)]
    Invalid(#[from] ConfigError),
}

impl GatewayConfig {
    /// Returns the location and maximum age of the local copy of a shared store.
    pub fn store_cache(&self) -> warren_store::StoreCacheConfig {
        let path = self.data_dir.join("store-cache.jsonl");
        warren_store::StoreCacheConfig {
            path,
            max_age: self.store_cache_max_age,
        }
    }

    /// Returns the directory of signed releases.
    pub fn release_dir(&self) -> PathBuf {
        let configured = self.install.release_dir.clone();
        configured.unwrap_or_else(|| self.data_dir.join("releases"))
    }

    /// Returns the quotas of the customers that do not have their own.
    pub fn quotas(&self) -> Quotas {
        let limits = self.quota_limits.iter();
        Quotas(
            limits
                .filter_map(|(quota, limit)| Some((*quota, (*limit)?)))
                .collect(),
        )
    }

    /// Returns the files of the externally issued certificate for callers, if there is one.
    pub fn caller_certificate(&self) -> Option<CertificateFiles> {
        Some(CertificateFiles {
            certificate: self.caller_cert.clone()?,
            key: self.caller_key.clone()?,
        })
    }

    /// Loads the config file, if any, and applies `overrides` on top of it.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read or any setting is invalid.
    #[allow(clippy::disallowed_methods, reason = "runs before serving")]
    pub fn load(
        file: Option<&Path>,
        overrides: &GatewayOverrides,
    ) -> Result<Self, ConfigLoadError> {
        let text = match file {
            Some(path) => text_file::read(path).map_err(|source| ConfigLoadError::Read {
                path: path.to_owned(),
                source,
            })?,
            None => String::new(),
        };
        let origin = file.map_or_else(
            || "gateway configuration".to_owned(),
            |path| path.display().to_string(),
        );
        Ok(Self::parse(&origin, &text, overrides)?)
    }

    /// Parses `text` as a config file and applies `overrides`. `origin` names the file in error
    /// messages.
    ///
    /// # Errors
    ///
    /// Fails if a setting in `text` or `overrides` is invalid.
    pub fn parse(
        origin: &str,
        text: &str,
        overrides: &GatewayOverrides,
    ) -> Result<Self, ConfigError> {
        overrides.keys.read_file(origin, text, |root| {
            let mut config = root.read::<Self>()?;
            config.resolve_defaults(root);

            config.validate_keys(root);
            config.notify = notify::collect_receivers(root, &config.notify_sections);
            config.validate_sections(root);

            notify::redact_unsigned_urls(&mut config.notify_sections);
            config.apply_environment(root, overrides);
            Some(config)
        })
    }

    /// Returns the effective configuration as YAML, without inline operator keys and passwords.
    pub fn dump(&self) -> String {
        let mut keys = config_schema::dump_keys(self);
        if let Some(oidc) = &self.oidc {
            // Leaving out these lists would not mean that they are empty.
            keys["oidc"]["scopes"] = json!(oidc.scopes);
            keys["oidc"]["roles"] = config_schema::dump_keys(&oidc.roles);
        }
        config_schema::to_yaml(&keys)
    }

    /// Fills in the settings that depend on other keys.
    fn resolve_defaults(&mut self, root: &SectionReader<'_>) {
        if !root.has("store") {
            self.store = default_store(&self.data_dir);
        }
        if !root.has("operator_key_file") {
            self.operator_key = default_operator_key(&self.data_dir);
        }
        if self.caller_key.is_none() {
            self.caller_key.clone_from(&self.caller_cert);
        }

        notify::resolve_tls_modes(&mut self.notify_sections);
    }

    /// Checks the top-level keys.
    fn validate_keys(&self, root: &SectionReader<'_>) {
        if self.caller_cert.is_none() && self.caller_key.is_some() {
            root.report("caller_key", "requires caller_cert");
        }

        for label in &self.metrics_labels {
            if let Err(message) = check_metrics_label(label) {
                root.report("metrics_labels", format!("`{label}` {message}"));
            }
        }

        // The minimum is not a constant, because tests shorten it.
        let lifetimes = Timing::current().min_certificate_lifetime..=MAX_CERTIFICATE_LIFETIME;
        if !lifetimes.contains(&self.certificate_lifetime) {
            let [min, max] = [*lifetimes.start(), *lifetimes.end()].map(format_duration);
            root.report(
                "certificate_lifetime",
                format!("expected a duration from {min} to {max}"),
            );
        }

        for (&quota, &limit) in &self.quota_limits {
            if limit.is_some_and(|limit| !(1..=MAX_LIMIT).contains(&limit)) {
                root.report(
                    &format!("quotas.{quota}"),
                    format!("expected an integer from 1 to {MAX_LIMIT}"),
                );
            }
        }
    }

    /// Checks the sections, and the combinations of settings.
    fn validate_sections(&self, root: &SectionReader<'_>) {
        root.reject_null("max_caller_lifetime");
        self.ingress.validate(&root.section("ingress"));
        root.section("webhooks").check("ca", check_ca_file);
        acme::validate(&root.section("acme"));
        install::validate(&root.section("install"));
        if let Some(oidc) = &self.oidc {
            oidc.validate(&root.section("oidc"));
        }

        self.check_domain_conflicts(root);
        if let Some(conflict) = self.find_acme_conflict() {
            root.report("acme.enabled", conflict);
        }
    }

    /// Rejects a `domain` in which a resource's hostname could equal one of the gateway's own.
    fn check_domain_conflicts(&self, root: &SectionReader<'_>) {
        let Some(domain) = &self.domain else { return };

        let urls = self
            .public_url
            .iter()
            .chain(&self.internal_url)
            .map(PublicUrl::host);
        let aliases = self
            .aliases
            .iter()
            .chain(&self.advertised_host)
            .map(Alias::as_str)
            .filter(|alias| !alias.starts_with("*."));

        for host in urls.chain(aliases).filter(|host| domain.is_reserved(host)) {
            root.report(
                "domain",
                format!("the gateway's hostname `{host}` could conflict with resource hostnames; choose a different domain"),
            );
        }
    }

    /// Applies the overrides that do not simply replace a key.
    fn apply_environment(&mut self, root: &SectionReader<'_>, overrides: &GatewayOverrides) {
        match (
            &mut self.store,
            overrides.store_password.clone(),
            self.store_password_file.clone(),
        ) {
            (StoreLocation::Postgres(url), Some(password), _) => {
                *url = url.clone().with_password(password)
            }
            (StoreLocation::Postgres(url), None, Some(file)) => {
                *url = url.clone().with_password_file(file)
            }
            (StoreLocation::Sqlite(_), None, Some(_)) => {
                root.report("store_password_file", "applies only to a PostgreSQL store");
            }
            _ => {}
        }

        if let Some(text) = &overrides.operator_key {
            if let Err(error) = OperatorKey::from_text(text) {
                root.report("WARREN_OPERATOR_KEY", error);
            }
            self.operator_key = OperatorKeySource::Inline(text.clone());
        }

        let kubernetes = &mut self.kubernetes;
        if kubernetes.api_server.is_none() {
            kubernetes
                .api_server
                .clone_from(&overrides.kubernetes_api_server);
        }
        if kubernetes.ca_config_map.is_some() && kubernetes.api_server.is_none() {
            root.report(
                "kubernetes.api_server",
                "required unless KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT are set",
            );
        }
    }
}

fn default_store(data_dir: &Path) -> StoreLocation {
    StoreLocation::Sqlite(data_dir.join("gateway.db"))
}

fn default_operator_key(data_dir: &Path) -> OperatorKeySource {
    OperatorKeySource::File(data_dir.join("operator.key"))
}

/// Checks that a label's key can also be the name of a Prometheus label.
fn check_metrics_label(key: &str) -> Result<(), &'static str> {
    const RESERVED: &[&str] = &[
        "agent",
        "alertname",
        "alerts",
        "alertstate",
        "class",
        "condition",
        "container",
        "customer",
        "endpoint",
        "group",
        "instance",
        "job",
        "namespace",
        "node",
        "outcome",
        "pod",
        "reason",
        "resource",
        "service",
        "severity",
        "site",
        "state",
        "target",
    ];

    let is_name = key.starts_with(|first: char| first.is_ascii_alphabetic())
        && key
            .chars()
            .all(|one| one.is_ascii_alphanumeric() || one == '_');
    if !is_name {
        return Err("must start with a letter, and have only letters, digits and underscores");
    }
    if RESERVED.contains(&key) {
        return Err("is used by Warren's metrics or by Prometheus; choose another label");
    }
    Ok(())
}

#[cfg(test)]
mod tests;
