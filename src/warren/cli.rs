//! The top-level command line: its subcommands and their help. [`dispatch`] runs them.

use clap::{Args, Parser, Subcommand};
use warren_client::ConnectionArgs;
use warren_demo::DemoArgs;
use warren_install::service::AgentServiceCommand;
use warren_process::serve::{AgentArgs, GatewayArgs};
use warren_terminal::output::OutputFormat;

use crate::commands::{
    ApiCommand,
    access::{ca, callers, contexts, locks, login, tokens, users},
    agents, apply, config, connect, customers, groups,
    monitoring::{audit, events, gateways, notifications, readiness_probe, status, webhooks},
    resources, secrets, sessions,
    site::{doctor, site_key},
    updates, version,
};

#[cfg(unix)]
use warren_install::service::GatewayServiceCommand;

pub(crate) mod completion;
pub(crate) mod dispatch;
pub(crate) mod help;
pub(crate) mod man;
#[cfg(windows)]
mod windows_service;

const EXAMPLES: &str = "\
Try it on this machine, with no setup:
  warren demo

Start a gateway, then an agent behind the firewall:
  warren gateway --data-dir gw --public-url https://gateway.example.com
  warren login https://gateway.example.com --ca gw/ca.pem --token @gw/admin.token
  warren groups create site-1
  warren tokens create --group site-1 > site-1.jwt
  warren agent --data-dir agent --gateway https://gateway.example.com --token @site-1.jwt --egress-allow db:5432

Make a private database reachable through the gateway:
  warren resources create db --group site-1 --target db.internal:5432
  warren status

Exit codes:
  0  Success
  1  Failure
  2  Usage or configuration error
  3  Refused (invalid token, permission denied, safety check, or no quorum)
  4  Unreachable";

