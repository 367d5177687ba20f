//! Flags of `warren gateway` and `warren agent`. Values stay unparsed here and are validated with
//! the config file. A struct that derives `Serialize` is passed to the config as overrides, so its
//! serialized field names are config keys.

use std::path::PathBuf;

use clap::Args;
use serde::Serialize;

mod key_rotation_args;
mod shared_agent_args;

pub use shared_agent_args::SiteArgs;

pub(super) use key_rotation_args::{CaRotationStep, KeyRotationArgs};

/// Run the gateway.
///
/// Flags override environment variables, which override the config file. Every setting has a
/// default. On first start, the gateway creates its keys, its CA and an admin token.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  warren gateway --data-dir /var/lib/warren/gateway --public-url https://gateway.example.com
  warren gateway --config /etc/warren/gateway.yaml --dump-config
  warren gateway --data-dir /var/lib/warren/gateway --export store.jsonl

SIGTERM or SIGINT starts a graceful shutdown; a second signal exits immediately.
SIGUSR2 starts a hot restart (see `warren gateway upgrade`).
To supply the operator key without a file, set WARREN_OPERATOR_KEY.
The maintenance flags, except --import and --rotate-keys, are safe to use while the gateway is running.")]
pub struct GatewayArgs {
    /// Path to the YAML config file (see docs/reference/configuration.md)
    #[arg(long, env = "WARREN_CONFIG", value_name = "FILE")]
    pub(super) config: Option<PathBuf>,
    /// Print the effective configuration and exit
    #[arg(long)]
    pub(super) dump_config: bool,
    /// Generate a new token for the admin user, write it to DATA_DIR/admin.token and exit
    #[arg(long, help_heading = "Maintenance")]
    pub(super) new_admin_token: bool,
    /// Export the store to FILE (- for stdout) and exit
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with = "import",
        help_heading = "Maintenance"
    )]
    pub(super) export: Option<PathBuf>,
    /// Import data from FILE (- for stdin) into an empty store and exit
    #[arg(long, value_name = "FILE", help_heading = "Maintenance")]
    pub(super) import: Option<PathBuf>,
    /// Allow config changes and new ports after a restore without waiting for offline groups, and
    /// exit
    #[arg(long, conflicts_with_all = ["import", "export"], help_heading = "Maintenance")]
    pub(super) accept_restore: bool,
    /// Move the SQLite store in FILE to the configured store, which must be empty, and exit
    #[arg(long, value_name = "FILE", help_heading = "Maintenance")]
    pub(super) move_from: Option<PathBuf>,
    /// Check that the configured store is the one that this gateway has used, and exit
    #[arg(long, help_heading = "Maintenance")]
    pub(super) check_store: bool,
    /// Declarative setup to apply at startup and whenever the file changes (see `warren apply`)
    #[arg(
        long,
        env = "WARREN_APPLY",
        value_name = "FILE",
        help_heading = "Runtime"
    )]
    pub(super) apply: Option<PathBuf>,
    /// Also remove the resources and settings that were added by hand to the objects in the --apply file
    #[arg(long, env = "WARREN_APPLY_PRUNE", help_heading = "Runtime", value_parser = clap::builder::BoolishValueParser::new())]
    pub(super) apply_prune: bool,
    #[command(flatten)]
    pub(super) settings: GatewaySettings,
    #[command(flatten)]
    pub(super) keys: KeyRotationArgs,
    /// JSON file to write when the gateway is ready: {"id","listen","metrics","url","ca","token"}
    #[arg(
        long,
        env = "WARREN_READY_FILE",
        value_name = "FILE",
        help_heading = "Runtime"
    )]
    pub(super) ready_file: Option<PathBuf>,
    /// Exit immediately when stdin is closed, such as when the parent process exits
    #[arg(long, hide = true)]
    pub(super) stop_with_stdin: bool,
}

