//! The `Groups` service: manages groups and reports their status.

use tonic::{Request, Response};
use warren_api::v1::{
    CreateGroupRequest, DeleteGroupRequest, DeleteGroupResponse, GetGroupRequest,
    GetGroupStatusRequest, Group, GroupStatus, ListGroupsRequest, ListGroupsResponse,
    RebalanceGroupRequest, RebalanceGroupResponse, RecoverGroupRequest, RecoverGroupResponse,
    UpdateGroupRequest, groups_server::Groups,
};
use warren_core::{
    id::GroupId, limits::quota::Quota, metadata::MetadataUpdate, status::MAX_EXPECTED_AGENTS,
};
use warren_problem::{Problem, RpcResult};
use warren_store::{GroupRecord, Scope, Updated, clock::now_s};

use super::{AdminServices, resources};
use crate::{
    api::{
        ScopedApi,
        group_agent_status::{build_overview, load_overview},
        owner_warning::{warn_if_owned, warn_if_part_is_owned},
    },
    validate,
};

mod list;
mod rebalance;
mod recover;

use list::list_groups;
use rebalance::rebalance_group;
use recover::recover_group;

impl Groups for AdminServices {
    async fn create(&self, request: Request<CreateGroupRequest>) -> RpcResult<Group> {
        self.run_change(request, create_group, |params| params.name.clone())
            .await
    }

    async fn list(&self, request: Request<ListGroupsRequest>) -> RpcResult<ListGroupsResponse> {
        let api = self.scoped_api(&request)?;
        Ok(Response::new(
            list_groups(&api, request.into_inner()).await?,
        ))
    }

    async fn get(&self, request: Request<GetGroupRequest>) -> RpcResult<Group> {
        let api = self.scoped_api(&request)?;
        let group = api.find_group(&request.into_inner().group).await?;
        Ok(Response::new(
            load_overview(&api, group).await?.to_summary(),
        ))
    }

    async fn update(&self, request: Request<UpdateGroupRequest>) -> RpcResult<Group> {
        self.run_change(request, update_group, |params| params.group.clone())
            .await
    }

    async fn delete(&self, request: Request<DeleteGroupRequest>) -> RpcResult<DeleteGroupResponse> {
        self.run_change(
            request,
            |api, params| async move { delete_group(&api, params).await },
            |params| params.group.clone(),
        )
        .await
    }

    async fn get_status(&self, request: Request<GetGroupStatusRequest>) -> RpcResult<GroupStatus> {
        let api = self.scoped_api(&request)?;
        let group = api.find_group(&request.into_inner().group).await?;
        let overview = load_overview(&api, group).await?;

        let metadata = api
            .store
            .resource_metadata(std::slice::from_ref(&overview.group))
            .await
            .map_err(Problem::from)?;
        let resources = overview.table.resources.iter().map(|(name, resource)| {
            resources::resource_to_proto(
                &api,
                &overview,
                name,
                resource,
                metadata.get(overview.group.id, name),
            )
        });
        let mut status = overview.to_group_status(resources.collect());

        for (agent, stats) in api.context.registry.tcp_stats(overview.group.id) {
            let id = agent.to_string();
            if let Some(member) = status.members.iter_mut().find(|member| member.id == id) {
                member.inbound_tcp = warren_api::convert::tcp_stats_to_proto(stats);
            }
        }

        if matches!(api.store.scope(), Scope::All) {
            let conditions = api.context.registry.health().gateway_conditions().current();
            status.gateway_conditions = warren_api::convert::conditions_to_proto(&conditions);
        }
        Ok(Response::new(status))
    }

    async fn recover(
        &self,
        request: Request<RecoverGroupRequest>,
    ) -> RpcResult<RecoverGroupResponse> {
        if request.get_ref().dry_run {
            let api = self.scoped_api(&request)?;
            return Ok(Response::new(
                recover_group(api, request.into_inner()).await?,
            ));
        }

        self.run_change(request, recover_group, |params| params.group.clone())
            .await
    }