/// Highly available access to private systems through outbound-only agents.
///
/// Agents run behind a firewall that blocks all inbound connections. They connect out to a gateway
/// on port 443 and form a group that shares one configuration. The gateway exposes each private
/// target on a host and port, and load balances sessions across the healthy agents.
#[derive(Debug, Parser)]
#[command(name = "warren", version = warren_core::release::version(), after_long_help = EXAMPLES, propagate_version = true, arg_required_else_help = true)]
pub(crate) struct Cli {
    /// Output format
    #[arg(
        long,
        short,
        global = true,
        value_enum,
        default_value_t,
        env = "WARREN_OUTPUT",
        value_name = "FORMAT",
        help_heading = "Global options"
    )]
    pub(crate) output: OutputFormat,
    #[command(subcommand)]
    pub(crate) command: CliCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CliCommand {
    /// Run a local failover demo with one gateway and three agents
    Demo(DemoArgs),
    /// Log in to a gateway and save the connection as a context
    ///
    /// Verifies the API token with the gateway, then saves the token, URL and CA certificate path
    /// to ~/.config/warren/config.yaml, which only you can read. Later commands use these saved
    /// settings by default. To find the initial admin token, see the admin.token file in the
    /// gateway's data directory.
    Login(login::LoginArgs),
    /// Remove the saved token from a context
    ///
    /// The context keeps its URL and CA certificate, so you can log in again with `warren login`.
    /// The token is not revoked.
    Logout(login::LogoutArgs),
    /// Show the current user, role and gateway
    Whoami(ConnectionArgs),
    /// Show an overview of the gateway, its groups and any problems
    ///
    /// Lists up to 15 groups, unhealthy groups first. An agent is online if it has a tunnel to any
    /// gateway. Exits with code 0 even if there are problems.
    Status(status::StatusArgs),
    /// Print the client and gateway versions
    ///
    /// If the gateway is not configured or cannot be reached, the command still prints the client
    /// version and succeeds.
    Version(version::VersionArgs),
    /// Run a gateway, or install it as a system service
    Gateway(Box<GatewayCommand>),
    /// Run, install, check or pause the agent on this host
    Agent(Box<AgentCommand>),
    /// Manage customers (the tenants that own groups)
    Customers(ApiCommand<customers::CustomersCommand>),
    /// Manage groups (sets of agents that serve the same site)
    Groups(ApiCommand<groups::GroupsCommand>),
    /// Manage the agents of any site, through the gateway
    Agents(ApiCommand<agents::AgentsCommand>),
    /// Show the status of all gateways
    Gateways(ApiCommand<gateways::GatewaysCommand>),
    /// Update the agents of sites that have opted in
    Updates(ApiCommand<updates::UpdatesCommand>),
    /// Manage resources (the private services that agents expose)
    Resources(ApiCommand<resources::ResourcesCommand>),
    /// Manage registration tokens for enrolling agents
    Tokens(ApiCommand<tokens::TokensCommand>),
    /// View, replace and roll back a group's configuration
    Config(ApiCommand<config::ConfigCommand>),
    /// Make the setup match a file, and remove what has left it
    ///
    /// Creates and updates what the file declares, and prints the changes. If the file has errors,
    /// lists them and changes nothing. Applying the same file again changes nothing.
    /// Resources of a group without agents take effect when its first agent joins.
    Apply(apply::ApplyArgs),
    /// Inspect sessions and how they were routed
    Sessions(ApiCommand<sessions::SessionsCommand>),
    /// Suspend access to a resource, group or customer, or by a caller
    ///
    /// Open sessions end, and new ones are refused until you run `warren unlock`. A lock changes no
    /// config or token, and needs neither quorum nor an agent.
    Lock(locks::LockArgs),
    /// Resume access after `warren lock`
    Unlock(ApiCommand<locks::Target>),
    /// Manage users of the admin API
    Users(ApiCommand<users::UsersCommand>),
    /// Manage callers (the clients allowed to use resources)
    Callers(ApiCommand<callers::CallersCommand>),
    /// Forward local ports to resources
    ///
    /// You only need a caller token (or an API token) and access to the gateway's HTTPS port. If
    /// the connection to the gateway drops, the command reconnects automatically and resumes open
    /// sessions.
    Connect(connect::ConnectArgs),
    /// Print the S3 credentials that a caller uses to access folders
    #[command(name = "s3-keys")]
    S3Keys(connect::S3KeysArgs),
    /// Manage the encrypted credentials that agents use for targets
    Secrets(ApiCommand<secrets::SecretsCommand>),
    /// Create or inspect the key that encrypts a site's secrets
    #[command(subcommand)]
    SiteKey(site_key::SiteKeyCommand),
    /// List and test the receivers of alerts for operators
    Notifications(ApiCommand<notifications::NotificationsCommand>),
    /// Manage the URLs that receive events for applications
    Webhooks(ApiCommand<webhooks::WebhooksCommand>),
    /// View what happened to agents, groups and resources
    Events(ApiCommand<events::EventsCommand>),
    /// View who changed what, and which requests were denied
    Audit(ApiCommand<audit::AuditCommand>),
    /// List and switch between saved logins (contexts)
    #[command(subcommand)]
    Context(contexts::ContextCommand),
    /// Diagnose connectivity from this machine to the gateway
    ///
    /// Run this on the agent's machine. For an installed agent, it uses the service's user, config file
    /// and environment; otherwise, give it the same settings as the agent. It checks each hop and
    /// reports the one that fails. It makes no changes, so it is safe to run before the agent's
    /// first start or while the agent is running.
    Doctor(Box<doctor::DoctorArgs>),
    /// Print the gateway's CA certificate
    Ca(ca::CaArgs),
    /// Check whether a gateway or an agent is ready
    Probe(readiness_probe::ProbeArgs),
    /// Print a shell completion script
    Completion(completion::CompletionArgs),
    /// Generate man pages
    Man(man::ManArgs),
}

/// Runs the gateway, or installs or uninstalls it as a service.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct GatewayCommand {
    #[cfg(unix)]
    #[command(subcommand)]
    pub(crate) service: Option<GatewayServiceCommand>,
    #[command(flatten)]
    pub(crate) run: GatewayArgs,
}

