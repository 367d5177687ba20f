//! The flags that describe a resource's settings.

use clap::{ArgGroup, Args};
use warren_core::{
    bandwidth::BandwidthLimit,
    config::{
        AgentLabel, AgentRef, Compression, HttpConfig, Policy, ResourceSpec, ResourceType,
        SourceAcl, WhenDown,
        spec::{AgentsSpec, HealthCheckSpec},
    },
    id::Name,
    net::destination::Target,
};

use super::LoginFlags;

#[derive(Debug, Args)]
#[group(id = "changes", multiple = true)]
#[command(group = ArgGroup::new("settings").args(["http", "folder", "commands"]))]
pub(super) struct ResourceFlags {
    /// Address that agents connect to; repeat it to add fallback targets, in order of preference
    #[arg(long, value_name = "HOST:PORT", conflicts_with_all = ["folder", "commands"])]
    target: Vec<Target>,
    #[arg(long = "type", value_name = "TYPE", help = resource_type_help())]
    resource_type: Option<ResourceType>,
    /// Proxy HTTP requests: `on`, or settings such as tls=ca:corp-ca,bearer=secret:erp
    ///
    /// Connection settings: tls=on|off|ca:SECRET|pin:SHA256, host=NAME, preserve_host=on,
    /// client_certificate=secret:NAME. To accept browser requests from another origin, such as a SAML
    /// identity provider, add origin=https://HOST (repeatable).
    ///
    /// To authenticate to the application, choose one method. For a password, set user and
    /// password=secret:NAME (add ntlm=on for NTLM). For a bearer token, set bearer=secret:NAME. For
    /// a custom header, set header and value=secret:NAME. For OAuth, set token_url, client_id,
    /// client_secret=secret:NAME and optionally scope.
    #[arg(long, value_name = "SETTINGS")]
    http: Option<HttpConfig>,
    /// Serve a folder that is defined in the agents' config files
    #[arg(long, value_name = "NAME")]
    folder: Option<Name>,
    /// Serve a command set defined in the agents' config files
    #[arg(long, value_name = "NAME")]
    commands: Option<Name>,
    /// Who can connect to the port: open, token, or comma-separated networks such as 10.1.0.0/16
    /// [default: auto]
    ///
    /// With `auto`, a port that needs no token must be on a loopback address. A token is always
    /// required for databases, folders and commands. HTTP applications also require one if they use
    /// stored credentials. For a TCP resource, choosing `token` closes the port, so callers must
    /// use `warren connect` instead.
    #[arg(long, value_name = "ACCESS")]
    callers: Option<SourceAcl>,
    /// Listen address on the gateway; if you omit this option or specify port 0, a new resource is
    /// assigned an unused port
    #[arg(long, value_name = "[IP:]PORT")]
    pub(super) listen: Option<String>,
    /// Serve the resource only from these agents (comma-separated names or IDs, in order of
    /// preference)
    #[arg(long, value_name = "AGENTS", value_delimiter = ',')]
    agents: Vec<AgentRef>,
    /// Serve the resource only from agents that have all of these routing labels (comma-separated)
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',')]
    selector: Vec<AgentLabel>,
    /// Serve the resource from all agents (the default)
    #[arg(long, conflicts_with_all = ["agents", "selector"])]
    all_agents: bool,
    /// Load balancing policy: p2c (the default), round_robin, least_sessions, sticky or
    /// active_standby (the default for folders)
    ///
    /// With active_standby, all sessions use the most preferred agent that is available, so the
    /// target sees one source address.
    #[arg(long)]
    policy: Option<Policy>,
    /// Maximum number of concurrent sessions in the whole group, or 0 for no limit; a limit implies
    /// active_standby
    #[arg(long, value_name = "N")]
    max_sessions: Option<u32>,
    /// Close PostgreSQL and MySQL sessions at their next pause once they are this old: 1s to 30d,
    /// or `none`
    #[arg(long, value_name = "DURATION")]
    max_session_age: Option<String>,
    /// Bandwidth limit in the whole group, such as 90Mbit or outbound=20Mbit,inbound=100Mbit;
    /// `none` removes it
    ///
    /// A single rate applies to each direction. Outbound is traffic from the site. Rates are bits
    /// per second (kbit, Mbit or Gbit), including protocol headers.
    #[arg(long, value_name = "LIMIT")]
    bandwidth: Option<BandwidthLimit>,
    /// Compress sessions between the gateway and the agent: off (the default) or zstd
    ///
    /// Rows, CSV and JSON then pass a slow link several times faster. Logins and HTTP headers are
    /// not compressed. Leave it off if the data mixes secrets with text that an attacker can
    /// choose, because the compressed size can reveal them.
    #[arg(long, value_name = "ALGORITHM")]
    compression: Option<Compression>,
    /// How long a session waits for a new tunnel after its own breaks: 0s to 1h, or `default`
    ///
    /// With 0s, the session is reset on both sides, and data that was in flight is not delivered
    /// late.
    #[arg(long, value_name = "DURATION")]
    resume_timeout: Option<String>,
    /// Health check: `off`, `default`, or an interval and what to check, such as 30s or
    /// 5s,path=/healthz
    ///
    /// For HTTP, set path=PATH and optionally status=200-299. For other TCP services, set
    /// expect=TEXT and optionally send=TEXT, with the escapes \r, \n, \t, \\ and \xNN. For
    /// PostgreSQL and MySQL, `writable` requires a server that accepts writes. The value replaces
    /// all earlier health check settings.
    #[arg(long, value_name = "SETTINGS")]
    health_check: Option<HealthCheckSpec>,
    /// What to do with new TCP connections while no agent can reach the target: refuse (the
    /// default) or accept
    #[arg(long, value_name = "ACTION")]
    when_down: Option<WhenDown>,
    /// Send the client address to the target in a PROXY protocol v2 header; the target must be
    /// configured to accept this header
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    proxy_protocol: Option<bool>,
    /// Free-form description
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
}

fn resource_type_help() -> String {
    let types: Vec<_> = ResourceType::all().map(ResourceType::as_str).collect();
    format!(
        "Resource type: {}; usually implied by the options below",
        types.join(", ")
    )
}

impl ResourceFlags {
    pub(super) fn to_spec(&self, logins: LoginFlags) -> ResourceSpec {
        let selects_agents =
            self.all_agents || !self.agents.is_empty() || !self.selector.is_empty();
        let spec = ResourceSpec {
            r#type: self.resource_type,
            target: self.target.first().map(ToString::to_string),
            fallback_targets: self
                .target
                .iter()
                .skip(1)
                .map(ToString::to_string)
                .collect(),
            agents: selects_agents.then(|| AgentsSpec {
                names: self.agents.iter().map(ToString::to_string).collect(),
                labels: self.selector.iter().map(ToString::to_string).collect(),
                quick_start: None,
            }),
            max_sessions: self.max_sessions,
            max_session_age: self.max_session_age.clone(),
            bandwidth: self.bandwidth.map(|limit| limit.to_string()),
            compression: self.compression,
            resume_timeout: self.resume_timeout.clone(),
            logins: logins.0,
            http: self.http.as_ref().map(Into::into),
            folder: self.folder.as_ref().map(Into::into),
            commands: self.commands.as_ref().map(Into::into),
            policy: self.policy,
            health_check: self.health_check.clone(),
            when_down: self.when_down,
            proxy_protocol: self.proxy_protocol,
            description: self.description.clone(),
            ..ResourceSpec::default()
        };

        match &self.callers {
            Some(callers) => spec.with_callers(callers),
            None => spec,
        }
    }
}
