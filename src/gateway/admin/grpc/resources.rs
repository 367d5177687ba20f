//! The `Resources` service: manages a group's resources and their listen ports.

use std::time::Instant;

use tokio::time::sleep;
use tonic::{Request, Response};
use warren_api::v1::{
    self, Auth, ChangeResponse, DeleteResourceRequest, GetResourceRequest, ListResourcesRequest,
    ListResourcesResponse, TestResourceRequest, TestResourceResponse, resources_server::Resources,
};
use warren_apply::rules::{Exposure, check_access_choice};
use warren_core::{
    config::{ListenAddress, Resource, ResourceSpec},
    group::signed_config::{Setting, SettingKey, SignedConfig},
    id::Name,
    message_formatting::redact_address,
    metadata::{Metadata, MetadataUpdate},
};
use warren_fleet::registry::RoutedResource;
use warren_gateway_config::config::IngressConfig;
use warren_problem::{Problem, RpcResult};
use warren_store::GroupRecord;

use super::AdminServices;
use crate::{
    api::{
        ScopedApi,
        config_editor::{
            ConfigEditor, check_listen_allowed, check_revision, parse_listen, read_config,
        },
        group_agent_status::{build_overview, load_overview, routing_table},
        resource_metadata::{check_resource_metadata, update_resource_metadata},
    },
    grpc::sessions::batch::count_left_behind,
    validate,
};

mod describe;
mod list;
mod probe;
mod warnings;

pub(crate) use describe::resource_to_proto;
use list::list_resources;
use probe::{Test, test_resource};

/// Maximum length of a description, in bytes.
pub(crate) const MAX_DESCRIPTION_BYTES: usize = 1_000;
const REPLACES_MISUSED: &str = "allowed only in a dry run of a creation";

impl Resources for AdminServices {
    async fn create(&self, request: Request<v1::Resource>) -> RpcResult<v1::Resource> {
        self.run_change(request, create_resource, |params| {
            let target = redact_address(params.target());
            format!("{}/{} {target}", params.group, params.name)
                .trim_end()
                .to_owned()
        })
        .await
    }

    async fn list(
        &self,
        request: Request<ListResourcesRequest>,
    ) -> RpcResult<ListResourcesResponse> {
        let api = self.scoped_api(&request)?;
        Ok(Response::new(
            list_resources(&api, request.into_inner()).await?,
        ))
    }

    async fn get(&self, request: Request<GetResourceRequest>) -> RpcResult<v1::Resource> {
        let api = self.scoped_api(&request)?;
        let params = request.into_inner();
        let group = api.find_group(&params.group).await?;
        let name: Name = validate::parse_field("name", &params.name)?;
        let config = read_config(&api, &group).await?;
        Ok(Response::new(
            describe_resource(&api, group, &config, &name).await?,
        ))
    }

    async fn update(&self, request: Request<v1::Resource>) -> RpcResult<v1::Resource> {
        self.run_change(request, update_resource, |params| {
            format!("{}/{}", params.group, params.name)
        })
        .await
    }

    async fn delete(&self, request: Request<DeleteResourceRequest>) -> RpcResult<ChangeResponse> {
        self.run_change(request, delete_resource, |params| {
            format!("{}/{}", params.group, params.name)
        })
        .await
    }

    async fn test(&self, request: Request<TestResourceRequest>) -> RpcResult<TestResourceResponse> {
        let api = self.scoped_api(&request)?;
        let test = Test::of_request(request.metadata());
        let response = test_resource(&api, request.into_inner(), test).await?;
        Ok(Response::new(response))
    }
}

async fn delete_resource(
    api: ScopedApi,
    params: DeleteResourceRequest,
) -> Result<ChangeResponse, Problem> {
    let name: Name = validate::parse_field("name", &params.name)?;
    let group = api.find_group(&params.group).await?;

    let changes = |config: &SignedConfig| match config.resource(&name) {
        Some(_) => Ok(vec![Setting::Resource(name.clone(), None)]),
        None => Err(Problem::not_found("resource", name.as_str())),
    };
    let mut editor = ConfigEditor::new(&api, &group).expecting(params.expected_revision);
    if params.allow_pending {
        editor = editor.deferred();
    }
    let outcome = editor.run(&changes).await?;

    Ok(ChangeResponse {
        revision: outcome.config.revision(),
        outdated_sessions: 0,
    })
}