/// Runs an agent, or installs or uninstalls it as a service.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct AgentCommand {
    #[command(subcommand)]
    pub(crate) command: Option<AgentSubcommand>,
    #[command(flatten)]
    pub(crate) run: AgentArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum AgentSubcommand {
    #[command(flatten)]
    Service(AgentServiceCommand),
    #[command(flatten)]
    Site(crate::commands::site::SiteCommand),
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::*;

    #[test]
    fn clap_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn man_writes_pages_for_nested_commands() {
        let dir = tempfile::tempdir().unwrap();
        dispatch::run(Cli::parse_from([
            "warren",
            "man",
            dir.path().to_str().unwrap(),
        ]))
        .unwrap();
        for (page, word) in [
            ("warren.1", "behind a firewall"),
            ("warren-agent-install.1", "registration token"),
        ] {
            let text = std::fs::read_to_string(dir.path().join(page))
                .unwrap()
                .to_lowercase();
            assert!(text.contains(word), "{page}: {text}");
        }
    }

    #[test]
    fn stable_command_lines_parse() {
        for line in [
            "demo --json --once",
            "gateway --config g.yaml",
            "gateway --data-dir d --listen 127.0.0.1:0 --metrics 127.0.0.1:0 --store sqlite:x --public-url https://x --ready-file r",
            "gateway --store postgres://warren@db/warren --store-password-file p --internal-url https://10.0.0.1:8443",
            "gateway --data-dir d --export store.jsonl --output json",
            "gateway --store postgres://warren@db/warren --import -",
            "gateway --data-dir d --rotate-ca force-finish -o json",
            "gateway --data-dir d --add-operator-key new.key",
            "gateway --operator-key-file new.key --drop-other-operator-keys",
            "gateway install --public-url https://gateway.example.com --domain apps.example.com --no-start --force --wait 5s",
            "gateway uninstall --dry-run",
            "agent install --re-enroll --token @t",
            "agent --config a.yaml",
            "agent --data-dir d --gateway https://a --gateway https://b --ca c --token @t --name n --peer-listen 127.0.0.1:0 --metrics 127.0.0.1:0 --ready-file r",
            "agent install",
            "agent install --gateway https://a --gateway https://b --ca c --token @t --name n --metrics 127.0.0.1:1 --no-start --force --wait 5s",
            "agent install --gateway https://a --token @t --instance acme --peer-listen 127.0.0.1:7401 --dry-run",
            "agent uninstall --leave --purge -o json",
            "customers create acme",
            "groups status g --output json",
            "groups status g --watch",
            "status site-1 -o json",
            "version --client",
            "login https://x --ca c --token @t --context prod",
            "logout",
            "whoami -o json",
            "agents drain a --wait --timeout 5m",
            "agents logs a --lines 5 --follow",
            "resources test db --group g -o json",
            "agents drain agt-0123456789 --force",
            "tokens create --group g --customer c --expires 1h --max-uses 3",
            "tokens create --group g --org-only --require-approval",
            "agents approve agt-0123456789",
            "tokens rotate --group g",
            "users create ann --role operator --customer acme --expires 90d",
            "users create ann --group acme/site",
            "users renew ann --expires 30d --overlap 1h -o json",
            "config set --group g -f - --expect-revision 4",
            "config diff --group g 3..5",
            "apply -f setup.yaml --dry-run --prune -o json",
            "config rollback 3 --group g",
            "resources create db --group g --target h:5432 --policy p2c --listen 127.0.0.1:0 -o json",
            "sessions list --api https://x --token t",
            "callers create etl --allow site-1/orders --allow site-1/* --expires 15m --customer acme -o json",
            "callers update etl --allow site-1/orders --allow site-1/web",
            "callers rotate etl --expires 1h",
            "connect site-1/orders --listen 127.0.0.1:5432 --ready-file r",
            "connect --proxy 127.0.0.1:1080",
            "s3-keys --token @etl.token -o json",
            "secrets set orders-db --group site-1 --for db.corp:5432 --from-file - -o json",
            "secrets delete orders-db --group site-1",
            "site-key new",
            "agent --site-key site.key",
            "connect site-1/ssh --stdio",
            "connect site-1/orders --exec -- psql -c 1",
            "webhooks create https://example.com/hooks --customer acme --event warren.agent.connected -o json",
            "webhooks update whk-1 --pause",
            "webhooks deliveries whk-1 --state failed",
            "events list --group site-1 --type warren.resource.down",
            "notifications list",
            "notifications test ops -o json",
            "audit list --since 7d --before 99 --actor ann --action resources --group g --failed -o json",
            "--output json sessions show 7",
            "doctor --config a.yaml --timeout 10s -o json",
            "doctor --data-dir d --gateway https://a --ca c --token @t --metrics 127.0.0.1:9101",
            "ca --data-dir d",
            "probe --metrics 127.0.0.1:9100 --live",
            "completion bash",
            "man /usr/share/man/man1",
        ] {
            let words = std::iter::once("warren").chain(line.split(' '));
            assert!(Cli::try_parse_from(words).is_ok(), "{line}");
        }
    }

    #[test]
    fn customer_flag_conflicts_with_org_only() {
        let line = "warren tokens create --group g --customer c --org-only";
        assert!(Cli::try_parse_from(line.split(' ')).is_err());
    }

    #[test]
    fn empty_selector_is_rejected() {
        for line in [
            "warren users create ann --role admin --customer",
            "warren users create ann --role admin --group",
            "warren sessions list --caller",
            "warren groups list --token",
        ] {
            let parse =
                |value| crate::build_command().try_get_matches_from(line.split(' ').chain([value]));
            assert!(parse("acme").is_ok() && parse("").is_err(), "{line}");
        }
    }
}
