//! The `Resources` service: manages a group's resources and their listen ports.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use tokio::time::sleep;
use tonic::{Code, Request, Response, Status};
use warren_api::{
    convert::{self, ResourceMessage, SnapshotResource},
    v1::{
        ChangeResponse, CreateResourceRequest, DeleteResourceRequest, GetResourceRequest,
        ListResourcesRequest, ListResourcesResponse, ResourceView, TestResourceRequest, TestResourceResponse,
        UpdateResourceRequest, config_change::Change, resources_server::Resources,
    },
};
use warren_core::{
    config::{Resource, spec::ResourceSpec},
    id::{AgentId, Name},
    state::Verdict,
    text::redact,
};
use warren_store::GroupRecord;

use super::Services;
use crate::{
    api::{
        Api,
        pagination::{self, count, group_key},
        status::{Gathered, NO_AGENTS},
    },
    auth::Actor,
    error::Problem,
    validate,
};

mod probe;

/// Maximum length of a description, in bytes. Gateways truncate longer ones that agents report.
pub(crate) const DESCRIPTION_BYTES_MAX: usize = 1_000;
/// How often an update is attempted when it conflicts with concurrent config changes.
const UPDATES_MAX: u32 = 5;
/// How long the response to a create request waits for the agents' first health check.
const LOOKED_WITHIN: Duration = Duration::from_secs(3);
const LOOKED_POLL: Duration = Duration::from_millis(20);
const UPDATE_PAUSE: Duration = Duration::from_millis(100);

#[tonic::async_trait]
impl Resources for Services {
    async fn create(
        &self,
        request: Request<CreateResourceRequest>,
    ) -> Result<Response<ResourceView>, Status> {
        let work = |api: Api, actor, asked| async move { api.create_resource(&actor, asked).await };
        let subject = |asked: &CreateResourceRequest| {
            format!("{}/{} {}", asked.group, asked.name, redact(&asked.target)).trim_end().to_owned()
        };
        self.change(request, "resources.create", work, subject).await
    }

    async fn list(
        &self,
        request: Request<ListResourcesRequest>,
    ) -> Result<Response<ListResourcesResponse>, Status> {
        let api = self.api(&request)?;
        let asked = request.into_inner();
        let groups = match asked.group.as_str() {
            "" => api.records.groups().await.map_err(Problem::from)?,
            text => {
                let group = api.find_group(text).await?;
                match api.seen(&group).await {
                    Ok(_) => vec![group],
                    // A group without agents has no resources.
                    Err(problem) if problem.reason == NO_AGENTS => Vec::new(),
                    Err(problem) => return Err(problem.into()),
                }
            }
        };
        let views: BTreeMap<_, _> = api.context.registry.views().into_iter().collect();
        let named = groups.iter().flat_map(|group| {
            let view = views.get(&group.id).into_iter();
            let names = view.flat_map(|view| view.resources.keys());
            names
                .filter(|name| name.as_str().contains(&asked.search))
                .map(move |name| (group.id, group.label(), name))
        });
        let mut named: Vec<_> = named.collect();
        let total = count(&named);
        let next = pagination::cut(&mut named, asked.page_size, &asked.page_token, |(_, label, name)| {
            format!("{}/{name}", group_key(label))
        })?;
        let wanted: BTreeSet<_> = named.iter().map(|(group, ..)| *group).collect();
        let groups = groups.into_iter().filter(|group| wanted.contains(&group.id)).collect();
        let gathered = api.gather_all(groups).await?.into_iter();
        let gathered: BTreeMap<_, _> = gathered.map(|gathered| (gathered.group.id, gathered)).collect();
        let resources = named.iter().filter_map(|(group, _, name)| {
            let gathered = gathered.get(group)?;
            Some(shown(&api, gathered, name, gathered.view()?.resources.get(*name)?))
        });
        Ok(Response::new(ListResourcesResponse {
            resources: resources.collect(),
            next_page_token: next,
            total_size: total,
        }))
    }

    async fn get(&self, request: Request<GetResourceRequest>) -> Result<Response<ResourceView>, Status> {
        let api = self.api(&request)?;
        let asked = request.into_inner();
        let group = api.find_group(&asked.group).await?;
        Ok(Response::new(api.show_resource(group, &asked.name).await?))
    }

