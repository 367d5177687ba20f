//! The `Config` service: reads, replaces and rolls back a group's config.

use tonic::{Request, Response};
use warren_api::v1::{
    ApplyRequest, ApplyResponse, ChangeResponse, ConfigDocument, ConfigHistory, GetConfigHistoryRequest,
    GetConfigRequest, RollbackConfigRequest, SetConfigRequest, ValidateConfigRequest, ValidateConfigResponse,
    config_change::Change, config_server::Config,
};
use warren_core::{
    config::GroupDocument,
    config_reader::{ConfigError, ConfigProblem, ProblemLocation},
};
use warren_store::GroupRecord;

use super::{AdminServices, RpcResult, apply};
use crate::{
    api::{
        ScopedApi,
        access_choice::{Exposure, check_access_choice},
        listen_ports::strip_listen_addresses,
    },
    auth::Actor,
    error::Problem,
};

const DEFAULT_HISTORY_LIMIT: u32 = 20;

#[tonic::async_trait]
impl Config for AdminServices {
    async fn get(&self, request: Request<GetConfigRequest>) -> RpcResult<ConfigDocument> {
        let api = self.scoped_api(&request)?;
        let params = request.into_inner();
        let group = api.find_group(&params.group).await?;
        let view = api.config_snapshot(&group).await?;
        let (workers, scope) = (&self.state.documents, api.store.scope().clone());
        let document = match params.revision.filter(|revision| *revision != view.revision) {
            None => {
                let revision = view.revision;
                let document = workers.run(&scope, move || api.render_config_yaml(&group, &view)).await?;
                ConfigDocument { revision, document }
            }
            Some(revision) => {
                let history =
                    api.context.registry.config_history(group.id, 0).await.map_err(Problem::from)?;
                let entry = history.into_iter().find(|entry| entry.revision == revision);
                let entry = entry.ok_or_else(|| Problem::not_found("revision", &revision.to_string()))?;
                let document = workers.run(&scope, move || strip_listen_addresses(entry.document)).await?;
                ConfigDocument { revision, document }
            }
        };
        Ok(Response::new(document))
    }

    async fn set(&self, request: Request<SetConfigRequest>) -> RpcResult<ChangeResponse> {
        let workers = self.state.documents.clone();
        let apply = |api: ScopedApi, actor, params: SetConfigRequest| async move {
            let group = api.find_group(&params.group).await?;
            // Parse it here too, so that all errors are reported at once, even if the group is unreachable.
            let text = params.document;
            let parsed =
                workers.run(api.store.scope(), move || GroupDocument::parse("config", &text)).await?;
            let document = parsed
                .map_err(|error| Problem { field: Some("document".into()), ..Problem::invalid(error) })?;
            if let Some((path, problem)) =
                api.find_exposed_resources(&group, &document).await.into_iter().next()
            {
                let message = format!("{path}: {}", problem.message);
                return Err(Problem { field: Some("document".into()), message, ..problem });
            }
            let ports = api.prebind_config_ports(&group, &actor, &document)?;
            let change = Change::Replace(document.config.to_yaml());
            let revision =
                match api.propose_config_change(&group, &actor, params.expected_revision, change).await {
                    Ok(revision) => revision,
                    Err(problem) => {
                        if problem.maybe_applied {
                            api.commit_ports_of_unconfirmed_change(&group, &actor, ports, &document.config)
                                .await?;
                        }
                        return Err(problem);
                    }
                };
            api.commit_prepared_ports(&group, &actor, ports).await?;
            Ok(ChangeResponse { revision })
        };
        self.run_audited_change(request, "config.set", apply, |params| params.group.clone()).await
    }

