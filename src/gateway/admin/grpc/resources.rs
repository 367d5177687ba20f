//! The `Resources` service: manages a group's resources and their listen ports.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use tokio::time::sleep;
use tonic::{Code, Request, Response};
use warren_api::{
    convert::{self, ResourceMessage, SnapshotResource},
    v1::{
        Auth, ChangeResponse, CreateResourceRequest, DeleteResourceRequest, GetResourceRequest,
        ListResourcesRequest, ListResourcesResponse, ResourceView, TestResourceRequest, TestResourceResponse,
        UpdateResourceRequest, config_change::Change, resources_server::Resources,
    },
};
use warren_core::{
    config::{GroupConfig, Resource, spec::ResourceSpec},
    id::{AgentId, Name},
    message_formatting::redact_address,
    metadata::{Metadata, MetadataFilter, MetadataUpdate},
    state::HealthState,
};
use warren_proxy::ingress::bind::parse_listen_address;
use warren_store::GroupRecord;

use super::{AdminServices, RpcResult};
use crate::{
    api::{
        ScopedApi,
        access_choice::{ACCESS_ADVICE, Exposure, check_access_choice},
        group_agent_status::GroupOverview,
        pagination::{self, count_u32, group_label_sort_key},
    },
    auth::Actor,
    error::Problem,
    validate,
};

mod probe;
mod warnings;

/// Maximum length of a description, in bytes. Gateways truncate longer ones that agents report.
pub(crate) const MAX_DESCRIPTION_BYTES: usize = 1_000;
/// Maximum number of attempts for an update that conflicts with concurrent config changes.
const MAX_UPDATE_ATTEMPTS: u32 = 5;
/// How long the response to a create request waits for the agents' first health check.
const FIRST_PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const FIRST_PROBE_POLL_INTERVAL: Duration = Duration::from_millis(20);
const PENDING_WARNING: &str = "the resource takes effect when the group's first agent joins";
const UPDATE_RETRY_DELAY: Duration = Duration::from_millis(100);

#[tonic::async_trait]
impl Resources for AdminServices {
    async fn create(&self, request: Request<CreateResourceRequest>) -> RpcResult<ResourceView> {
        let apply = |api: ScopedApi, actor, params| async move { api.create_resource(&actor, params).await };
        let subject = |params: &CreateResourceRequest| {
            format!("{}/{} {}", params.group, params.name, redact_address(&params.target))
                .trim_end()
                .to_owned()
        };
        self.run_audited_change(request, "resources.create", apply, subject).await
    }

    async fn list(&self, request: Request<ListResourcesRequest>) -> RpcResult<ListResourcesResponse> {
        let api = self.scoped_api(&request)?;
        let params = request.into_inner();
        let filter = MetadataFilter::parse(&params.search, &params.external_id, &params.labels)
            .map_err(Problem::from)?;
        let mut groups = match params.group.as_str() {
            "" => api.store.groups().await.map_err(Problem::from)?,
            text => {
                let group = api.find_group(text).await?;
                api.config_snapshot(&group).await?;
                vec![group]
            }
        };
        api.retain_customer_groups(&mut groups, &params.customer).await?;
        let views = api.config_snapshots(&groups).await?;
        let metadata = api.store.resource_metadata(&groups).await.map_err(Problem::from)?;
        let matching = groups.iter().flat_map(|group| {
            let view = views.get(&group.id).into_iter();
            let names = view.flat_map(|view| view.resources.keys());
            names
                .filter(|name| filter.matches(name.as_str(), metadata.get(group.id, name)))
                .map(move |name| (group.id, group.label(), name))
        });
        let mut matching: Vec<_> = matching.collect();
        let total = count_u32(&matching);
        let next =
            pagination::paginate(&mut matching, params.page_size, &params.page_token, |(_, label, name)| {
                format!("{}/{name}", group_label_sort_key(label))
            })?;
        let page_groups: BTreeSet<_> = matching.iter().map(|(group, ..)| *group).collect();
        let groups = groups.into_iter().filter(|group| page_groups.contains(&group.id)).collect();
        let overview = api.load_overviews(groups).await?.into_iter();
        let overview: BTreeMap<_, _> = overview.map(|overview| (overview.group.id, overview)).collect();
        let resources = matching.iter().filter_map(|(group, _, name)| {
            let overview = overview.get(group)?;
            Some(resource_to_proto(
                &api,
                overview,
                name,
                views.get(group)?.resources.get(*name)?,
                metadata.get(*group, name),
            ))
        });
        Ok(Response::new(ListResourcesResponse {
            resources: resources.collect(),
            next_page_token: next,
            total_size: total,
        }))
    }