    async fn rebalance(
        &self,
        request: Request<RebalanceGroupRequest>,
    ) -> RpcResult<RebalanceGroupResponse> {
        if request.get_ref().dry_run {
            let api = self.scoped_api(&request)?;
            return Ok(Response::new(
                rebalance_group(&api, request.get_ref()).await?,
            ));
        }

        self.run_change(request, rebalance_and_record, |params| params.group.clone())
            .await
    }
}

/// Rebalances the group, and adds the number of sessions to the audit entry.
async fn rebalance_and_record(
    api: ScopedApi,
    params: RebalanceGroupRequest,
) -> Result<RebalanceGroupResponse, Problem> {
    let response = rebalance_group(&api, &params).await?;
    api.audit
        .record_old_value(format_args!("{} sessions", response.count));
    Ok(response)
}

async fn create_group(api: ScopedApi, params: CreateGroupRequest) -> Result<Group, Problem> {
    let id = GroupId::from_random(rand::random());
    let name = validate::parse_new_name::<GroupId>(&params.name)?;
    let metadata = MetadataUpdate::new(
        Some(&params.display_name),
        Some(&params.external_id),
        &params.labels,
    )
    .to_metadata()?;
    let expected_agents = check_expected_agents(params.expected_agents)?;

    // The owner comes last, so that a dry run checks the rest before the owner exists.
    let customer = api.find_new_owner(&params.customer).await?;
    let group = GroupRecord {
        metadata,
        expected_agents,
        ..GroupRecord::new(id, name, customer, now_s())
    };
    api.check_quota(Quota::Groups, 1).await?;

    api.audit.set_scope(&Scope::from(&group));
    api.audit
        .record_new_value(format_args!("group {}", group.id));
    api.audit.record_lines(group.diff_from(None));

    let store = api.store.checked_for_group(&group)?;
    store.groups().create(&group).await?;
    store.view().try_refresh().await;
    Ok(build_overview(&api, group, Vec::new()).to_summary())
}

async fn update_group(api: ScopedApi, params: UpdateGroupRequest) -> Result<Group, Problem> {
    let expected_agents = params
        .expected_agents
        .map(check_expected_agents)
        .transpose()?;
    let group = api.find_group(&params.group).await?;
    warn_if_part_is_owned(&api, "group", &group.label(), group.id, |key| {
        key.resource_name().is_none()
    })
    .await?;

    let update = MetadataUpdate::new(
        params.display_name.as_deref(),
        params.external_id.as_deref(),
        &params.labels,
    );

    let store = api.store.checked_for_group(&group)?;
    let agents = store.agents().list_in_group(group.id).await?;
    let Updated { new, .. } = store
        .groups()
        .update(group.id, &update, expected_agents)
        .await?;
    Ok(build_overview(&api, new, agents).to_summary())
}

pub(super) async fn delete_group(
    api: &ScopedApi,
    request: DeleteGroupRequest,
) -> Result<DeleteGroupResponse, Problem> {
    let group = api.find_group_by_scoped_name(&request.group).await?;
    warn_if_owned(api, "group", &group.label(), group.id).await?;

    let store = api.store.checked_for_group(&group)?;
    let agents = store.agents().list_in_group(group.id).await?;
    let active_agents = agents.iter().filter(|agent| !agent.is_revoked()).count();
    if active_agents > 0 && !request.force {
        let message = format!(
            "group `{}` still has agents ({active_agents}); deleting the group would permanently revoke its agents",
            group.name
        );
        return Err(Problem::failed_precondition("group_has_agents", message));
    }

    api.audit
        .record_old_value(format_args!("group {}, agents {active_agents}", group.id));

    // Update the store first. From then on the group's agents are rejected, even if this process
    // dies.
    store.groups().delete(group.id, now_s()).await?;
    store.view().try_refresh().await;

    api.context.control.remove_group(group.id);
    api.context
        .ingress
        .wait_for_port_changes(group.id, false)
        .await;
    Ok(DeleteGroupResponse {})
}

fn check_expected_agents(count: u32) -> Result<u32, Problem> {
    if count > MAX_EXPECTED_AGENTS {
        return Err(Problem::invalid_field(
            "expected_agents",
            format!("must be at most {MAX_EXPECTED_AGENTS}"),
        ));
    }
    Ok(count)
}