async fn create_resource(api: ScopedApi, request: v1::Resource) -> Result<v1::Resource, Problem> {
    // What does not depend on the group comes first, so that a dry run checks it before the group exists.
    reject_status_fields(&request)?;
    let name: Name = validate::parse_field("name", &request.name)?;
    let replaced = parse_replaced(&api, &request)?;
    let settings = validate_spec(request.to_spec()?)?;
    let listen = check_new_address(&api, &request, &settings)?;
    let metadata = MetadataUpdate::new(
        Some(request.display_name()),
        Some(request.external_id()),
        &request.labels,
    )
    .to_metadata()?;

    let group = api.find_group(&request.group).await?;
    let keeps_name = replaced.as_ref() == Some(&name);
    if !keeps_name && routing_table(&api, &group).resources.contains_key(&name) {
        return Err(Problem::resource_exists(name.as_str()));
    }

    let update = update_of_stale_metadata(&api, &group, &name, &metadata).await?;
    if let Some(update) = &update {
        // A replaced resource gives up its external ID.
        let holder = replaced.as_ref().unwrap_or(&name);
        check_resource_metadata(&api, &group, holder, update).await?;
    }

    let changes = |config: &SignedConfig| {
        if !keeps_name && config.resource(&name).is_some() {
            return Err(Problem::resource_exists(name.as_str()));
        }

        let mut changes = vec![Setting::resource(name.clone(), settings.clone(), listen)];
        if !keeps_name && let Some(replaced) = &replaced {
            changes.push(Setting::Resource(replaced.clone(), None));
        }
        Ok(changes)
    };
    let editor = ConfigEditor::new(&api, &group)
        .deferred_if_offline(request.allow_pending())
        .expecting(request.expected_revision)
        .requiring_ports(true);
    let outcome = editor.run(&changes).await;

    // A failure can come after the commit: an unconfirmed resource takes effect later, and so
    // needs its metadata.
    if let Some(update) = update
        && api.audit.has_commit()
    {
        update_resource_metadata(&api, &group, &name, &update).await?;
    }

    let config = outcome?.config;
    let resource = routed_resource(&config, &name)?;
    let described = describe_after_first_probe(&api, group, &name, &resource, &metadata).await?;
    Ok(v1::Resource {
        config_revision: config.revision(),
        ..described
    })
}

/// Returns the update that gives a new resource its `metadata`, unless the store already has that.
/// An earlier resource of this name may have left its own behind.
async fn update_of_stale_metadata(
    api: &ScopedApi,
    group: &GroupRecord,
    name: &Name,
    metadata: &Metadata,
) -> Result<Option<MetadataUpdate>, Problem> {
    let stored = api
        .store
        .resource_metadata(std::slice::from_ref(group))
        .await?;
    let stale = stored.get(group.id, name);
    Ok((stale != metadata).then(|| stale.update_to(metadata)))
}

fn parse_replaced(api: &ScopedApi, request: &v1::Resource) -> Result<Option<Name>, Problem> {
    if request.replaces().is_empty() {
        return Ok(None);
    }
    if !api.is_dry_run {
        return Err(Problem::invalid_field("replaces", REPLACES_MISUSED));
    }
    validate::parse_field("replaces", request.replaces()).map(Some)
}

/// Returns the address of a new resource, if the user may choose it and it exposes nothing by accident.
fn check_new_address(
    api: &ScopedApi,
    request: &v1::Resource,
    resource: &Resource,
) -> Result<ListenAddress, Problem> {
    let ingress = &api.context.config.ingress;
    let listen = parse_listen(request.listen(), ingress)?.unwrap_or_default();
    let address = listen.with_default_host(ingress.host);
    if listen != ListenAddress::default() {
        check_listen_allowed(ingress, &api.user, address)?;
    }

    let exposure = Exposure {
        resource,
        listen: Some(address),
    };
    check_access_choice(None, exposure, ingress.host)?;
    Ok(listen)
}

/// Describes a resource once all agents have probed it, or after a timeout.
async fn describe_after_first_probe(
    api: &ScopedApi,
    group: GroupRecord,
    name: &Name,
    resource: &RoutedResource,
    metadata: &Metadata,
) -> Result<v1::Resource, Problem> {
    let deadline = Instant::now() + api.context.timeouts.first_probe;
    let mut overview = load_overview(api, group).await?;
    loop {
        let described = resource_to_proto(api, &overview, name, resource, metadata);
        // A peer gateway's report takes a second or two, which is not worth it once the target is
        // known to work.
        let is_known_to_work =
            described.healthy_agents > 0 && !overview.health.evaluation.remote_agents.is_empty();
        if described.pending_agents == 0 || is_known_to_work || Instant::now() >= deadline {
            return Ok(described);
        }
        sleep(api.context.timeouts.first_probe_poll_interval).await;
        overview = build_overview(api, overview.group, overview.agents);
    }
}