    async fn get(&self, request: Request<GetResourceRequest>) -> RpcResult<ResourceView> {
        let api = self.scoped_api(&request)?;
        let params = request.into_inner();
        let group = api.find_group(&params.group).await?;
        Ok(Response::new(api.describe_resource(group, &params.name).await?))
    }

    async fn update(&self, request: Request<UpdateResourceRequest>) -> RpcResult<ResourceView> {
        let apply = |api: ScopedApi, actor, params| async move { api.update_resource(&actor, params).await };
        let subject = |params: &UpdateResourceRequest| format!("{}/{}", params.group, params.name);
        self.run_audited_change(request, "resources.update", apply, subject).await
    }

    async fn delete(&self, request: Request<DeleteResourceRequest>) -> RpcResult<ChangeResponse> {
        let apply = |api: ScopedApi, actor: Actor, params: DeleteResourceRequest| async move {
            let name: Name = validate::parse_field("name", &params.name)?;
            let group = api.find_group(&params.group).await?;
            let change = Change::Delete(name.to_string());
            let revision =
                api.propose_config_change(&group, &actor, params.expected_revision, change).await?;
            if let Some(address) = api.context.ingress.address(group.id, &name) {
                api.audit.record_old_value(format_args!("listen {address}"));
            }
            api.context.ingress.close(group.id, &name).await;
            api.wait_for_agent_checkpoints(&group).await;
            Ok(ChangeResponse { revision })
        };
        let subject = |params: &DeleteResourceRequest| format!("{}/{}", params.group, params.name);
        self.run_audited_change(request, "resources.delete", apply, subject).await
    }

    async fn test(&self, request: Request<TestResourceRequest>) -> RpcResult<TestResourceResponse> {
        let api = self.scoped_api(&request)?;
        Ok(Response::new(api.test_resource(request.into_inner()).await?))
    }
}

impl ScopedApi {
    /// Binds and saves the port before proposing the resource, so that a committed resource has its port even
    /// if this process dies in between. Releases the port if the group rejects the change.
    async fn create_resource(
        &self,
        actor: &Actor,
        request: CreateResourceRequest,
    ) -> Result<ResourceView, Problem> {
        let group = self.find_group(&request.group).await?;
        let name: Name = validate::parse_field("name", &request.name)?;
        let settings = validate_spec(request.to_spec()?)?;
        if self.config_snapshot(&group).await.is_ok_and(|view| view.resources.contains_key(&name)) {
            return Err(Problem::resource_exists(name.as_str()));
        }
        let metadata =
            MetadataUpdate::new(Some(&request.display_name), Some(&request.external_id), &request.labels)
                .to_metadata()?;
        // An earlier resource of this name may have left its metadata behind.
        let stale =
            self.store.resource_metadata(std::slice::from_ref(&group)).await?.get(group.id, &name).clone();
        let update = (stale != metadata).then(|| stale.update_to(&metadata));
        if let Some(update) = &update {
            self.check_resource_metadata(&group, &name, update).await?;
        }
        let save_metadata = async {
            let Some(update) = &update else { return Ok(()) };
            self.update_resource_metadata(&group, &name, update).await.map_err(Problem::after_possible_change)
        };
        let listen = Some(&*request.listen)
            .filter(|listen| !listen.is_empty())
            .map(|listen| self.expand_listen_address(listen));
        // A leftover address shows that the deletion of an earlier resource of this name was interrupted.
        let has_predecessor = self.context.ingress.address(group.id, &name).is_some();
        let mut reservation = self.reserve_port(&group, actor, &name, listen.as_deref())?;
        let after = Exposure { resource: &settings, listen: Some(reservation.address()) };
        check_access_choice(None, after, self.context.config.ingress.host)?;
        reservation.persist().await?;
        let change = Change::Create(convert::resource(&name, &settings, 0));
        let revision =
            match self.propose_config_change(&group, actor, request.expected_revision, change).await {
                Ok(revision) => revision,
                Err(problem) => {
                    if problem.maybe_applied {
                        // If the change is never applied, the port is released like that of a deleted resource.
                        reservation.commit().await?;
                        save_metadata.await?;
                    } else {
                        reservation.release().await;
                    }
                    return Err(problem);
                }
            };
        if has_predecessor {
            self.context.ingress.release_ports_of_resources(group.id, std::slice::from_ref(&name)).await;
        }
        let address = reservation.commit().await?;
        self.audit.record_new_value(format_args!("listen {address}"));
        save_metadata.await?;
        self.wait_for_agent_checkpoints(&group).await;
        let resource = SnapshotResource { resource: settings, revision };
        let described = self.describe_after_first_probe(group, &name, &resource, &metadata).await?;
        Ok(ResourceView { listen: address.to_string(), ..described })
    }

