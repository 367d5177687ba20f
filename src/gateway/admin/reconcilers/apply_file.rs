//! Applies the gateway's declarative setup file when the gateway starts, and whenever the file
//! changes.
//!
//! Gateways that share a store need no lock. Each step is idempotent, so the loser of a race finds
//! nothing left to do when it retries. A file that is older than the latest version is refused, so
//! a gateway that still has the previous file during a rollout does not undo the new one.

use std::{
    collections::BTreeSet,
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
use warren_apply::{
    ExternalSource, conflicts::Section, default_owner, list_external_sources, read_external_values,
};
use warren_core::{
    condition::ConditionKind, group::timing::millis, id::UserId, limits::backoff::Backoff,
};
use warren_fleet::metrics::{remove_setup_file_series, set_setup_file_applied};
use warren_fs::text_file;
use warren_problem::Problem;
use warren_store::{Scope, UserRecord, UserRole, UserToken, clock::now_ms};

use crate::{
    api::ScopedApi,
    api_state::ApiState,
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
    let Some(path) = context.config.apply.file.clone() else {
        return;
    };

    let mut watcher = FileWatcher::new(context, path);
    let mut first_attempt = Some(first_attempt);
    loop {
        watcher.poll().await;
        drop(first_attempt.take());
        sleep(watcher.state.context.timeouts.setup_file_poll_interval).await;
    }
}

/// The setup file as it was read at one time.
struct FileContent {
    request: ApplyRequest,
    /// The sources that the request's document refers to.
    sources: Vec<ExternalSource>,
    /// The file's modification time, in Unix milliseconds.
    modified_ms: u64,
}

/// What is known of the setup file between polls.
struct FileWatcher {
    state: ApiState,
    path: PathBuf,
    /// The version that was read last. Its document is empty at first.
    latest: ApplyRequest,
    /// The sources that the document of `latest` refers to.
    sources: Vec<ExternalSource>,
    /// When the document was last seen to change, in Unix milliseconds.
    changed_ms: Option<u64>,
    /// The sections that a run of `latest` has skipped.
    incomplete: Option<BTreeSet<Section>>,
    backoff: Backoff,
    /// When to apply `latest` again, even if it has not changed.
    retry_at: Option<Instant>,
    last_error: Option<String>,
}

impl FileWatcher {
    fn new(context: AdminContext, path: PathBuf) -> Self {
        let latest = ApplyRequest {
            prune: context.config.apply.prune,
            ..ApplyRequest::default()
        };
        Self {
            state: ApiState::new(context),
            path,
            latest,
            sources: Vec::new(),
            changed_ms: None,
            incomplete: None,
            backoff: Backoff::SLOW,
            retry_at: Some(Instant::now()),
            last_error: None,
        }
    }

    /// Reads the file, and applies it if it has changed or a retry is due.
    async fn poll(&mut self) {
        let read = read_request(self.path.clone(), self.latest.clone(), self.sources.clone());
        let result = match read.await {
            Ok(content) if self.needs_apply(&content.request) => self.apply_version(content).await,
            Ok(_) => return,
            Err(cause) => Err(ApplyFileError::Read {
                path: self.path.clone(),
                cause,
            }),
        };
        self.record_result(result);
    }

    fn needs_apply(&self, request: &ApplyRequest) -> bool {
        *request != self.latest || self.retry_at.is_some_and(|at| Instant::now() >= at)
    }

    async fn apply_version(&mut self, content: FileContent) -> Result<(), ApplyFileError> {
        let FileContent {
            request,
            sources,
            modified_ms,
        } = content;
        if request != self.latest {
            self.backoff = Backoff::SLOW;
            self.incomplete = None;
        }
        let previous = std::mem::replace(&mut self.latest, request);
        self.sources = sources;
        let has_changed = previous.document != self.latest.document;

        // A rollback may bring back the old time too, as `mv` does.
        if has_changed && !previous.document.is_empty() {
            self.changed_ms = Some(now_ms());
        }
        let file = WatchedFile {
            modified_ms: self
                .changed_ms
                .map_or(modified_ms, |at_ms| at_ms.max(modified_ms)),
            only: self.incomplete.as_ref(),
        };
        let result = apply_request(&self.state, &self.path, &self.latest, file).await;

        // A release waits for this metric, and no customer may be able to fail it.
        let is_applied = result
            .as_ref()
            .is_ok_and(|applied| applied.error.is_none() || applied.lacks_only_customers);
        if has_changed {
            remove_setup_file_series(&previous.document);
        }
        set_setup_file_applied(&self.latest.document, is_applied);

        let applied = result?;
        match applied.error {
            None => Ok(()),
            Some(problem) if applied.incomplete.is_empty() => {
                Err(ApplyFileError::RevokedTokens(problem))
            }
            Some(problem) => {
                self.incomplete = Some(applied.incomplete);
                Err(problem.into())
            }
        }
    }

    /// Reports the result of an attempt, and schedules the next one if it may help.
    fn record_result(&mut self, result: Result<(), ApplyFileError>) {
        let conditions = self.state.context.registry.health().gateway_conditions();
        match result {
            Ok(()) => {
                self.retry_at = None;
                self.last_error = None;
                conditions.clear(ConditionKind::ApplyFailed);
            }
            // A retry could only undo what has been changed by hand since.
            Err(error @ ApplyFileError::RevokedTokens(_)) => {
                let error = error.to_string();
                warn!(
                    error,
                    "failed to apply the setup file, waiting for it to change"
                );
                conditions.raise(ConditionKind::ApplyFailed, &error);

                self.retry_at = None;
                self.last_error = Some(error);
            }
            Err(error) => {
                let error = error.to_string();
                // A first failure may be a lost race with another gateway.
                if self.last_error.is_some() {
                    conditions.raise(ConditionKind::ApplyFailed, &to_single_line(&error));
                }
                if self.last_error.as_ref() != Some(&error) {
                    warn!(error, "failed to apply the setup file, retrying");
                }

                self.retry_at = Some(Instant::now() + self.backoff.next_delay(rand::random()));
                self.last_error = Some(error);
            }
        }
    }
}

/// Joins the indented lines of an error that lists several problems.
fn to_single_line(error: &str) -> String {
    error.replace("\n  ", "; ")
}

/// Reads the document and the values that it refers to. Parses it only if it differs from
/// `previous`.
#[allow(clippy::disallowed_methods, reason = "runs off the runtime")]
async fn read_request(
    path: PathBuf,
    previous: ApplyRequest,
    previous_sources: Vec<ExternalSource>,
) -> io::Result<FileContent> {
    spawn_blocking(move || {
        // In this order, a file that is replaced meanwhile does not lend its time to the old text.
        let modified = fs::metadata(&path)?.modified()?;
        let modified_ms = millis(modified.duration_since(UNIX_EPOCH).unwrap_or_default());
        let document = text_file::read(&path)?;

        let sources = if document == previous.document {
            previous_sources
        } else {
            list_external_sources(&document)
        };
        let values = read_external_values(&sources, path.parent().unwrap_or(&path));

        let request = ApplyRequest {
            document,
            values,
            owner: default_owner(&path),
            prune: previous.prune,
            ..ApplyRequest::default()
        };
        Ok(FileContent {
            request,
            sources,
            modified_ms,
        })
    })
    .await?
}

/// Returns the user as whom the gateway applies its setup file. The file goes through the same code
/// as an API request, which needs a user for its checks and audit entries. This one is not in the
/// store, so nobody can authenticate as it.
fn setup_file_user() -> UserRecord {
    UserRecord {
        id: UserId::from_random(0),
        name: "gateway".parse().expect("the name is valid"),
        sso_name: None,
        role: UserRole::Admin,
        scope: Scope::All,
        created_s: 0,
        token: UserToken {
            hash: [0; 32],
            created_s: 0,
            expires_s: None,
        },
        previous_token: None,
        creator: None,
    }
}

async fn apply_request(
    state: &ApiState,
    path: &Path,
    request: &ApplyRequest,
    watched: WatchedFile<'_>,
) -> Result<Applied, ApplyFileError> {
    let file = path.display().to_string();
    let user = setup_file_user();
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
