//! The `Groups` service: manages groups and reports their status.

use rand::Rng;
use tonic::{Code, Request, Response, Status};
use warren_api::v1::{
    CreateGroupRequest, DeleteGroupRequest, DeleteGroupResponse, GetGroupRequest, GetGroupStatusRequest,
    Group, GroupStatus, ListGroupsRequest, ListGroupsResponse, groups_server::Groups,
};
use warren_core::id::GroupId;
use warren_store::{CustomerRef, GroupRecord, Scope, clock::now_s};
use warren_tunnel::CloseReason;

use super::{Services, resources};
use crate::{
    api::{Api, status::Gathered},
    error::Problem,
    peers::forward::Asked,
    validate,
};

mod list;

use list::Row;

/// The token generation of a new group.
const FIRST_GENERATION: u32 = 1;

#[tonic::async_trait]
impl Groups for Services {
    async fn create(&self, request: Request<CreateGroupRequest>) -> Result<Response<Group>, Status> {
        let work = |api: Api, _, asked: CreateGroupRequest| async move {
            let customer = match (asked.customer.as_str(), api.records.scope()) {
                // A user with customer scope can only create groups for that customer.
                ("", Scope::Customer(own)) => Some(own.clone()),
                ("", _) => None,
                (text, _) => {
                    let customer = api.find_customer(text).await?;
                    Some(CustomerRef { id: customer.id, name: customer.name })
                }
            };
            let group = GroupRecord {
                id: GroupId::from_random(rand::rng().random()),
                name: validate::parse("name", &asked.name)?,
                customer,
                created_s: now_s(),
                generation: FIRST_GENERATION,
            };
            api.records.within(&Scope::from(&group))?.groups().create(&group).await?;
            api.notes.about(Scope::from(&group));
            api.notes.is(format_args!("group {}", group.id));
            api.context.registry.name_group(&group);
            Ok(shown(&api.gather_with(group, Vec::new())))
        };
        self.change(request, "groups.create", work, |asked| asked.name.clone()).await
    }

    async fn list(
        &self,
        request: Request<ListGroupsRequest>,
    ) -> Result<Response<ListGroupsResponse>, Status> {
        let (api, asked) = (self.api(&request)?, Asked::of(&request));
        Ok(Response::new(api.list_groups(asked, request.into_inner()).await?))
    }

    async fn get(&self, request: Request<GetGroupRequest>) -> Result<Response<Group>, Status> {
        let api = self.api(&request)?;
        let group = api.find_group(&request.into_inner().group).await?;
        Ok(Response::new(shown(&api.gather(group).await?)))
    }

    async fn delete(
        &self,
        request: Request<DeleteGroupRequest>,
    ) -> Result<Response<DeleteGroupResponse>, Status> {
        let work = |api: Api, _, asked| async move { api.delete_group(asked).await };
        self.change(request, "groups.delete", work, |asked| asked.group.clone()).await
    }

    async fn get_status(
        &self,
        request: Request<GetGroupStatusRequest>,
    ) -> Result<Response<GroupStatus>, Status> {
        let api = self.api(&request)?;
        let group = api.find_group(&request.into_inner().group).await?;
        let gathered = api.gather(group).await?;
        let resources = gathered.view().into_iter().flat_map(|view| view.resources.iter());
        let resources = resources.map(|(name, resource)| resources::shown(&api, &gathered, name, resource));
        Ok(Response::new(gathered.status(resources.collect())))
    }
}

impl Api {
    async fn delete_group(&self, asked: DeleteGroupRequest) -> Result<DeleteGroupResponse, Problem> {
        let group = self.find_group_strictly(&asked.group).await?;
        let store = self.records.within(&Scope::from(&group))?;
        let agents = store.agents().list_in_group(group.id).await?;
        let live = agents.iter().filter(|agent| agent.revoked_s.is_none()).count();
        if live > 0 && !asked.force {
            let message = format!(
                "group `{}` still has agents ({live}); deleting the group would permanently revoke its agents",
                group.name
            );
            return Err(Problem::new(Code::FailedPrecondition, "group_has_agents", message));
        }
        // Update the store first. From then on the group's agents are rejected, even if this process dies.
        let revoked = store.groups().delete(group.id, now_s()).await?;
        self.notes.was(format_args!("group {}, agents {live}", group.id));
        for agent in revoked {
            self.context.registry.cut_agent(group.id, agent, CloseReason::Revoked);
        }
        self.context.registry.cut_group(group.id, CloseReason::Revoked);
        self.context.ingress.close_group(group.id).await;
        Ok(DeleteGroupResponse {})
    }
}

fn shown(gathered: &Gathered) -> Group {
    Row::from(gathered).shown()
}
