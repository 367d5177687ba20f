//! Applies the gateway's declarative setup file when the gateway starts, and whenever the file
//! changes.
//!
//! Gateways that share a store need no lock. Each step is idempotent, so the loser of a race finds
//! nothing left to do when it retries. An unchanged file is never applied twice, so a gateway that
//! still has the previous file during a rollout does not undo the new one.

use std::{
    io,
    path::{Path, PathBuf},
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
use warren_core::{condition::ConditionKind, limits::backoff::Backoff};
use warren_fleet::metrics::set_setup_file_applied;
use warren_net::text_file;
use warren_problem::Problem;

use crate::{api_state::ApiState, auth::Actor, context::AdminContext, grpc::apply};

#[derive(Debug, Error)]
enum ApplyFileError {
    #[error("failed to read `{}`: {cause}", path.display())]
    Read { path: PathBuf, cause: io::Error },
    #[error(transparent)]
    Apply(#[from] Problem),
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
    loop {
        let result = match read_request(path.clone(), latest.clone()).await {
            Ok(request) if request == latest && retry_at.is_none_or(|at| Instant::now() < at) => {
                None
            }
            Ok(request) => {
                if request != latest {
                    backoff = Backoff::SLOW;
                }
                let previous = std::mem::replace(&mut latest, request);
                let result = apply_request(&state, &path, &latest).await;
                if previous.document != latest.document {
                    set_setup_file_applied(&previous.document, None);
                }
                set_setup_file_applied(&latest.document, Some(result.is_ok()));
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
/// `previous`.
#[allow(clippy::disallowed_methods, reason = "runs off the runtime")]
async fn read_request(path: PathBuf, previous: ApplyRequest) -> io::Result<ApplyRequest> {
    let read = move || {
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
        Ok(ApplyRequest {
            document,
            values,
            owner: default_owner(&path),
            prune: previous.prune,
            ..ApplyRequest::default()
        })
    };
    spawn_blocking(read).await?
}

async fn apply_request(
    state: &ApiState,
    path: &Path,
    request: &ApplyRequest,
) -> Result<(), ApplyFileError> {
    let file = path.display().to_string();
    let response = Box::pin(apply::run(state, &Actor::gateway().0, &file, request)).await?;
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
    info!(file, changes = response.changes.len(), "setup file applied");
    Ok(())
}
