//! The `Updates` service: sets the version that agents update to, and shows their progress.

use std::collections::HashMap;

use tonic::{Code, Request, Response};
use warren_api::{
    convert::update_state_to_proto,
    time,
    v1::{
        GetUpdateStatusRequest, SetAgentVersionRequest, UpdateAttempt, UpdateStatus,
        updates_server::Updates,
    },
};
use warren_control::runtime::{Releases, change_rollout, load_rollout};
use warren_core::{
    id::GroupId,
    release::{Version, rollout::Rollout},
};
use warren_problem::{Problem, RpcResult};
use warren_store::Scope;

use super::AdminServices;
use crate::{api::ScopedApi, validate};

const MAX_GROUPS: usize = 1_000;

impl Updates for AdminServices {
    async fn get_status(
        &self,
        request: Request<GetUpdateStatusRequest>,
    ) -> RpcResult<UpdateStatus> {
        let api = self.scoped_api(&request)?;
        let store = api.store.checked_for_scope(&Scope::All)?;
        let rollout = load_rollout(store).await.map_err(Problem::from)?;
        Ok(Response::new(describe(&api, &rollout).await?))
    }

    async fn set_version(
        &self,
        request: Request<SetAgentVersionRequest>,
    ) -> RpcResult<UpdateStatus> {
        let subject = |params: &SetAgentVersionRequest| params.version.clone();
        self.run_change(request, set_version, subject).await
    }
}

async fn set_version(
    api: ScopedApi,
    request: SetAgentVersionRequest,
) -> Result<UpdateStatus, Problem> {
    let store = api.store.checked_for_scope(&Scope::All)?;
    if request.all_groups != request.groups.is_empty() || request.groups.len() > MAX_GROUPS {
        let message = format!("name 1 to {MAX_GROUPS} groups, or else set `all_groups`");
        return Err(Problem::invalid_field("groups", message));
    }
    let version = match request.version.as_str() {
        "" => None,
        text => Some(validate::parse_field::<Version>("version", text)?),
    };
    let mut groups = Vec::new();
    for name in &request.groups {
        groups.push(api.find_group(name).await?.id);
    }
    if let Some(version) = &version {
        check_release_exists(&api, version).await?;
    }
    let mut deleted: Vec<_> = load_rollout(store).await?.groups.into_keys().collect();
    let existing = api.store.groups_by_id(&deleted).await?;
    deleted.retain(|id| !existing.contains_key(id));
    let change = |rollout: &mut Rollout| {
        rollout.groups.retain(|id, _| !deleted.contains(id));
        let groups = if request.all_groups {
            None
        } else {
            Some(&groups[..])
        };
        rollout.set_version(groups, version.as_ref())
    };
    let action = version
        .as_ref()
        .map_or("hold".to_owned(), |version| format!("version {version}"));
    let scope = match request.all_groups {
        true => "all groups".to_owned(),
        false => request.groups.join(", "),
    };
    api.audit.record_new_value(format!("{action} for {scope}"));
    let rollout = change_rollout(store, change).await?.ok_or_else(|| {
        let message = "the version has stopped, and this would also resume it for other groups; \
                       hold those first, or set it for all groups";
        Problem::new(Code::FailedPrecondition, "rollout_stopped", message)
    })?;
    describe(&api, &rollout).await
}

async fn check_release_exists(api: &ScopedApi, version: &Version) -> Result<(), Problem> {
    let dir = api.context.config.release_dir();
    let signed = Releases(&dir).list_signed().await;
    if signed.iter().any(|name| name.version == *version) {
        return Ok(());
    }
    let message = format!(
        "the gateway has no signed release of version {version}; copy files such as \
         warren-{version}-linux-x86_64 and warren-{version}-linux-x86_64.minisig to `{}` on each gateway",
        dir.display()
    );
    let code = Code::FailedPrecondition;
    Err(Problem::new(code, "unknown_release", message))
}

async fn describe(api: &ScopedApi, rollout: &Rollout) -> Result<UpdateStatus, Problem> {
    let ids = rollout.groups.keys().chain(rollout.attempts.keys());
    let ids: Vec<_> = ids.copied().collect();
    let groups = api.store.groups_by_id(&ids).await?;
    let name_of = |id: &GroupId| Some(groups.get(id)?.label());
    let text_of = |version: &Option<Version>| version.as_ref().map(ToString::to_string);
    let mut group_versions = HashMap::new();
    for (id, version) in &rollout.groups {
        group_versions.extend(name_of(id).zip(Some(text_of(version).unwrap_or_default())));
    }
    let attempts = rollout.attempts.iter().filter_map(|(id, attempt)| {
        Some(UpdateAttempt {
            group: name_of(id)?,
            agent: attempt.agent.to_string(),
            version: attempt.version.to_string(),
            state: update_state_to_proto(attempt.state).into(),
            message: attempt.reason.clone(),
            start_time: time::from_seconds(attempt.started_s),
        })
    });
    let stopped = rollout.progress.iter();
    let stopped =
        stopped.filter_map(|(version, it)| Some((version.to_string(), it.stopped.clone()?)));
    let store = api.store.checked_for_scope(&Scope::All)?;
    let agent_counts = store.agents().count_by_version().await?;
    let releases = Releases(&api.context.config.release_dir())
        .list_signed()
        .await;
    Ok(UpdateStatus {
        default_version: text_of(&rollout.default).unwrap_or_default(),
        group_versions,
        stopped_versions: stopped.collect(),
        attempts: attempts.collect(),
        agent_counts: agent_counts.into_iter().collect(),
        releases: releases.iter().map(ToString::to_string).collect(),
    })
}
