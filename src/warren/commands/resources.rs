//! `warren resources`: manages and tests resources.

use anyhow::bail;
use clap::{ArgGroup, Args, Subcommand};
use warren_api::v1;
use warren_client::with_deadline;
use warren_core::{
    bandwidth::BandwidthLimit,
    config::{
        AgentLabel, AgentRef, Compression, HttpConfig, Policy, ResourceSpec, ResourceType,
        SourceAcl, WhenDown,
        spec::{AgentsSpec, HealthCheckSpec},
    },
    id::Name,
    net::destination::Target,
    status::target_usage::DEVICE_ADVICE,
};
use warren_terminal::{
    exit::CliError,
    output::{OutputFormat, PaginationArgs, print, print_stderr},
    views::no_auth_warning,
};

mod hosts_file;
mod login_flags;
mod port_hint;
mod resolve_and_confirm;

use login_flags::LoginFlags;
use resolve_and_confirm::{confirm_delete, resolve_group};

use super::{
    ApiCommand,
    metadata_flags::{FilterArgs, MetadataArgs},
    sessions::print_outdated_sessions,
};

#[derive(Debug, Subcommand)]
pub(crate) enum ResourcesCommand {
    /// Create a resource
    ///
    /// Exposes a service on the site's network through the gateway and prints the address that
    /// clients connect to.
    #[command(
        after_help = "Examples:\n  warren resources create ssh --group site-1 --target bastion.internal:22 --callers token\n  \
                      warren resources create orders --group site-1 --target db.internal:5432 --postgres user=app,password=secret:orders-db\n  \
                      warren resources create erp --group site-1 --target erp.internal:443 --http bearer=secret:erp\n  \
                      warren resources create invoices --group site-1 --folder invoices"
    )]
    Create(Box<CreateResourceArgs>),
    /// List resources
    List {
        /// Only include resources in this group (name or ID)
        #[arg(long, value_name = "GROUP")]
        group: Option<String>,
        /// Show only resources that belong to this customer (name or ID)
        #[arg(long, value_name = "CUSTOMER")]
        customer: Option<String>,
        #[command(flatten)]
        filter: FilterArgs,
        #[command(flatten)]
        pagination: PaginationArgs,
    },
    /// Show a resource's settings and health
    Show {
        /// Resource name
        name: String,
        /// Group name or ID; required if several groups have a resource with this name
        #[arg(long, value_name = "GROUP")]
        group: Option<String>,
    },
    /// Test whether each selected agent can connect to a resource
    ///
    /// For a database resource, agents also test the login. Exits with code 1 if no agent can reach
    /// the resource.
    #[command(after_help = "Example:\n  warren resources test orders")]
    Test {
        /// Resource name
        name: String,
        /// Group name or ID; required if several groups have a resource with this name
        #[arg(long, value_name = "GROUP")]
        group: Option<String>,
    },
    /// Print hosts file entries that map private host names to the gateway
    ///
    /// An entry is printed for each resource that listens on the same port number as its target.
    #[command(
        after_help = "Example:\n  warren resources hosts --group site-1 | sudo tee -a /etc/hosts"
    )]
    Hosts {
        /// Only include resources in this group (name or ID)
        #[arg(long, value_name = "GROUP")]
        group: Option<String>,
    },
    /// Update a resource
    ///
    /// Settings that you omit stay unchanged. If you pass a type option (such as --postgres, --http
    /// or --folder), it sets the resource type and replaces all previous settings for that type.
    /// Use --type tcp to change a resource back to plain TCP.
    Update(Box<UpdateResourceArgs>),
    /// Delete a resource and close its port
    Delete {
        /// Resource name
        name: String,
        /// Group name or ID; required if several groups have a resource with this name
        #[arg(long, value_name = "GROUP")]
        group: Option<String>,
        /// Fail unless the group's config is at this revision
        #[arg(long, value_name = "N")]
        expect_revision: Option<u64>,
        /// Skip the confirmation prompt when the resource has open sessions
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, Args)]
#[command(override_usage = "\
    warren resources create [OPTIONS] --group <GROUP> --target <HOST:PORT> <NAME>\n       \
    warren resources create [OPTIONS] --group <GROUP> --folder <NAME> <NAME>\n       \
    warren resources create [OPTIONS] --group <GROUP> --commands <NAME> <NAME>")]
#[command(group = ArgGroup::new("destination").required(true).args(["target", "folder", "commands"]))]
pub(crate) struct CreateResourceArgs {
    /// Resource name: up to 63 lowercase letters, digits, hyphens, underscores or periods
    name: String,
    /// Group name or ID
    #[arg(long, value_name = "GROUP")]
    group: String,
    #[command(flatten)]
    settings: ResourceArgs,
}

#[derive(Debug, Args)]
#[command(override_usage = "warren resources update <OPTIONS> <NAME>")]
#[command(mut_group("changes", |group| group.required(true).args(MetadataArgs::IDS)))]
pub(crate) struct UpdateResourceArgs {
    /// Resource name
    name: String,
    /// Group name or ID; required if several groups have a resource with this name
    #[arg(long, value_name = "GROUP")]
    group: Option<String>,
    #[command(flatten)]
    settings: ResourceArgs,
}

// The options that `create` and `update` share.
#[derive(Debug, Args)]
#[group(skip)]
struct ResourceArgs {
    #[command(flatten)]
    options: ResourceFlags,
    #[command(flatten)]
    logins: LoginFlags,
    #[command(flatten)]
    metadata: MetadataArgs,
    /// Fail unless the group's config is at this revision
    #[arg(long, value_name = "N")]
    expect_revision: Option<u64>,
}

