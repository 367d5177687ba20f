//! Applies the gateway's declarative setup file when the gateway starts, and whenever the file
//! changes.
//!
//! Gateways that share a store need no lock. Each step is idempotent, so the loser of a race finds
//! nothing left to do when it retries. A file that is older than the latest version is refused, so
//! a gateway that still has the previous file during a rollout does not undo the new one.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::UNIX_EPOCH,
};

use thiserror::Error;
use tokio::{
    sync::oneshot,
    task::spawn_blocking,
    time::{Instant, sleep},
};
use tracing::{info, warn};
use warren_api::{enum_names::ApiEnum, v1::ApplyRequest};
use warren_apply::{default_owner, list_external_sources, read_external_values};
use warren_core::{condition::ConditionKind, group::timing::millis, limits::backoff::Backoff};
use warren_fleet::metrics::set_setup_file_applied;
use warren_fs::text_file;
use warren_problem::Problem;
use warren_store::clock::now_ms;

use crate::{
    api::ScopedApi,
    api_state::ApiState,
    auth::Actor,
    context::AdminContext,
    grpc::apply::{self, Applied, WatchedFile},
};

#[derive(Debug, Error)]
enum ApplyFileError {
    #[error("failed to read `{}`: {cause}", path.display())]
    Read { path: PathBuf, cause: io::Error },
    #[error(transparent)]
    Apply(#[from] Problem),
    /// Everything else was applied.
    #[error(transparent)]
    RevokedTokens(Problem),
}

/// Runs until it is dropped. Drops `first_attempt` after the first attempt, or at once if no file
/// is configured.
pub async fn run(context: AdminContext, first_attempt: oneshot::Sender<()>) {
    let (Some(path), prune) = (
        context.config.apply.file.clone(),
        context.config.apply.prune,
    ) else {
        return;
    };
    let state = ApiState::new(context);
    let mut first_attempt = Some(first_attempt);
    let mut latest = ApplyRequest {
        prune,
        ..ApplyRequest::default()
    };
    let mut backoff = Backoff::SLOW;
    let mut retry_at = Some(Instant::now());
    let mut last_error = None;
    let mut changed_ms = 0;
    let mut incomplete = None;
    loop {
        let result = match read_request(path.clone(), latest.clone()).await {
            Ok((request, _))
                if request == latest && retry_at.is_none_or(|at| Instant::now() < at) =>
            {
                None
            }
            Ok((request, modified_ms)) => {
                if request != latest {
                    backoff = Backoff::SLOW;
                    incomplete = None;
                }
                let previous = std::mem::replace(&mut latest, request);
                // A rollback may bring back the old time too, as `mv` does.
                if !previous.document.is_empty() && previous.document != latest.document {
                    changed_ms = now_ms();
                }
                let file = WatchedFile {
                    modified_ms: modified_ms.max(changed_ms),
                    only: incomplete.as_ref(),
                };
                let result = apply_request(&state, &path, &latest, file).await;
                // A release waits for this metric, and no customer may be able to fail it.
                let is_applied = result
                    .as_ref()
                    .is_ok_and(|it| it.error.is_none() || it.lacks_only_customers);
                let result = result.and_then(|applied| match applied.error {
                    None => Ok(()),
                    Some(problem) if applied.incomplete.is_empty() => {
                        Err(ApplyFileError::RevokedTokens(problem))
                    }
                    Some(problem) => {
                        incomplete = Some(applied.incomplete);
                        Err(problem.into())
                    }
                });
                if previous.document != latest.document {
                    set_setup_file_applied(&previous.document, None);
                }
                set_setup_file_applied(&latest.document, Some(is_applied));
                Some(result)
            }
            Err(cause) => Some(Err(ApplyFileError::Read {
                path: path.clone(),
                cause,
            })),
        };
        let conditions = state.context.registry.health().gateway_conditions();
        match result {
            None => {}
            Some(Ok(())) => {
                retry_at = None;
                last_error = None;
                conditions.clear(ConditionKind::ApplyFailed);
            }
            // A retry could only undo what has been changed by hand since.
            Some(Err(error @ ApplyFileError::RevokedTokens(_))) => {
                let error = error.to_string();
                warn!(
                    error,
                    "failed to apply the setup file, waiting for it to change"
                );
                conditions.raise(ConditionKind::ApplyFailed, &error);
                retry_at = None;
                last_error = Some(error);
            }
            Some(Err(error)) => {
                let error = error.to_string();
                // A first failure may be a lost race with another gateway.
                if last_error.is_some() {
                    conditions.raise(ConditionKind::ApplyFailed, &error.replace("\n  ", "; "));
                }
                if last_error.as_ref() != Some(&error) {
                    warn!(error, "failed to apply the setup file, retrying");
                }
                retry_at = Some(Instant::now() + backoff.next_delay(rand::random()));
                last_error = Some(error);
            }
        }
        drop(first_attempt.take());
        sleep(state.context.timeouts.setup_file_poll_interval).await;
    }
}

/// Reads the document and the values that it refers to. Parses it only if it differs from
/// `previous`. Also returns its modification time, in Unix milliseconds.
#[allow(clippy::disallowed_methods, reason = "runs off the runtime")]
async fn read_request(path: PathBuf, previous: ApplyRequest) -> io::Result<(ApplyRequest, u64)> {
    let read = move || {
        // In this order, a file that is replaced meanwhile does not lend its time to the old text.
        let modified = fs::metadata(&path)?.modified()?;
        let modified_ms = millis(modified.duration_since(UNIX_EPOCH).unwrap_or_default());
        let document = text_file::read(&path)?;
        let sources = match document == previous.document {
            true => previous
                .values
                .into_iter()
                .map(|value| value.source)
                .collect(),
            false => list_external_sources(&document),
        };
        let values = read_external_values(&sources, path.parent().unwrap_or(&path));
        let request = ApplyRequest {
            document,
            values,
            owner: default_owner(&path),
            prune: previous.prune,
            ..ApplyRequest::default()
        };
        Ok((request, modified_ms))
    };
    spawn_blocking(read).await?
}

async fn apply_request(
    state: &ApiState,
    path: &Path,
    request: &ApplyRequest,
    watched: WatchedFile<'_>,
) -> Result<Applied, ApplyFileError> {
    let file = path.display().to_string();
    let Actor(user) = Actor::gateway();
    let api = ScopedApi::new(&state.context, &user);
    let applied = Box::pin(apply::run(state, &api, &file, request, Some(watched))).await?;
    let response = &applied.response;
    for change in &response.changes {
        info!(
            action = change.action().json_name(),
            kind = change.kind().json_name(),
            name = change.name,
            pending = change.pending,
            "declared change applied"
        );
    }
    for warning in &response.warnings {
        warn!(warning, "undeclared object kept");
    }
    if applied.error.is_none() {
        info!(file, changes = response.changes.len(), "setup file applied");
    }
    Ok(applied)
}
