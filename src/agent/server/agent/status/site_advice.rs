//! What a site's admin can do about each problem.
//!
//! A condition's own advice is for operators, who have a login at the gateway. A site's admin has only
//! this host, so the advice here names a command on it, or says whom to ask.

use std::path::{self, Path, PathBuf};

use warren_agent_config::{AgentConfig, DEFAULT_DATA_DIR, InstalledAgent, ReloadableConfig};
use warren_agent_targets::{DenialReason, allow_command};
use warren_core::{
    condition::ConditionKind,
    config::Resource,
    id::Name,
    net::destination::{EgressDenial, Target},
};

/// Writes advice for one agent.
pub(super) struct SiteAdvice<'a> {
    pub(super) config: &'a AgentConfig,
    pub(super) reloadable: &'a ReloadableConfig,
}

/// How the commands on this host find the agent.
enum Installation {
    /// A service of `warren agent install`, with its instance name if it has one.
    Service(Option<Name>),
    ConfigFile(PathBuf),
    /// It has no config file, as in a container.
    FlagsOnly,
}

impl SiteAdvice<'_> {
    pub(super) fn for_agent(&self, kind: ConditionKind) -> String {
        use ConditionKind as Kind;
        match kind {
            Kind::Revoked => self.for_revocation(),
            Kind::AwaitingApproval | Kind::ReplacementApprovalRequired => {
                "ask the gateway's operator to approve this agent".to_owned()
            }
            Kind::RelayApprovalRequired => {
                "allow TCP connections from this host to the peer port of the other agents, or ask the \
                 gateway's operator to approve this agent"
                    .to_owned()
            }
            _ if kind.is_connection_failure() => self.for_connection(),
            Kind::CertificateExpired => format!(
                "check this host's clock; if it is right, the agent renews the certificate once it reaches \
                 a gateway, which `{}` tests",
                self.command("doctor")
            ),
            Kind::Paused => format!("to serve again, run `{}`", self.command("agent resume")),
            Kind::OutOfService | Kind::AllAgentsDrained => {
                "the gateway's operator has drained or disabled it; ask them to enable it".to_owned()
            }
            Kind::DiskUnwritable => format!(
                "free space on the disk that holds {0} (see `df -h {0}`), or make that directory writable",
                self.config.data_dir.display()
            ),
            Kind::RaftStopped => format!(
                "check that the disk that holds {0} works and has free space (see `df -h {0}`); the agent \
                 keeps serving sessions, and recovers by itself",
                self.config.data_dir.display()
            ),
            Kind::ConfigFileRejected => format!(
                "run `{}` to see the error, correct the file, and reload the agent",
                self.command("doctor")
            ),
            Kind::PeerRelayed => {
                "allow TCP connections in both directions between the agents' peer addresses, in each \
                 host's firewall and in any between them; until then, the group cannot change its config \
                 while the gateway is unreachable"
                    .to_owned()
            }
            Kind::NotJoined | Kind::NoQuorum | Kind::FewerAgentsThanExpected => {
                "run `sudo warren agent status` on the hosts of the other agents, and check that they can \
                 reach each other's peer addresses; if an agent is gone for good, ask the gateway's \
                 operator to revoke it"
                    .to_owned()
            }
            _ => kind.advice().to_owned(),
        }
    }

    pub(super) fn for_resource(&self, cause: ConditionKind, resource: &Resource) -> String {
        match cause {
            ConditionKind::LoginFailed => match self.describe_secrets(resource) {
                Some(secrets) => format!(
                    "check that the account exists at the target and is not locked; if its password has \
                     changed, {secrets}"
                ),
                None => cause.advice().to_owned(),
            },
            ConditionKind::SecretUnavailable => self
                .describe_secrets(resource)
                .unwrap_or_else(|| cause.advice().to_owned()),
            // The site's own denials have their own advice.
            ConditionKind::EgressDenied => {
                "ask the gateway's operator to correct the resource or the group's destination rules".to_owned()
            }
            ConditionKind::TargetDown => {
                "start the target, and check that no firewall blocks connections to it from this host; if \
                 its address is wrong, ask the gateway's operator to correct it"
                    .to_owned()
            }
            ConditionKind::WrongFolder => format!(
                "mount the share; if it was replaced on purpose, run `{}`",
                self.command("agent accept-folder FOLDER")
            ),
            _ => cause.advice().to_owned(),
        }
    }

    /// Returns the message and the fix for a target that the site's egress policy has denied.
    pub(super) fn for_denial(&self, target: &Target, reason: &DenialReason) -> (String, String) {
        let denial = match reason {
            DenialReason::Name(denial) | DenialReason::Address(_, denial) => denial,
            DenialReason::Dns(error) => {
                let fix =
                    "add the name to this site's DNS, or ask the gateway's operator to correct it";
                return (
                    format!("failed to resolve `{}`: {error}", target.host()),
                    fix.to_owned(),
                );
            }
        };

        let fix = match denial {
            EgressDenial::NotListed => format!(
                "if the gateway should reach this target, run `{}{}` on each agent's host",
                allow_command(target),
                self.selector()
            ),
            EgressDenial::Denied(_) => {
                "if the gateway should reach this target, remove that rule from `egress.deny` in the \
                 agent's config file, and reload the agent"
                    .to_owned()
            }
            EgressDenial::MetadataEndpoint(_) => {
                "ask the gateway's operator to correct the resource; this address gives out the host's \
                 cloud credentials"
                    .to_owned()
            }
        };
        (
            format!("{target} is denied by this agent's egress policy: {reason}"),
            fix,
        )
    }

    /// Returns the absolute path of the config file.
    pub(super) fn config_file(&self) -> Option<PathBuf> {
        self.config.file().map(absolute)
    }

    fn for_revocation(&self) -> String {
        let first = "the gateway's operator has removed this agent; to enroll this host as a new one, ask \
                     them for a new install command";
        match self.installation() {
            Installation::Service(_) => {
                format!(
                    "{first}, and add `--re-enroll{}` to the end of that command",
                    self.selector()
                )
            }
            _ => format!(
                "{first}, and empty {} before you run it",
                self.config.data_dir.display()
            ),
        }
    }

    fn for_connection(&self) -> String {
        let config = self.config;
        let gateways: Vec<_> = config
            .gateways
            .iter()
            .map(|url| url.target().to_string())
            .collect();
        let gateways = gateways.join(", ");

        let set_proxy = match self.installation() {
            Installation::Service(_) => {
                format!(
                    "run `{}`",
                    self.command("agent install --force --proxy URL")
                )
            }
            _ => "set `proxy` or WARREN_PROXY, and restart the agent".to_owned(),
        };
        let path = match config.proxy.in_use(&config.gateways) {
            Some(proxy) => format!(
                "the proxy {proxy} must be running and allow connections to {gateways} (to use another \
                 proxy, {set_proxy})"
            ),
            None => format!(
                "the firewall must allow outbound TCP to {gateways} (if this network requires a proxy, \
                 {set_proxy})"
            ),
        };
        format!(
            "do what the error says, and run `{}` to test each step; if the connection times out or is refused, {path}; if other networks cannot reach the gateway either, tell its operator",
            self.command("doctor")
        )
    }

    /// Says how to update each secret that the resource's credentials use.
    fn describe_secrets(&self, resource: &Resource) -> Option<String> {
        let mut steps = Vec::new();
        for name in resource.kind.credential_secrets() {
            if self.reloadable.secrets.local.contains_key(name) {
                steps.push(format!(
                    "update the source of secret `{name}`, which is under `secrets` in the agent's config file"
                ));
            } else {
                steps.push(format!(
                    "ask the gateway's operator to set secret `{name}` to the current value"
                ));
            }
        }
        (!steps.is_empty()).then(|| steps.join(", and "))
    }

    /// Returns the command line of a `warren` subcommand for this agent.
    fn command(&self, subcommand: &str) -> String {
        format!("sudo warren {subcommand}{}", self.selector())
    }

    /// Returns the flag that selects this agent, with a leading space, unless it is the default one.
    fn selector(&self) -> String {
        let data_dir = &self.config.data_dir;
        match self.installation() {
            Installation::Service(None) => String::new(),
            Installation::Service(Some(instance)) => format!(" --instance {instance}"),
            Installation::ConfigFile(file) => format!(" --config {}", file.display()),
            Installation::FlagsOnly if data_dir == Path::new(DEFAULT_DATA_DIR) => String::new(),
            Installation::FlagsOnly => format!(" --data-dir {}", absolute(data_dir).display()),
        }
    }

    fn installation(&self) -> Installation {
        let Some(file) = self.config_file() else {
            return Installation::FlagsOnly;
        };

        match InstalledAgent::of_config_file(&file) {
            Some(installed) => Installation::Service(installed.instance),
            None => Installation::ConfigFile(file),
        }
    }
}

fn absolute(path: &Path) -> PathBuf {
    path::absolute(path).unwrap_or_else(|_| path.to_owned())
}