    /// Describes a resource once all agents have probed it, or after a timeout.
    async fn describe_after_first_probe(
        &self,
        group: GroupRecord,
        name: &Name,
        resource: &SnapshotResource,
        metadata: &Metadata,
    ) -> Result<ResourceView, Problem> {
        let deadline = Instant::now() + FIRST_PROBE_TIMEOUT;
        let mut overview = self.load_overview(group).await?;
        loop {
            let described = resource_to_proto(self, &overview, name, resource, metadata);
            // A peer gateway's report takes a second or two, which is not worth it once the target is known to work.
            let is_known_to_work =
                described.healthy_agents > 0 && !overview.health.evaluation.remote_agents.is_empty();
            if described.pending_agents == 0 || is_known_to_work || Instant::now() >= deadline {
                return Ok(described);
            }
            sleep(FIRST_PROBE_POLL_INTERVAL).await;
            overview = self.build_overview(overview.group, overview.agents);
        }
    }

    /// Updates the requested fields of a resource. Retries after a revision conflict, unless the request
    /// specifies an expected revision.
    async fn update_resource(
        &self,
        actor: &Actor,
        request: UpdateResourceRequest,
    ) -> Result<ResourceView, Problem> {
        let name: Name = validate::parse_field("name", &request.name)?;
        let group = self.find_group(&request.group).await?;
        let unknown = || Problem::not_found("resource", name.as_str());
        let metadata = Some(MetadataUpdate::new(
            request.display_name.as_deref(),
            request.external_id.as_deref(),
            &request.labels,
        ))
        .filter(|update| *update != MetadataUpdate::default());
        if let Some(update) = &metadata {
            self.check_resource_metadata(&group, &name, update).await?;
        }
        let port = match request.listen.as_deref().filter(|listen| !listen.is_empty()) {
            Some(listen) if self.config_snapshot(&group).await?.resources.contains_key(&name) => {
                self.prebind_port(&group, actor, &name, &self.expand_listen_address(listen))?
            }
            Some(_) => return Err(unknown()),
            None => None,
        };
        for attempts_left in (0..MAX_UPDATE_ATTEMPTS).rev() {
            let view = self.config_snapshot(&group).await?;
            let entry = view.resources.get(&name).ok_or_else(unknown)?;
            let current = &entry.resource;
            let update = request.to_spec()?;
            let sets_access = update.callers.is_some() || !update.allowed_networks.is_empty();
            let resource = validate_spec(update.merged_with(current))?;
            if request.target.as_deref() == Some("") && resource.target().is_some() {
                let message = "must not be empty; omit it to keep the current target";
                return Err(Problem::invalid_field("target", message));
            }
            if current.requires_token() && !resource.requires_token() && !sets_access {
                let message = format!(
                    "this update would allow connections to resource `{name}` without a token; \
                     set `callers` to `token` to require a token, or to `open` to confirm the change"
                );
                return Err(Problem::new(Code::FailedPrecondition, "would_remove_auth", message));
            }
            let held = self.context.ingress.address(group.id, &name);
            let requested = request.listen.as_deref().map(|listen| self.expand_listen_address(listen));
            let listen = requested.and_then(|listen| parse_listen_address(&listen).ok()).or(held);
            let (before, after) =
                (Exposure { resource: current, listen: held }, Exposure { resource: &resource, listen });
            check_access_choice(Some(before), after, self.context.config.ingress.host)?;
            let expected = request.expected_revision.unwrap_or(view.revision);
            if resource == *current && expected == view.revision {
                // Only the port or the metadata changes.
                break;
            }
            let change = Change::Put(convert::resource(&name, &resource, 0));
            match self.propose_config_change(&group, actor, Some(expected), change).await {
                Ok(_) => break,
                Err(problem)
                    if problem.reason == "revision_conflict"
                        && request.expected_revision.is_none()
                        && attempts_left > 0 =>
                {
                    sleep(UPDATE_RETRY_DELAY).await;
                }
                Err(problem) => {
                    if problem.maybe_applied {
                        let config =
                            GroupConfig { resources: [(name, resource)].into(), ..Default::default() };
                        let ports = port.into_iter().collect();
                        self.commit_ports_of_unconfirmed_change(&group, actor, ports, &config).await?;
                    }
                    return Err(problem);
                }
            }
        }
        self.commit_prepared_ports(&group, actor, port.into_iter().collect()).await?;
        if let Some(update) = &metadata {
            self.update_resource_metadata(&group, &name, update).await?;
        }
        self.describe_resource(group, name.as_str()).await
    }

