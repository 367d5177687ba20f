//! The `Config` service: reads, replaces and rolls back a group's config.

use tonic::{Request, Response, Status};
use warren_api::v1::{
    ChangeResponse, ConfigDocument, ConfigHistory, GetConfigHistoryRequest, GetConfigRequest,
    RollbackConfigRequest, SetConfigRequest, config_change::Change, config_server::Config,
};
use warren_core::config::Document;

use super::Services;
use crate::{
    api::{Api, ports::without_listen},
    error::Problem,
};

const HISTORY_DEFAULT: u32 = 20;

#[tonic::async_trait]
impl Config for Services {
    async fn get(&self, request: Request<GetConfigRequest>) -> Result<Response<ConfigDocument>, Status> {
        let api = self.api(&request)?;
        let asked = request.into_inner();
        let group = api.find_group(&asked.group).await?;
        let view = api.seen(&group).await?;
        let document = match asked.revision {
            None => ConfigDocument { revision: view.revision, document: api.document(&group, &view) },
            Some(revision) if revision == view.revision => {
                ConfigDocument { revision, document: api.document(&group, &view) }
            }
            Some(revision) => {
                let history = api.context.registry.history(group.id, 0).await.map_err(Problem::from)?;
                let entry = history.into_iter().find(|entry| entry.revision == revision);
                let entry = entry.ok_or_else(|| Problem::unknown("revision", &revision.to_string()))?;
                ConfigDocument { revision, document: without_listen(entry.document) }
            }
        };
        Ok(Response::new(document))
    }

    async fn set(&self, request: Request<SetConfigRequest>) -> Result<Response<ChangeResponse>, Status> {
        let work = |api: Api, actor, asked: SetConfigRequest| async move {
            let group = api.find_group(&asked.group).await?;
            // Parse it here too, so that all errors are reported at once, even if the group is unreachable.
            let document = Document::parse("config", &asked.document)
                .map_err(|error| Problem { field: Some("document".into()), ..Problem::invalid(error) })?;
            let ports = api.prepare_ports(&group, &actor, &document)?;
            let change = Change::Replace(document.config.to_yaml());
            let revision = match api.change_config(&group, &actor, asked.expected_revision, change).await {
                Ok(revision) => Ok(revision),
                // The change may still be applied, in which case its resources need their ports.
                Err(problem) if problem.unsure => Err(problem),
                Err(problem) => return Err(problem),
            };
            for port in ports {
                api.open_port(&group, &actor, port).await?;
            }
            Ok(ChangeResponse { revision: revision? })
        };
        self.change(request, "config.set", work, |asked| asked.group.clone()).await
    }

    async fn get_history(
        &self,
        request: Request<GetConfigHistoryRequest>,
    ) -> Result<Response<ConfigHistory>, Status> {
        let api = self.api(&request)?;
        let asked = request.into_inner();
        let group = api.find_group(&asked.group).await?;
        let limit = if asked.limit == 0 { HISTORY_DEFAULT } else { asked.limit };
        let entries = api.context.registry.history(group.id, limit).await;
        let mut entries = match entries {
            Ok(entries) => entries,
            Err(error) => return Err(api.explained(&group, error.into()).await.into()),
        };
        for entry in &mut entries {
            entry.document = without_listen(std::mem::take(&mut entry.document));
        }
        Ok(Response::new(ConfigHistory { entries }))
    }

    async fn rollback(
        &self,
        request: Request<RollbackConfigRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let work = |api: Api, actor, asked: RollbackConfigRequest| async move {
            let group = api.find_group(&asked.group).await?;
            let change = Change::Rollback(asked.revision);
            let revision = api.change_config(&group, &actor, asked.expected_revision, change).await?;
            Ok(ChangeResponse { revision })
        };
        let subject =
            |asked: &RollbackConfigRequest| format!("{} to revision {}", asked.group, asked.revision);
        self.change(request, "config.rollback", work, subject).await
    }
}