#[derive(Debug, Args)]
#[group(id = "changes", multiple = true)]
#[command(group = ArgGroup::new("settings").args(["http", "folder", "commands"]))]
struct ResourceFlags {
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
    listen: Option<String>,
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

impl ResourceArgs {
    fn into_request(self, group: String, name: String) -> anyhow::Result<v1::Resource> {
        let settings = v1::Resource::from_spec(&self.options.to_spec(self.logins))?;
        Ok(v1::Resource {
            group,
            name,
            listen: self.options.listen,
            labels: self.metadata.labels(),
            display_name: self.metadata.display_name,
            external_id: self.metadata.external_id,
            expected_revision: self.expect_revision,
            ..settings
        })
    }
}

impl ResourceFlags {
    fn to_spec(&self, logins: LoginFlags) -> ResourceSpec {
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

/// Prints a resource, and its warnings on standard error.
fn show_resource(resource: &v1::Resource, format: OutputFormat) -> anyhow::Result<()> {
    format.show(resource)?;
    print_outdated_sessions(resource.outdated_sessions, Some(&resource.group));
    if let Some(warning) = no_auth_warning(resource) {
        warning.lines().for_each(print_stderr);
    }
    for warning in &resource.warnings {
        print_stderr(format_args!("warning: {warning}"));
        if warning.ends_with(DEVICE_ADVICE) {
            print_stderr(format_args!(
                "hint: run `warren resources update {} --group {} --health-check off`",
                resource.name, resource.group
            ));
        }
    }
    Ok(())
}

/// Says why a test has failed, or returns `None` if any agent has reached the resource.
fn test_failure(results: &[v1::ProbeResult]) -> Option<&'static str> {
    let outcomes: Vec<_> = results.iter().map(|probe| probe.result.as_str()).collect();
    if outcomes.contains(&"ok") {
        None
    } else if outcomes.iter().any(|it| {
        matches!(
            *it,
            "login_failed" | "login_unavailable" | "secret_not_allowed"
        )
    }) {
        Some("failed to log in to resource")
    } else if outcomes.is_empty() {
        Some("no agent matches the agent selector of resource")
    } else if outcomes.contains(&"no_tunnel") {
        Some("no agent connected to this gateway can reach resource")
    } else {
        Some("no agent can reach resource")
    }
}

pub(crate) async fn run(
    command: ApiCommand<ResourcesCommand>,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let api = command.api.connect().await?;
    let mut resources = api.resources();

    match command.subcommand {
        ResourcesCommand::Create(args) => {
            let request = args.settings.into_request(args.group, args.name)?;
            let note = port_hint::hint_for_target(request.target());
            let created = Box::pin(with_deadline(resources.create(request))).await?;

            show_resource(&created, format)?;
            if let Some(note) = note {
                print_stderr(note);
            }
            Ok(())
        }
        ResourcesCommand::List {
            group,
            customer,
            filter,
            pagination: PaginationArgs { limit, page_token },
        } => {
            let group = group.unwrap_or_default();
            let request = v1::ListResourcesRequest {
                group,
                customer: customer.unwrap_or_default(),
                search: filter.search,
                external_id: filter.external_id.unwrap_or_default(),
                labels: filter.labels,
                page_size: limit,
                page_token,
                ..Default::default()
            };
            let response = with_deadline(resources.list(request)).await?;
            PaginationArgs::print_next_page_hint(&response.next_page_token);
            format.show(&response)
        }
        ResourcesCommand::Hosts { group } => {
            let request = v1::ListResourcesRequest {
                group: group.unwrap_or_default(),
                ..Default::default()
            };
            let response = with_deadline(resources.list(request)).await?;
            print(&hosts_file::render(&response.resources))
        }
        ResourcesCommand::Show { name, group } => {
            let group = resolve_group(&api, group, &name).await?;
            let response =
                with_deadline(resources.get(v1::GetResourceRequest { group, name })).await?;
            show_resource(&response, format)
        }
        ResourcesCommand::Test { name, group } => {
            let group = resolve_group(&api, group, &name).await?;
            let request = v1::TestResourceRequest {
                group,
                name: name.clone(),
            };
            let response = with_deadline(resources.test(request)).await?;
            format.show(&response)?;
            match test_failure(&response.results) {
                Some(message) => bail!("{message} `{name}`"),
                None => Ok(()),
            }
        }
        ResourcesCommand::Update(args) => {
            let group = resolve_group(&api, args.group, &args.name).await?;
            let request = args.settings.into_request(group, args.name)?;
            let updated = Box::pin(with_deadline(resources.update(request))).await?;
            show_resource(&updated, format)
        }
        ResourcesCommand::Delete {
            name,
            group,
            expect_revision,
            force,
        } => {
            let group = resolve_group(&api, group, &name).await?;
            if !force && !confirm_delete(&api, &group, &name).await? {
                let message = "deletion canceled; use --force to skip the confirmation";
                return Err(CliError::usage(message).into());
            }

            let request = v1::DeleteResourceRequest {
                group,
                name: name.clone(),
                expected_revision: expect_revision,
                allow_pending: false,
            };
            let changed = with_deadline(resources.delete(request)).await?;
            let message = format!("Deleted resource {name} (revision {})", changed.revision);
            format.show_result(&changed, message)
        }
    }
}