    async fn update(
        &self,
        request: Request<UpdateResourceRequest>,
    ) -> Result<Response<ResourceView>, Status> {
        let work = |api: Api, actor, asked| async move { api.update_resource(&actor, asked).await };
        let subject = |asked: &UpdateResourceRequest| format!("{}/{}", asked.group, asked.name);
        self.change(request, "resources.update", work, subject).await
    }

    async fn delete(
        &self,
        request: Request<DeleteResourceRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let work = |api: Api, actor: Actor, asked: DeleteResourceRequest| async move {
            let name: Name = validate::parse("name", &asked.name)?;
            let group = api.find_group(&asked.group).await?;
            let change = Change::Delete(name.to_string());
            let revision = api.change_config(&group, &actor, asked.expected_revision, change).await?;
            if let Some(address) = api.context.ingress.address(group.id, &name) {
                api.notes.was(format_args!("listen {address}"));
            }
            api.context.ingress.close(group.id, &name).await;
            Ok(ChangeResponse { revision })
        };
        let subject = |asked: &DeleteResourceRequest| format!("{}/{}", asked.group, asked.name);
        self.change(request, "resources.delete", work, subject).await
    }

    async fn test(
        &self,
        request: Request<TestResourceRequest>,
    ) -> Result<Response<TestResourceResponse>, Status> {
        let api = self.api(&request)?;
        Ok(Response::new(api.test_resource(request.into_inner()).await?))
    }
}

impl Api {
    /// Binds and saves the port before proposing the resource, so that a committed resource has its port even
    /// if this process dies in between. Releases the port if the group rejects the change.
    async fn create_resource(
        &self,
        actor: &Actor,
        asked: CreateResourceRequest,
    ) -> Result<ResourceView, Problem> {
        let group = self.find_group(&asked.group).await?;
        let name: Name = validate::parse("name", &asked.name)?;
        let settings = check(asked.to_spec()?)?;
        let observed = self.context.registry.group(group.id);
        let view = observed.and_then(|observed| observed.view.clone());
        if view.is_some_and(|view| view.resources.contains_key(&name)) {
            return Err(Problem::new(
                Code::AlreadyExists,
                "resource_exists",
                format!("resource `{name}` already exists"),
            ));
        }
        let listen =
            Some(&*asked.listen).filter(|listen| !listen.is_empty()).map(|listen| self.whole_address(listen));
        let mut reservation = self.reserve(&group, actor, &name, listen.as_deref())?;
        reservation.keep().await?;
        let change = Change::Create(convert::resource(&name, &settings, 0));
        let revision = match self.change_config(&group, actor, asked.expected_revision, change).await {
            Ok(revision) => revision,
            Err(problem) => {
                if problem.unsure {
                    // If the change is never applied, the port is released like that of a deleted resource.
                    reservation.commit().await?;
                } else {
                    reservation.release().await;
                }
                return Err(problem);
            }
        };
        let address = reservation.commit().await?;
        self.notes.is(format_args!("listen {address}"));
        let resource = SnapshotResource { resource: settings, revision };
        let shown = self.show_looked_at(group, &name, &resource).await?;
        Ok(ResourceView { listen: address.to_string(), ..shown })
    }

    /// Describes a resource once all agents have probed it, or after a timeout.
    async fn show_looked_at(
        &self,
        group: GroupRecord,
        name: &Name,
        resource: &SnapshotResource,
    ) -> Result<ResourceView, Problem> {
        let until = Instant::now() + LOOKED_WITHIN;
        let mut gathered = self.gather(group).await?;
        loop {
            let shown = shown(self, &gathered, name, resource);
            if shown.pending_agents == 0 || Instant::now() >= until {
                return Ok(shown);
            }
            sleep(LOOKED_POLL).await;
            gathered = self.gather_with(gathered.group, gathered.agents);
        }
    }