    async fn describe_resource(&self, group: GroupRecord, name: &str) -> Result<ResourceView, Problem> {
        let name: Name = validate::parse_field("name", name)?;
        let view = self.config_snapshot(&group).await?;
        let resource =
            view.resources.get(&name).ok_or_else(|| Problem::not_found("resource", name.as_str()))?;
        let metadata = self.store.resource_metadata(std::slice::from_ref(&group)).await?;
        let overview = self.load_overview(group).await?;
        Ok(resource_to_proto(self, &overview, &name, resource, metadata.get(overview.group.id, &name)))
    }
}

/// Validates a resource before the group sees it, so that errors name the fields of the request.
fn validate_spec(spec: ResourceSpec) -> Result<Resource, Problem> {
    if spec.description.as_ref().is_some_and(|text| text.len() > MAX_DESCRIPTION_BYTES) {
        let message = format!("must be at most {MAX_DESCRIPTION_BYTES} bytes long");
        return Err(Problem::invalid_field("description", message));
    }
    Resource::try_from(spec).map_err(|error| Problem {
        field: error.0.first().map(|first| first.field.as_str().into()),
        ..Problem::invalid(error)
    })
}

pub(crate) fn resource_to_proto(
    api: &ScopedApi,
    overview: &GroupOverview,
    name: &Name,
    resource: &SnapshotResource,
    metadata: &Metadata,
) -> ResourceView {
    let members = overview.snapshot().map(|view| view.selected_agents(name, &resource.resource));
    let members = members.unwrap_or_default();
    let serving = members.iter().copied().filter(|id| overview.accepts_sessions(*id));
    let (probed, pending): (Vec<AgentId>, Vec<AgentId>) =
        serving.partition(|id| overview.has_probed_revision(*id, resource.revision));
    let healthy = probed.iter().filter(|&&id| {
        overview.snapshot().map_or(HealthState::Up, |view| view.resource_status(id, name)) == HealthState::Up
    });
    let healthy = healthy.count();
    let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
    let listen = api.context.ingress.address(overview.group.id, name);
    let needs_choice = listen.is_some_and(|listen| resource.resource.needs_access_choice(listen.ip()));
    // Unlike the config document, the API also shows default values.
    let spec = ResourceSpec { when_down: Some(resource.resource.when_down), ..(&resource.resource).into() };
    let view = ResourceView {
        name: name.to_string(),
        group: overview.group.label(),
        display_name: metadata.display_name.clone(),
        external_id: metadata.external_id.clone(),
        labels: metadata.labels.clone().into_iter().collect(),
        listen: listen.map(|listen| listen.to_string()).unwrap_or_default(),
        auth: if needs_choice { Auth::Token } else { convert::auth(&resource.resource) }.into(),
        revision: resource.revision,
        healthy_agents: count(healthy),
        total_agents: count(members.len()),
        pending_agents: count(pending.len()),
        selected_agent_ids: members.iter().map(ToString::to_string).collect(),
        host: api
            .resource_host_name(&overview.group, name, &resource.resource)
            .map(|(host, port)| format!("{host}:{port}"))
            .unwrap_or_default(),
        warnings: overview
            .snapshot()
            .map(|view| warnings::agent_selection_warnings(view, &resource.resource, members.len(), healthy))
            .into_iter()
            .flatten()
            .chain(overview.snapshot().is_none().then(|| PENDING_WARNING.to_owned()))
            .chain(needs_choice.then(|| {
                format!("the port is closed, because it would have no authentication; {ACCESS_ADVICE}")
            }))
            .chain(warren_core::target_usage::device_warning(&resource.resource))
            .collect(),
        problems: overview.errors_for_resource(name),
        conditions: overview.resource_conditions(name),
        // The group's snapshot may lag behind the change that was just made.
        config_revision: overview.snapshot().map_or(0, |view| view.revision).max(resource.revision),
        ..Default::default()
    };
    view.with_spec(spec.with_callers(&resource.resource.callers))
}