/// Updates the requested fields of a resource, and describes it as of that revision.
async fn update_resource(api: ScopedApi, request: v1::Resource) -> Result<v1::Resource, Problem> {
    reject_status_fields(&request)?;
    if !request.replaces().is_empty() {
        return Err(Problem::invalid_field("replaces", REPLACES_MISUSED));
    }

    let name: Name = validate::parse_field("name", &request.name)?;
    let group = api.find_group(&request.group).await?;

    let update = MetadataUpdate::new(
        request.display_name.as_deref(),
        request.external_id.as_deref(),
        &request.labels,
    );
    let metadata = if update == MetadataUpdate::default() {
        None
    } else {
        Some(update)
    };
    if let Some(update) = &metadata {
        check_resource_metadata(&api, &group, &name, update).await?;
    }

    let ingress = &api.context.config.ingress;
    let changes =
        |config: &SignedConfig| Ok(vec![updated_resource(config, &name, &request, ingress)?]);
    let mut config = read_config(&api, &group).await?;
    let before = routing_table(&api, &group);
    let is_unchanged = changes(&config)? == [config.setting(&SettingKey::Resource(name.clone()))];

    if is_unchanged && metadata.is_some() {
        // Metadata needs no quorum.
        check_revision(&config, request.expected_revision)?;
    } else {
        let editor = ConfigEditor::new(&api, &group)
            .deferred_if_offline(request.allow_pending())
            .expecting(request.expected_revision);
        let is_moved = !request.listen().is_empty();
        config = editor.requiring_ports(is_moved).run(&changes).await?.config;
    }

    if let Some(update) = &metadata {
        update_resource_metadata(&api, &group, &name, update).await?;
    }
    let outdated_sessions = count_left_behind(&api, &group, &before).await;
    Ok(v1::Resource {
        outdated_sessions,
        ..describe_resource(&api, group, &config, &name).await?
    })
}

async fn describe_resource(
    api: &ScopedApi,
    group: GroupRecord,
    config: &SignedConfig,
    name: &Name,
) -> Result<v1::Resource, Problem> {
    let resource = routed_resource(config, name)?;
    let metadata = api
        .store
        .resource_metadata(std::slice::from_ref(&group))
        .await?;
    let overview = load_overview(api, group).await?;

    let described = resource_to_proto(
        api,
        &overview,
        name,
        &resource,
        metadata.get(overview.group.id, name),
    );
    Ok(v1::Resource {
        config_revision: config.revision(),
        ..described
    })
}

fn routed_resource(config: &SignedConfig, name: &Name) -> Result<RoutedResource, Problem> {
    let entry = config.entry(&SettingKey::Resource(name.clone()));
    let resource = entry.and_then(|entry| RoutedResource::from_entry(entry));
    resource
        .map(|(_, resource)| resource)
        .ok_or_else(|| Problem::not_found("resource", name.as_str()))
}

/// Returns the resource `name` in `config` with the fields that `request` sets.
fn updated_resource(
    config: &SignedConfig,
    name: &Name,
    request: &v1::Resource,
    ingress: &IngressConfig,
) -> Result<Setting, Problem> {
    let current = config
        .resource(name)
        .ok_or_else(|| Problem::not_found("resource", name.as_str()))?;
    let update = request.to_spec()?;
    let sets_access = update.callers.is_some() || !update.allowed_networks.is_empty();
    let resource = validate_spec(update.merged_with(&current.resource))?;

    if request.target.as_deref() == Some("") && resource.target().is_some() {
        return Err(Problem::invalid_field(
            "target",
            "must not be empty; omit it to keep the current target",
        ));
    }
    if current.resource.requires_token() && !resource.requires_token() && !sets_access {
        let message = format!(
            "this update would allow connections to resource `{name}` without a token; \
             set `callers` to `token` to require a token, or to `open` to confirm the change"
        );
        return Err(Problem::failed_precondition("would_remove_auth", message));
    }

    let named = parse_listen(request.listen(), ingress)?;
    let listen = named.unwrap_or_else(|| config.kept_address(name, &resource));
    let before = Exposure {
        resource: &current.resource,
        listen: Some(current.listen.with_default_host(ingress.host)),
    };
    let after = Exposure {
        resource: &resource,
        listen: Some(listen.with_default_host(ingress.host)),
    };
    check_access_choice(Some(before), after, ingress.host)?;

    Ok(Setting::resource(name.clone(), resource, listen))
}

/// Rejects the output-only fields that a gRPC request must not have. Ignoring `auth` would leave a
/// port open that the client believes to be protected, and the lists are costly to convert.
fn reject_status_fields(request: &v1::Resource) -> Result<(), Problem> {
    let fields = [
        ("auth", request.auth != i32::from(Auth::Unspecified)),
        ("conditions", !request.conditions.is_empty()),
        ("failing_targets", !request.failing_targets.is_empty()),
        ("problems", !request.problems.is_empty()),
        ("selected_agent_ids", !request.selected_agent_ids.is_empty()),
        ("warnings", !request.warnings.is_empty()),
    ];
    match fields.into_iter().find(|(_, is_set)| *is_set) {
        Some((field, _)) => Err(Problem::invalid_field(
            field,
            "is read-only; omit the field",
        )),
        None => Ok(()),
    }
}

/// Validates a resource, so that errors name the fields of the request.
fn validate_spec(spec: ResourceSpec) -> Result<Resource, Problem> {
    if spec
        .description
        .as_ref()
        .is_some_and(|text| text.len() > MAX_DESCRIPTION_BYTES)
    {
        let message = format!("must be at most {MAX_DESCRIPTION_BYTES} bytes long");
        return Err(Problem::invalid_field("description", message));
    }
    Ok(Resource::try_from(spec)?)
}
