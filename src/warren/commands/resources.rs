//! `warren resources`: manages and tests resources.

use anyhow::bail;
use clap::{ArgGroup, Args, Subcommand};
use warren_api::v1;
use warren_client::with_deadline;
use warren_core::{condition::ConditionKind, status::target_usage::DEVICE_ADVICE};
use warren_terminal::{
    exit::CliError,
    output::{OutputFormat, PaginationArgs, print, print_stderr},
    views::no_auth_warning,
};
use warren_tunnel::OpenResult;

mod flags;
mod hosts_file;
mod login_flags;
mod port_hint;
mod resolve_and_confirm;

use flags::ResourceFlags;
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

/// Prints a resource, and its warnings on standard error.
fn show_resource(resource: &v1::Resource, format: OutputFormat) -> anyhow::Result<()> {
    format.show(resource)?;
    print_outdated_sessions(resource.outdated_sessions, Some(&resource.group));
    if let Some(warning) = no_auth_warning(resource) {
        warning.lines().for_each(print_stderr);
    }
    for warning in &resource.warnings {
        print_stderr(format_args!("warning: {warning}"));
        if advises_no_health_check(warning) {
            print_stderr(format_args!(
                "hint: run `warren resources update {} --group {} --health-check off`",
                resource.name, resource.group
            ));
        }
    }
    Ok(())
}

/// Returns whether `warning` advises turning off the health check.
fn advises_no_health_check(warning: &str) -> bool {
    warning.ends_with(DEVICE_ADVICE)
}

/// Fails with the most specific explanation, unless some agent has reached the resource `name`.
fn check_test_results(name: &str, results: &[v1::ProbeResult]) -> anyhow::Result<()> {
    if results.is_empty() {
        bail!("no agent matches the agent selector of resource `{name}`");
    }
    if has_result(results, OpenResult::Ok.as_str()) {
        return Ok(());
    }

    let login_failures = [
        OpenResult::LoginFailed,
        OpenResult::LoginUnavailable,
        OpenResult::SecretNotAllowed,
    ];
    if login_failures
        .iter()
        .any(|failure| has_result(results, failure.as_str()))
    {
        bail!("failed to log in to resource `{name}`");
    }
    if has_result(results, ConditionKind::NoTunnel.code()) {
        bail!("no agent connected to this gateway can reach resource `{name}`");
    }
    bail!("no agent can reach resource `{name}`")
}

fn has_result(results: &[v1::ProbeResult], code: &str) -> bool {
    results.iter().any(|probe| probe.result == code)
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
            check_test_results(&name, &response.results)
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
