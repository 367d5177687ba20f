//! The `Updates` service: sets the version that agents update to, and shows their progress.

use std::collections::HashMap;

use tonic::{Code, Request, Response};
use warren_api::{
    convert::{string_or_empty, update_state_to_proto},
    time,
    v1::{
        GetUpdateStatusRequest, SetAgentVersionRequest, UpdateAttempt, UpdateStatus,
        updates_server::Updates,
    },
};
use warren_control::runtime::{Releases, change_rollout, load_rollout};
use warren_core::release::{Version, rollout::Rollout};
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
        self.run_change(request, set_version, |params| params.version.clone())
            .await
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

    let action = match &version {
        Some(version) => format!("version {version}"),
        None => "hold".to_owned(),
    };
    let scope = if request.all_groups {
        "all groups".to_owned()
    } else {
        request.groups.join(", ")
    };
    api.audit.record_new_value(format!("{action} for {scope}"));

    let selected = if request.all_groups {
        None
    } else {
        Some(&groups[..])
    };
    let rollout = change_rollout(store, |rollout: &mut Rollout| {
        rollout.groups.retain(|id, _| !deleted.contains(id));
        rollout.set_version(selected, version.as_ref())
    })
    .await?;
    let Some(rollout) = rollout else {
        let message = "the version has stopped, and this would also resume it for other groups; \
                       hold those first, or set it for all groups";
        return Err(Problem::new(
            Code::FailedPrecondition,
            "rollout_stopped",
            message,
        ));
    };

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

    let mut group_versions = HashMap::new();
    for (id, version) in &rollout.groups {
        if let Some(group) = groups.get(id) {
            group_versions.insert(group.label(), string_or_empty(version.as_ref()));
        }
    }

    let attempts = rollout.attempts.iter().filter_map(|(id, attempt)| {
        Some(UpdateAttempt {
            group: groups.get(id)?.label(),
            agent: attempt.agent.to_string(),
            version: attempt.version.to_string(),
            state: update_state_to_proto(attempt.state).into(),
            message: attempt.reason.clone(),
            start_time: time::from_seconds(attempt.started_s),
        })
    });
    let stopped = rollout
        .progress
        .iter()
        .filter_map(|(version, progress)| Some((version.to_string(), progress.stopped.clone()?)));

    let store = api.store.checked_for_scope(&Scope::All)?;
    let agent_counts = store.agents().count_by_version().await?;
    let releases = Releases(&api.context.config.release_dir())
        .list_signed()
        .await;

    Ok(UpdateStatus {
        default_version: string_or_empty(rollout.default.as_ref()),
        group_versions,
        stopped_versions: stopped.collect(),
        attempts: attempts.collect(),
        agent_counts: agent_counts.into_iter().collect(),
        releases: releases.iter().map(ToString::to_string).collect(),
    })
}