    /// Updates the requested fields of a resource. Retries after a revision conflict, unless the request
    /// specifies an expected revision.
    async fn update_resource(
        &self,
        actor: &Actor,
        asked: UpdateResourceRequest,
    ) -> Result<ResourceView, Problem> {
        let name: Name = validate::parse("name", &asked.name)?;
        let group = self.find_group(&asked.group).await?;
        let unknown = || Problem::unknown("resource", name.as_str());
        let port = match asked.listen.as_deref().filter(|listen| !listen.is_empty()) {
            Some(listen) if self.seen(&group).await?.resources.contains_key(&name) => {
                self.prepare_port(&group, actor, &name, &self.whole_address(listen))?
            }
            Some(_) => return Err(unknown()),
            None => None,
        };
        for left in (0..UPDATES_MAX).rev() {
            let view = self.seen(&group).await?;
            let known = view.resources.get(&name).ok_or_else(unknown)?;
            let was = &known.resource;
            let update = asked.to_spec()?;
            let sets_access = update.callers.is_some() || !update.allowed_networks.is_empty();
            let resource = check(update.or_current(was))?;
            if asked.target.as_deref() == Some("") && resource.target().is_some() {
                return Err(Problem::field(
                    "target",
                    "must not be empty; omit it to keep the current target",
                ));
            }
            if was.wants_token() && !resource.wants_token() && !sets_access {
                let message = format!(
                    "this update would allow connections to resource `{name}` without a token; \
                     set `callers` to `token` to require a token, or to `open` to confirm the change"
                );
                return Err(Problem::new(Code::FailedPrecondition, "would_remove_auth", message));
            }
            let expected = asked.expected_revision.unwrap_or(view.revision);
            if resource == *was && expected == view.revision {
                // Only the port changes.
                break;
            }
            let change = Change::Put(convert::resource(&name, &resource, 0));
            match self.change_config(&group, actor, Some(expected), change).await {
                Ok(_) => break,
                Err(problem)
                    if problem.reason == "revision_conflict"
                        && asked.expected_revision.is_none()
                        && left > 0 =>
                {
                    sleep(UPDATE_PAUSE).await;
                }
                Err(problem) => return Err(problem),
            }
        }
        if let Some(port) = port {
            self.open_port(&group, actor, port).await?;
        }
        self.show_resource(group, name.as_str()).await
    }

    async fn show_resource(&self, group: GroupRecord, name: &str) -> Result<ResourceView, Problem> {
        let name: Name = validate::parse("name", name)?;
        let view = self.seen(&group).await?;
        let resource =
            view.resources.get(&name).ok_or_else(|| Problem::unknown("resource", name.as_str()))?;
        let gathered = self.gather(group).await?;
        Ok(shown(self, &gathered, &name, resource))
    }
}

/// Validates a resource before the group sees it, so that errors name the fields of the request.
fn check(spec: ResourceSpec) -> Result<Resource, Problem> {
    if spec.description.as_ref().is_some_and(|text| text.len() > DESCRIPTION_BYTES_MAX) {
        return Err(Problem::field(
            "description",
            format!("must be at most {DESCRIPTION_BYTES_MAX} bytes long"),
        ));
    }
    Resource::try_from(spec).map_err(|error| Problem {
        field: error.0.first().map(|first| first.field.as_str().into()),
        ..Problem::invalid(error)
    })
}

pub(crate) fn shown(
    api: &Api,
    gathered: &Gathered,
    name: &Name,
    resource: &SnapshotResource,
) -> ResourceView {
    let members: Vec<_> = gathered.view().into_iter().flat_map(|view| view.members.keys()).collect();
    let serving = members.iter().map(|id| **id).filter(|id| gathered.serves(*id));
    let (seen, looking): (Vec<AgentId>, Vec<AgentId>) =
        serving.partition(|id| gathered.has_looked(*id, resource.revision));
    let up = seen.iter().filter(|&&id| {
        gathered.view().map_or(Verdict::Up, |view| view.resource_verdict(id, name)) == Verdict::Up
    });
    let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
    let listen = api.context.ingress.address(gathered.group.id, name);
    // Unlike the config document, the API also shows default values.
    let spec = ResourceSpec { when_down: Some(resource.resource.when_down), ..(&resource.resource).into() };
    let view = ResourceView {
        name: name.to_string(),
        group: gathered.group.label(),
        listen: listen.map(|listen| listen.to_string()).unwrap_or_default(),
        auth: convert::auth(&resource.resource).into(),
        revision: resource.revision,
        healthy_agents: count(up.count()),
        total_agents: count(members.len()),
        pending_agents: count(looking.len()),
        host: api
            .host_name(&gathered.group, name, &resource.resource)
            .map(|(host, port)| format!("{host}:{port}"))
            .unwrap_or_default(),
        problems: gathered.troubles_of(name),
        // The group's snapshot may lag behind the change that was just made.
        config_revision: gathered.view().map_or(0, |view| view.revision).max(resource.revision),
        ..Default::default()
    };
    view.with_spec(spec.with_callers(&resource.resource.callers))
}
