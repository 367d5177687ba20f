//! The `Config` service: reads, replaces and rolls back a group's config.

use std::net::IpAddr;

use tonic::{Request, Response};
use warren_api::{
    time,
    v1::{
        ApplyRequest, ApplyResponse, ChangeAction, ChangeResponse, ConfigDocument, ConfigHistory,
        GetConfigHistoryRequest, GetConfigRequest, HistoryEntry, ObjectKind, RollbackConfigRequest,
        SetConfigRequest, ValidateConfigRequest, ValidateConfigResponse, config_server::Config,
    },
};
use warren_apply::rules::{Exposure, check_access_choice};
use warren_core::{
    config::GroupDocument,
    group::{signed_config::SignedConfig, state::Revision},
    settings::config_reader::{ConfigError, ConfigProblem, ProblemLocation},
};
use warren_problem::{Problem, RpcResult};
use warren_store::{GroupRecord, repository::group_states::HistoryRecord};

use super::{
    AdminServices, apply,
    sessions::batch::{count_left_behind, count_outdated},
};
use crate::{
    api::{
        ScopedApi,
        config_editor::{ConfigEditor, read_config, settings_of_document},
        group_agent_status::routing_table,
    },
    api_state::ApiState,
};

const DEFAULT_HISTORY_LIMIT: u32 = 20;
/// Each entry has a whole document, and gRPC clients accept 4 MiB by default.
const MAX_HISTORY_RESPONSE_BYTES: usize = 3 << 20;

impl Config for AdminServices {
    async fn get(&self, request: Request<GetConfigRequest>) -> RpcResult<ConfigDocument> {
        let api = self.scoped_api(&request)?;
        let params = request.into_inner();
        let group = api.find_group(&params.group).await?;

        // Checked first, so that a config that arrives meanwhile cannot vouch for an older one.
        let handle = api.context.control.group(group.id);
        let stale = handle.read(warren_control::GroupController::may_be_stale);
        let config = read_config(&api, &group).await?;

        let revision = params.revision.unwrap_or(config.revision());
        let document = if revision == config.revision() {
            config.to_document()
        } else {
            document_at(&api, &group, revision).await?
        };

        let document = self
            .state
            .documents
            .run(api.store.scope(), &api.account, move || document.to_yaml())
            .await?;
        Ok(Response::new(ConfigDocument {
            revision,
            document,
            stale,
        }))
    }

    async fn set(&self, request: Request<SetConfigRequest>) -> RpcResult<ChangeResponse> {
        let state = self.state.clone();
        self.run_change(
            request,
            |api, params| set_config(state, api, params),
            |params| params.group.clone(),
        )
        .await
    }

    async fn validate(
        &self,
        request: Request<ValidateConfigRequest>,
    ) -> RpcResult<ValidateConfigResponse> {
        let api = self.scoped_api(&request)?;
        let params = request.into_inner();
        let group = api.find_group(&params.group).await?;

        let workers = &self.state.documents;
        let scope = api.store.scope();
        let text = params.document.clone();
        let parsed = workers
            .run(scope, &api.account, move || {
                GroupDocument::parse("config", &text)
            })
            .await?;

        let error = match parsed {
            Ok(document) => {
                let table = routing_table(&api, &group);
                let exposed = find_exposed_resources(
                    &table.config,
                    &document,
                    api.context.config.ingress.host,
                );
                let problems = exposed.map(|(path, problem)| ConfigProblem {
                    path,
                    message: problem.message,
                    location: ProblemLocation::Unknown,
                });
                let error = ConfigError {
                    origin: "config".into(),
                    problems: problems.collect(),
                };

                workers
                    .run(scope, &api.account, move || {
                        error.with_line_numbers(&params.document)
                    })
                    .await?
            }
            Err(error) => error,
        };

        let errors = error
            .problems
            .into_iter()
            .map(apply::error_to_proto)
            .collect();
        Ok(Response::new(ValidateConfigResponse { errors }))
    }

    async fn get_history(
        &self,
        request: Request<GetConfigHistoryRequest>,
    ) -> RpcResult<ConfigHistory> {
        let api = self.scoped_api(&request)?;
        let params = request.into_inner();
        let group = api.find_group(&params.group).await?;
        let limit = if params.limit == 0 {
            DEFAULT_HISTORY_LIMIT
        } else {
            params.limit
        };

        let (mut document, records) = load_history(&api, &group).await?;
        let mut entries = Vec::new();
        let mut size = 0;
        for HistoryRecord {
            revision,
            author,
            at_ms,
            diff,
            replaced,
        } in records.into_iter().take(limit as usize)
        {
            let later = document.clone();
            for setting in &replaced {
                setting.apply_to(&mut document);
            }

            let yaml = self
                .state
                .documents
                .run(api.store.scope(), &api.account, move || later.to_yaml())
                .await?;

            size += yaml.len() + diff.iter().map(String::len).sum::<usize>();
            if size > MAX_HISTORY_RESPONSE_BYTES && !entries.is_empty() {
                break;
            }
            entries.push(HistoryEntry {
                revision,
                author,
                create_time: time::from_millis(at_ms),
                diff,
                document: yaml,
            });
        }

        Ok(Response::new(ConfigHistory { entries }))
    }