    async fn validate(&self, request: Request<ValidateConfigRequest>) -> RpcResult<ValidateConfigResponse> {
        let api = self.scoped_api(&request)?;
        let params = request.into_inner();
        let group = api.find_group(&params.group).await?;
        let (workers, scope) = (&self.state.documents, api.store.scope());
        let text = params.document.clone();
        let error = match workers.run(scope, move || GroupDocument::parse("config", &text)).await? {
            Ok(document) => {
                let exposed = api.find_exposed_resources(&group, &document).await.into_iter();
                let problems = exposed.map(|(path, problem)| ConfigProblem {
                    path,
                    message: problem.message,
                    location: ProblemLocation::Unknown,
                });
                let error = ConfigError { origin: "config".into(), problems: problems.collect() };
                workers.run(scope, move || error.with_line_numbers(&params.document)).await?
            }
            Err(error) => error,
        };
        let errors = error.problems.into_iter().map(apply::error_to_proto).collect();
        Ok(Response::new(ValidateConfigResponse { errors }))
    }

    async fn get_history(&self, request: Request<GetConfigHistoryRequest>) -> RpcResult<ConfigHistory> {
        let api = self.scoped_api(&request)?;
        let params = request.into_inner();
        let group = api.find_group(&params.group).await?;
        let limit = if params.limit == 0 { DEFAULT_HISTORY_LIMIT } else { params.limit };
        let entries = api.context.registry.config_history(group.id, limit).await;
        let mut entries = match entries {
            Ok(entries) => entries,
            Err(error) => return Err(api.refine_no_agent_error(&group, error.into()).await.into()),
        };
        for entry in &mut entries {
            let document = std::mem::take(&mut entry.document);
            let strip = move || strip_listen_addresses(document);
            entry.document = self.state.documents.run(api.store.scope(), strip).await?;
        }
        Ok(Response::new(ConfigHistory { entries }))
    }

    async fn rollback(&self, request: Request<RollbackConfigRequest>) -> RpcResult<ChangeResponse> {
        let apply = |api: ScopedApi, actor, params: RollbackConfigRequest| async move {
            let group = api.find_group(&params.group).await?;
            let change = Change::Rollback(params.revision);
            let revision =
                api.propose_config_change(&group, &actor, params.expected_revision, change).await?;
            api.wait_for_agent_checkpoints(&group).await;
            Ok(ChangeResponse { revision })
        };
        let subject =
            |params: &RollbackConfigRequest| format!("{} to revision {}", params.group, params.revision);
        self.run_audited_change(request, "config.rollback", apply, subject).await
    }

    async fn apply(&self, request: Request<ApplyRequest>) -> RpcResult<ApplyResponse> {
        let state = self.state.clone();
        if request.get_ref().dry_run {
            let actor = Actor::from_request(&request)?;
            return Ok(Response::new(apply::dry_run(&state, &actor, request.get_ref()).await?));
        }
        let run = |_, actor: Actor, params: ApplyRequest| async move {
            apply::run(&state, &actor, "document", &params).await
        };
        let subject = |params: &ApplyRequest| if params.prune { "with prune" } else { "" }.to_owned();
        self.run_audited_change(request, "config.apply", run, subject).await
    }
}

impl ScopedApi {
    /// Returns the path and the error of each resource that `document` would leave unprotected on the network.
    async fn find_exposed_resources(
        &self,
        group: &GroupRecord,
        document: &GroupDocument,
    ) -> Vec<(String, Problem)> {
        let (view, host) = (self.config_snapshot(group).await.ok(), self.context.config.ingress.host);
        let exposed = document.config.resources.iter().filter_map(|(name, resource)| {
            let held = self.context.ingress.address(group.id, name);
            let current = view.as_ref().and_then(|view| view.resources.get(name));
            let before = current.map(|entry| Exposure { resource: &entry.resource, listen: held });
            let listen = document.listen.get(name).map(|listen| listen.with_default_host(host)).or(held);
            let problem = check_access_choice(before, Exposure { resource, listen }, host).err()?;
            Some((format!("resources.{name}"), problem))
        });
        exposed.collect()
    }
}
