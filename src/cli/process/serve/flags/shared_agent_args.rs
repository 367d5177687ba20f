//! Flags that describe an agent's site, for commands that run, install or check an agent.

use std::path::PathBuf;

use clap::Args;
use serde::Serialize;
use warren_agent_config::SiteKeyArgument;
use warren_core::settings::config_reader::KeyOverrides;

/// The agent's identity and network settings.
#[derive(Debug, Args, Serialize)]
pub struct SiteArgs {
    /// Gateway URL (repeatable)
    #[arg(
        long = "gateway",
        env = "WARREN_URL",
        value_name = "URL",
        value_delimiter = ',',
        help_heading = "Gateway connection"
    )]
    pub gateways: Vec<String>,
    /// Connect only to the given gateway URLs, and ignore those that gateways advertise
    #[arg(long, env = "WARREN_PIN_GATEWAYS", help_heading = "Gateway connection", value_parser = clap::builder::BoolishValueParser::new())]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) pin_gateways: bool,
    /// CA certificate (PEM) for verifying the gateway [default: the CA whose fingerprint the
    /// registration token carries, or else the system trust store]
    #[arg(
        long,
        env = "WARREN_CA",
        value_name = "FILE",
        help_heading = "Gateway connection"
    )]
    pub ca: Option<PathBuf>,
    /// Fingerprint of the gateway's CA certificate, for enrolling with a ServiceAccount token (see
    /// `warren ca --fingerprint`)
    #[arg(
        long,
        env = "WARREN_CA_FINGERPRINT",
        value_name = "sha256:HEX",
        help_heading = "Gateway connection"
    )]
    pub(crate) ca_fingerprint: Option<String>,
    /// Kubernetes ConfigMap in which a gateway in the same cluster publishes its CA certificate
    #[arg(
        long,
        env = "WARREN_CA_CONFIG_MAP",
        value_name = "NAMESPACE/NAME",
        help_heading = "Gateway connection"
    )]
    pub(crate) ca_config_map: Option<String>,
    /// File containing the site key, or the key itself (wsk_...), which decrypts the group's
    /// secrets; use the same key on every agent at the site
    #[arg(
        long,
        env = "WARREN_SITE_KEY",
        value_name = "FILE",
        hide_env_values = true,
        help_heading = "Group"
    )]
    #[serde(skip)]
    pub site_key: Option<SiteKeyArgument>,
    /// Registration token or Kubernetes ServiceAccount token, or @FILE to read it from a file
    #[arg(
        long,
        env = "REGISTRATION_JWT",
        value_name = "TOKEN|@FILE",
        hide_env_values = true,
        help_heading = "Gateway connection"
    )]
    pub token: Option<String>,
    /// Name of the agent [default: the hostname]
    #[arg(long, env = "NAME", value_name = "NAME")]
    pub name: Option<String>,
    /// Label by which resources can select this agent (repeatable)
    #[arg(
        long = "label",
        env = "WARREN_LABELS",
        value_name = "KEY=VALUE",
        value_delimiter = ','
    )]
    pub labels: Vec<String>,
    /// Destination that the agent may connect to, such as db.corp:5432, 10.20.0.0/16 or * for all
    /// (repeatable); the installer asks if it is missing
    #[arg(
        long,
        env = "WARREN_EGRESS_ALLOW",
        value_name = "PATTERN",
        value_delimiter = ','
    )]
    #[serde(rename = "egress.allow")]
    pub egress_allow: Vec<String>,
    /// Accept managed updates that are signed with this minisign public key (repeatable)
    #[arg(
        long = "release-key",
        env = "WARREN_RELEASE_KEYS",
        value_name = "KEY",
        value_delimiter = ','
    )]
    pub(crate) release_keys: Vec<String>,
    /// Local address of connections to targets; give at most one per address family [default:
    /// chosen by the system]
    #[arg(
        long = "source-address",
        env = "WARREN_SOURCE_ADDRESS",
        value_name = "IP",
        value_delimiter = ','
    )]
    #[serde(rename = "source_address")]
    pub(crate) source_addresses: Vec<String>,
    /// Proxy for gateway connections: http://HOST:PORT, https://HOST:PORT, socks5://HOST:PORT or
    /// none. To authenticate, put USER:PASSWORD@ before HOST
    #[arg(
        long,
        env = "WARREN_PROXY",
        value_name = "URL",
        hide_env_values = true,
        help_heading = "Gateway connection"
    )]
    #[serde(skip)]
    pub proxy: Option<String>,
    /// Directory for the agent's identity and Raft log [default: /var/lib/warren/agent]
    #[arg(long, env = "WARREN_DATA_DIR", value_name = "DIR")]
    #[cfg_attr(
        windows,
        arg(
            help = r"Directory for the agent's identity and Raft log [default: C:\ProgramData\Warren\agent]"
        )
    )]
    pub data_dir: Option<PathBuf>,
    /// Address to listen on for connections from other agents in the group, or `off` to use only
    /// the gateway's relay [default: port 7400 of every IPv4 and IPv6 address]
    #[arg(
        long,
        env = "WARREN_PEER_LISTEN",
        value_name = "ADDR",
        help_heading = "Group"
    )]
    pub(crate) peer_listen: Option<String>,
    /// Address that other agents use to reach this agent [default: the --peer-listen address; if
    /// that is a wildcard, the local address of the connection to the gateway]
    #[arg(
        long,
        env = "WARREN_PEER_ADVERTISE",
        value_name = "HOST:PORT",
        help_heading = "Group"
    )]
    pub(crate) peer_advertise: Option<String>,
    /// Never relay traffic to or from other agents in the group through the gateway
    #[arg(long, env = "WARREN_NO_PEER_RELAY", help_heading = "Group", value_parser = clap::builder::BoolishValueParser::new())]
    #[serde(skip)]
    pub(crate) no_peer_relay: bool,
    /// Address on which to serve /metrics, /livez and /readyz [default: none]
    #[arg(
        long,
        env = "WARREN_METRICS",
        value_name = "ADDR",
        help_heading = "Observability"
    )]
    pub metrics: Option<String>,
    /// Host of an application to publish; the resource is named after the agent
    #[arg(
        long,
        env = "APP_HOST",
        value_name = "HOST",
        help_heading = "Quick start"
    )]
    #[serde(rename = "app.host")]
    pub app_host: Option<String>,
    /// Port of the application given by --app-host
    #[arg(
        long,
        env = "APP_PORT",
        value_name = "PORT",
        help_heading = "Quick start"
    )]
    #[serde(rename = "app.port")]
    pub(crate) app_port: Option<String>,
}

impl SiteArgs {
    /// Returns the config keys that these flags set. The site key and the proxy have rules of their
    /// own.
    pub fn keys(&self) -> KeyOverrides {
        let mut keys = KeyOverrides::default();
        keys.add(self);
        keys.add(serde_json::json!({"peer_relay": self.no_peer_relay.then_some(false)}));
        keys
    }
}