/// Settings that are also available in the gateway's config file.
#[derive(Debug, Args, Serialize)]
pub struct GatewaySettings {
    /// Directory for keys and the SQLite store [default: /var/lib/warren/gateway]
    #[arg(
        long,
        env = "WARREN_DATA_DIR",
        value_name = "DIR",
        help_heading = "Storage"
    )]
    pub(super) data_dir: Option<PathBuf>,
    /// Address to listen on for tunnels, enrollment and the admin API [default: port 443 of every
    /// IPv4 and IPv6 address]
    #[arg(
        long,
        env = "WARREN_LISTEN",
        value_name = "ADDR",
        help_heading = "Network"
    )]
    pub(super) listen: Option<String>,
    /// URL that agents and users connect to [default: derived from --listen]
    #[arg(
        long,
        env = "WARREN_PUBLIC_URL",
        value_name = "URL",
        help_heading = "Network"
    )]
    pub(super) public_url: Option<String>,
    /// Host at which callers reach resource ports and dedicated ports [default: the host of the
    /// public URL]
    #[arg(
        long,
        env = "WARREN_ADVERTISED_HOST",
        value_name = "HOST",
        help_heading = "Network"
    )]
    pub(super) advertised_host: Option<String>,
    /// Additional hostname or IP address to include in the gateway's certificate (repeatable)
    #[arg(
        long = "alias",
        env = "WARREN_ALIASES",
        value_name = "NAME",
        value_delimiter = ',',
        help_heading = "TLS"
    )]
    pub(super) aliases: Vec<String>,
    /// Parent domain for resource hostnames, such as apps.example.com; these hostnames are served
    /// on the gateway's port
    #[arg(
        long,
        env = "WARREN_DOMAIN",
        value_name = "DOMAIN",
        help_heading = "Network"
    )]
    pub(super) domain: Option<String>,
    /// Address or CIDR range of a load balancer whose PROXY protocol and X-Forwarded-For headers
    /// are accepted (repeatable)
    #[arg(
        long = "trusted-proxy",
        env = "WARREN_TRUSTED_PROXIES",
        value_name = "CIDR",
        value_delimiter = ',',
        help_heading = "Network"
    )]
    pub(super) trusted_proxies: Vec<String>,
    /// Accept wss:// clients, which carry their TLS connection inside a WebSocket, for a load
    /// balancer that terminates TLS
    #[arg(long, env = "WARREN_WEBSOCKET_TRANSPORT", help_heading = "TLS")]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) websocket_transport: bool,
    /// Get and renew a public certificate from Let's Encrypt, and accept its terms of service. The
    /// CA must be able to reach the gateway on port 443
    #[arg(long, env = "WARREN_ACME", help_heading = "TLS", value_parser = clap::builder::BoolishValueParser::new())]
    #[serde(rename = "acme.enabled", skip_serializing_if = "std::ops::Not::not")]
    pub(super) acme: bool,
    /// TLS certificate (PEM) to present to callers that do not trust the gateway's CA. It can come
    /// from a public CA and is reloaded when the file changes
    #[arg(
        long,
        env = "WARREN_CALLER_CERT",
        value_name = "FILE",
        help_heading = "TLS"
    )]
    pub(super) caller_cert: Option<PathBuf>,
    /// Private key (PEM) for --caller-cert [default: read from the certificate file]
    #[arg(
        long,
        env = "WARREN_CALLER_KEY",
        value_name = "FILE",
        help_heading = "TLS"
    )]
    pub(super) caller_key: Option<PathBuf>,
    /// URL that peer gateways use to reach this gateway [default: the public URL]
    #[arg(
        long,
        env = "WARREN_INTERNAL_URL",
        value_name = "URL",
        help_heading = "Network"
    )]
    pub(super) internal_url: Option<String>,
    /// Address on which to serve /metrics, /livez and /readyz [default: none]
    #[arg(
        long,
        env = "WARREN_METRICS",
        value_name = "ADDR",
        help_heading = "Observability"
    )]
    pub(super) metrics: Option<String>,
    /// Database that stores groups, identities, tokens and the audit log: sqlite:PATH or
    /// postgres://USER@HOST:PORT/DATABASE [default: sqlite:DATA_DIR/gateway.db]
    #[arg(
        long,
        env = "WARREN_STORE",
        value_name = "STORE",
        hide_env_values = true,
        help_heading = "Storage"
    )]
    pub(super) store: Option<String>,
    /// File containing the PostgreSQL password (or set WARREN_STORE_PASSWORD)
    #[arg(
        long,
        env = "WARREN_STORE_PASSWORD_FILE",
        value_name = "FILE",
        help_heading = "Storage"
    )]
    pub(super) store_password_file: Option<PathBuf>,
    /// Default IP address on which resources listen for callers [default: 127.0.0.1]
    #[arg(
        long,
        env = "WARREN_INGRESS_HOST",
        value_name = "IP",
        help_heading = "Network"
    )]
    #[serde(rename = "ingress.host")]
    pub(super) ingress_host: Option<String>,
    /// Port range for resources that do not specify a port [default: 20000-29999]
    #[arg(
        long,
        env = "WARREN_INGRESS_PORTS",
        value_name = "RANGE",
        help_heading = "Network"
    )]
    #[serde(rename = "ingress.ports")]
    pub(super) ingress_ports: Option<String>,
    /// Port range for the dedicated ports of callers [default: 30000-32767]
    #[arg(
        long,
        env = "WARREN_DEDICATED_PORTS",
        value_name = "RANGE",
        help_heading = "Network"
    )]
    #[serde(rename = "ingress.dedicated_ports")]
    pub(super) dedicated_ports: Option<String>,
    /// File containing the key that encrypts secrets at rest; created on first start [default:
    /// DATA_DIR/operator.key]
    #[arg(
        long,
        env = "WARREN_OPERATOR_KEY_FILE",
        value_name = "FILE",
        help_heading = "Storage"
    )]
    pub(super) operator_key_file: Option<PathBuf>,
    /// How long to wait for open sessions to finish on shutdown [default: 30s]
    #[arg(
        long,
        env = "WARREN_DRAIN_TIMEOUT",
        value_name = "DURATION",
        help_heading = "Runtime"
    )]
    pub(super) drain_timeout: Option<String>,
    /// Number of worker threads, 1 to 1024 [default: half of the CPUs]
    #[arg(
        long,
        env = "WARREN_THREADS",
        value_name = "N",
        help_heading = "Runtime"
    )]
    pub(super) threads: Option<String>,
    #[command(flatten)]
    #[serde(flatten)]
    pub(super) log: LogArgs,
}