    async fn rollback(&self, request: Request<RollbackConfigRequest>) -> RpcResult<ChangeResponse> {
        self.run_change(request, rollback_config, |params| {
            format!("{} to revision {}", params.group, params.revision)
        })
        .await
    }

    async fn apply(&self, request: Request<ApplyRequest>) -> RpcResult<ApplyResponse> {
        let state = self.state.clone();
        if request.get_ref().dry_run {
            let api = self.scoped_api(&request)?;
            return Ok(Response::new(
                apply::dry_run(&state, &api, request.get_ref()).await?,
            ));
        }

        self.run_change(
            request,
            |api, params| apply_document(state, api, params),
            |params| if params.prune { "with prune" } else { "" }.to_owned(),
        )
        .await
    }
}

async fn set_config(
    state: ApiState,
    api: ScopedApi,
    params: SetConfigRequest,
) -> Result<ChangeResponse, Problem> {
    let group = api.find_group(&params.group).await?;

    // Parse it first, so that all errors are reported at once, even if the group is unreachable.
    let text = params.document;
    let document = state
        .documents
        .run(api.store.scope(), &api.account, move || {
            GroupDocument::parse("config", &text)
        })
        .await?
        .map_err(|error| Problem::invalid(error).with_field("document"))?;

    let ingress = &api.context.config.ingress;
    let changes = |config: &SignedConfig| {
        if let Some((path, problem)) =
            find_exposed_resources(config, &document, ingress.host).next()
        {
            let message = format!("{path}: {}", problem.message);
            return Err(Problem {
                field: Some("document".into()),
                message,
                ..problem
            });
        }
        Ok(settings_of_document(config, &document, ingress))
    };

    let before = routing_table(&api, &group);
    let outcome = ConfigEditor::new(&api, &group)
        .expecting(params.expected_revision)
        .run(&changes)
        .await?;

    let outdated_sessions = count_left_behind(&api, &group, &before).await;
    Ok(ChangeResponse {
        revision: outcome.config.revision(),
        outdated_sessions,
    })
}

async fn apply_document(
    state: ApiState,
    api: ScopedApi,
    params: ApplyRequest,
) -> Result<ApplyResponse, Problem> {
    let applied = apply::run(&state, &api, "document", &params, None).await?;
    if let Some(problem) = applied.error
        && !applied.is_partial
    {
        return Err(problem);
    }

    let mut response = applied.response;
    let has_updated_resource = response.changes.iter().any(|change| {
        change.kind() == ObjectKind::Resource && change.action() == ChangeAction::Update
    });
    if has_updated_resource {
        response.outdated_sessions = count_outdated(&api, None).await;
    }
    Ok(response)
}

async fn rollback_config(
    api: ScopedApi,
    params: RollbackConfigRequest,
) -> Result<ChangeResponse, Problem> {
    let group = api.find_group(&params.group).await?;
    let document = document_at(&api, &group, params.revision).await?;
    let changes = |config: &SignedConfig| {
        Ok(settings_of_document(
            config,
            &document,
            &api.context.config.ingress,
        ))
    };

    let before = routing_table(&api, &group);
    let outcome = ConfigEditor::new(&api, &group)
        .for_rollback()
        .expecting(params.expected_revision)
        .run(&changes)
        .await?;

    let outdated_sessions = count_left_behind(&api, &group, &before).await;
    Ok(ChangeResponse {
        revision: outcome.config.revision(),
        outdated_sessions,
    })
}

/// Returns the stored document and its history, newest first. Undoing each record gives the
/// document before it.
async fn load_history(
    api: &ScopedApi,
    group: &GroupRecord,
) -> Result<(GroupDocument, Vec<HistoryRecord>), Problem> {
    let states = api.store.checked_for_group(group)?.group_states();
    let config = api.context.control.group(group.id).refresh().await?;
    Ok((
        config.to_document(),
        states.history(group.id, config.revision()).await?,
    ))
}

async fn document_at(
    api: &ScopedApi,
    group: &GroupRecord,
    revision: Revision,
) -> Result<GroupDocument, Problem> {
    let (mut document, records) = load_history(api, group).await?;
    let position = records
        .iter()
        .position(|record| record.revision == revision)
        .ok_or_else(|| Problem::not_found("revision", &revision.to_string()))?;

    // Undo the later revisions, newest first.
    for setting in records[..position]
        .iter()
        .flat_map(|record| &record.replaced)
    {
        setting.apply_to(&mut document);
    }
    Ok(document)
}

/// Returns the path and the error of each resource that `document` would leave unprotected on the
/// network.
fn find_exposed_resources(
    config: &SignedConfig,
    document: &GroupDocument,
    host: IpAddr,
) -> impl Iterator<Item = (String, Problem)> {
    document
        .config
        .resources
        .iter()
        .filter_map(move |(name, resource)| {
            let before = config.resource(name).map(|entry| Exposure {
                resource: &entry.resource,
                listen: Some(entry.listen.with_default_host(host)),
            });
            let listen = match document.listen.get(name) {
                Some(listen) => Some(listen.with_default_host(host)),
                None => before.and_then(|before| before.listen),
            };

            let problem = check_access_choice(before, Exposure { resource, listen }, host).err()?;
            Some((format!("resources.{name}"), problem))
        })
}