/// Run an agent.
///
/// Flags override environment variables, which override the config file. The registration token is
/// needed only on first start; after that, the agent uses the identity in its data directory. If no
/// proxy is configured, the agent uses HTTPS_PROXY or ALL_PROXY.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  warren agent --data-dir /var/lib/warren/agent --gateway https://gateway.example.com --token @site-1.jwt --egress-allow db.corp:5432
  warren agent install --gateway https://gateway.example.com --token @site-1.jwt --egress-allow db.corp:5432
  WARREN_URL=https://gateway.example.com REGISTRATION_JWT=eyJ... NAME='Acme SQL' APP_HOST=sql.acme APP_PORT=1433 warren agent

SIGTERM or SIGINT starts a graceful shutdown; a second signal exits immediately.
SIGHUP reloads the config file, and SIGUSR2 starts a hot restart (see `warren agent upgrade`).")]
pub struct AgentArgs {
    /// Path to the YAML config file (see docs/reference/configuration.md)
    #[arg(long, env = "WARREN_CONFIG", value_name = "FILE")]
    pub(super) config: Option<PathBuf>,
    /// Print the effective configuration and exit
    #[arg(long)]
    pub(super) dump_config: bool,
    #[command(flatten)]
    pub(super) site: SiteArgs,
    /// Number of parallel tunnels, 1 to 8 [default: 2]
    #[arg(
        long,
        env = "WARREN_TUNNELS",
        value_name = "N",
        help_heading = "Gateway connection"
    )]
    pub(super) tunnels: Option<String>,
    /// Raft timing profile: lan, wan or slow-disk [default: lan]
    #[arg(
        long,
        env = "WARREN_RAFT_PROFILE",
        value_name = "PROFILE",
        help_heading = "Group"
    )]
    pub(super) raft_profile: Option<String>,
    /// How long to wait for open sessions to finish on shutdown [default: 30s]
    #[arg(
        long,
        env = "WARREN_DRAIN_TIMEOUT",
        value_name = "DURATION",
        help_heading = "Runtime"
    )]
    pub(super) drain_timeout: Option<String>,
    /// Number of worker threads, 1 to 1024 [default: half of the CPUs]
    #[arg(
        long,
        env = "WARREN_THREADS",
        value_name = "N",
        help_heading = "Runtime"
    )]
    pub(super) threads: Option<String>,
    /// StatefulSet pod that runs this agent; if a scale-down removes the pod, the agent leaves its
    /// group
    #[arg(
        long,
        env = "WARREN_POD",
        value_name = "NAMESPACE/NAME",
        help_heading = "Group"
    )]
    pub(super) pod: Option<String>,
    /// Path of a JSON status file that exists only while the agent is ready. Fields:
    /// {"id","group","peer","metrics"}
    #[arg(
        long,
        env = "WARREN_READY_FILE",
        value_name = "FILE",
        help_heading = "Runtime"
    )]
    pub(super) ready_file: Option<PathBuf>,
    /// Exit immediately when stdin is closed, such as when the parent process exits
    #[arg(long, hide = true)]
    pub(super) stop_with_stdin: bool,
    /// Write logs to FILE instead of stderr
    #[cfg(windows)]
    #[arg(long, hide = true, value_name = "FILE")]
    pub log_file: Option<PathBuf>,
    /// Run as the named Windows service (used by the service manager)
    #[cfg(windows)]
    #[arg(long, hide = true, value_name = "NAME")]
    pub service: Option<String>,
    #[command(flatten)]
    pub(super) log: LogArgs,
}

/// Logging flags.
#[derive(Debug, Args, Serialize)]
pub(crate) struct LogArgs {
    /// Log filter, such as warn or info,warren_agent=debug [default: info]
    #[arg(
        long = "log",
        env = "WARREN_LOG",
        value_name = "FILTER",
        help_heading = "Observability"
    )]
    #[serde(rename = "log.filter")]
    pub(super) filter: Option<String>,
    /// Log format [default: text]
    #[arg(long = "log-format", env = "WARREN_LOG_FORMAT", value_parser = ["text", "json"], value_name = "FORMAT", help_heading = "Observability")]
    #[serde(rename = "log.format")]
    pub(super) format: Option<String>,
}
