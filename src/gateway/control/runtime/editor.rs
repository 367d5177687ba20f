//! Carries out an [`Edit`]: reads and writes the store, binds ports, and waits for the group.

use std::{error::Error, sync::Arc, time::Instant};

use thiserror::Error;
use tokio::{sync::MutexGuard, time::timeout};
use tracing::warn;
use warren_core::{
    group::signed_config::{Setting, SignedConfig},
    limits::quota::{Quota, QuotaExceeded},
};
use warren_fleet::metrics::{
    ConfigOperation, count_config_failure, count_exceeded_quota, count_rejected_request,
};
use warren_net::sampled;
use warren_ports::IngressError;
pub use warren_ports::PortPolicy;
use warren_store::{
    Store, StoreError, audit_writer::Actor, repository::group_states::CommitOutcome,
};

use super::{GroupHandle, audit, group::commit_result};
use crate::{CommitResult, Edit, EditError, EditMode, EditOutcome, EditStep, GroupController};

/// How often the gateway picks other ports after a peer has taken the ones that it had picked.
const MAX_PORT_ATTEMPTS: u32 = 3;

/// One edit in progress. Call [`Self::next`] and [`Self::commit`] in turn until the former says
/// that it is done.
#[derive(Debug)]
pub struct Editor<'a> {
    handle: &'a GroupHandle,
    edit: Edit,
    turn: Option<MutexGuard<'a, ()>>,
    port_attempts: u32,
}

/// The result of [`Editor::next`].
#[derive(Debug)]
pub enum EditorStep {
    /// Decide on the changes to this config.
    Prepare(Arc<SignedConfig>),
    Done(EditOutcome),
}

/// Why an edit failed.
#[derive(Debug, Error)]
pub enum CommitError {
    #[error(transparent)]
    Edit(#[from] EditError),
    #[error(transparent)]
    Port(#[from] IngressError),
    #[error(transparent)]
    Read(StoreError),
    /// The change may have been committed.
    #[error(transparent)]
    Write(StoreError),
}

impl<'a> Editor<'a> {
    pub async fn new(handle: &'a GroupHandle, mode: EditMode) -> Self {
        let edit = Edit::new(mode, handle.services.now());
        Self {
            handle,
            edit,
            turn: Some(handle.turn.lock().await),
            port_attempts: 0,
        }
    }

    /// Runs the edit until it needs its changes, or is done.
    ///
    /// # Errors
    ///
    /// Fails if the edit is refused or not confirmed, or if the store cannot be read.
    pub async fn next(&mut self) -> Result<EditorStep, CommitError> {
        loop {
            // Other edits need not wait while this one is being confirmed.
            if !self.edit.is_uncommitted() {
                self.turn = None;
            }

            // Subscribing before the read ensures that no change after it is missed.
            let changed = self.handle.changed();
            let step = self
                .handle
                .read(|controller| self.edit.next(controller, self.handle.services.now()));
            match step {
                EditStep::Load => match self.handle.refresh().await {
                    Err(error) if self.edit.is_uncommitted() => {
                        return Err(CommitError::Read(error));
                    }
                    loaded => self.edit.on_loaded(loaded.ok().as_deref()),
                },
                EditStep::Prepare(base) => return Ok(EditorStep::Prepare(base)),
                EditStep::Wait => {
                    let interval = self.handle.services.timeouts.edit_poll_interval;
                    drop(timeout(interval, changed).await);
                }
                EditStep::Done(Ok(outcome)) => return Ok(EditorStep::Done(outcome)),
                EditStep::Done(Err(error)) => {
                    if matches!(error, EditError::Unconfirmed { .. }) {
                        count_config_failure(ConfigOperation::Confirm);
                        warn!(group = %self.handle.id, %error, "config change not acknowledged");
                    }
                    return Err(error.into());
                }
            }
        }
    }

    /// Binds the ports that `settings` need, and commits them with `store`, which is the request's
    /// handle. Returns whether anything was committed.
    ///
    /// # Errors
    ///
    /// Fails if a port is unavailable or the store cannot be written.
    pub async fn commit(
        &mut self,
        store: &Store,
        base: &Arc<SignedConfig>,
        mut settings: Vec<Setting>,
        ports: PortPolicy,
        author: &str,
    ) -> Result<bool, CommitError> {
        let handle = self.handle;
        let ingress = &handle.services.ingress;

        // A port cannot be bound in a transaction, so it is bound first, and accepts callers
        // afterward.
        let reservations = ingress
            .reserve_ports(handle.id, base, &mut settings, ports)
            .await?;

        let address_line = self.describe_address(base, &settings);
        let write = handle
            .update(|controller, now| self.edit.propose(controller, base, settings, author, now));
        let Some(write) = write else { return Ok(false) };

        let mut changes = audit::describe_revision(base, &write.next);
        changes.extend(address_line);
        store.amend_audit_entry(|entry| entry.changes = changes);

        let outcome = store
            .group_states()
            .commit(handle.id, base, &write.next, Vec::new())
            .await;
        let outcome = match outcome {
            Ok(outcome) => outcome,
            Err(error) => {
                // The write may have succeeded all the same.
                handle.update(|controller, _| controller.on_store_changed());
                return Err(CommitError::Write(error));
            }
        };

        // After a conflict, the lines describe a change that was not made.
        store.amend_audit_entry(|entry| entry.changes.clear());
        let result = commit_result(&outcome);
        handle.update(|controller, _| self.edit.on_saved(controller, &write, &result));

        if let CommitResult::AddressesTaken(names) = &result {
            self.port_attempts += 1;
            if self.port_attempts >= MAX_PORT_ATTEMPTS
                && let Some(taken) = names.iter().find_map(|name| write.next.resource(name))
            {
                let address = ingress.local_address(taken.listen);
                return Err(IngressError::InUse { address }.into());
            }
            return Ok(false);
        }

        drop(reservations);
        let CommitOutcome::Committed { has_released_ports } = outcome else {
            return Ok(false);
        };

        self.turn = None;
        ingress
            .wait_for_port_changes(handle.id, has_released_ports)
            .await;
        Ok(true)
    }

    /// Makes the checks of [`Self::commit`], and leaves no trace. The edit must not be used afterward.
    ///
    /// # Errors
    ///
    /// Fails if a port is unavailable, or the changes would be refused.
    pub async fn check(
        &mut self,
        base: &SignedConfig,
        mut settings: Vec<Setting>,
        ports: PortPolicy,
        author: &str,
    ) -> Result<(), CommitError> {
        let handle = self.handle;
        let ingress = &handle.services.ingress;
        drop(
            ingress
                .reserve_ports(handle.id, base, &mut settings, ports)
                .await?,
        );

        let now = handle.services.now();
        Ok(handle.read(|controller| self.edit.check(controller, base, settings, author, now))?)
    }

    /// Returns the audit line with the address of the one resource that an edit creates or deletes.
    fn describe_address(&self, base: &SignedConfig, settings: &[Setting]) -> Option<String> {
        let (sign, listen) = match settings {
            [Setting::Resource(name, None)] => ('-', base.resource(name)?.listen),
            [Setting::Resource(name, Some(new))] if base.resource(name).is_none() => {
                ('+', new.listen)
            }
            _ => return None,
        };
        let address = self.handle.services.ingress.local_address(listen);
        (listen.port != 0).then(|| format!("{sign} listen {address}"))
    }
}

/// Makes the controller's automatic edit. Returns whether that has changed the config.
pub(super) async fn make_automatic_edit(handle: &GroupHandle) -> bool {
    let tenant = handle.services.registry.directory().tenant(handle.id);
    let store = handle.store().charged_to(tenant);

    match Box::pin(try_automatic_edit(handle, &store)).await {
        Ok(has_changed) => return has_changed,
        Err(CommitError::Write(StoreError::QuotaExceeded(exceeded))) => {
            count_exceeded_quota(exceeded.quota);
            log_postponed_declaration(handle, &exceeded.to_string());
        }
        Err(error) => {
            count_config_failure(ConfigOperation::Save);
            warn!(group = %handle.id, error = &error as &dyn Error, "failed to create a declared resource or assign a port, retrying");
        }
    }
    false
}

async fn try_automatic_edit(handle: &GroupHandle, store: &Store) -> Result<bool, CommitError> {
    let mut editor = Editor::new(handle, EditMode::Deferred).await;
    let mut has_changed = false;
    while let EditorStep::Prepare(base) = editor.next().await? {
        let Some(edit) = handle.read(GroupController::automatic_edit) else {
            return Ok(true);
        };
        if edit.declared_by.is_some() && !admit_declaration(handle, store).await? {
            return Ok(false);
        }

        let actor = edit.declared_by.map_or(Actor::Gateway, Actor::Agent);
        let author = edit.author();
        let entry = audit::entry(handle.id, &actor, "config.write", "ok");
        let store = store.audited(entry);
        has_changed = editor
            .commit(&store, &base, edit.settings, PortPolicy::AUTOMATIC, &author)
            .await?;
    }
    Ok(has_changed)
}

/// Returns whether the group's agents may change its config once more. The controller tries again
/// later. The transaction of an admitted change still has to stay within the tenant's quotas.
async fn admit_declaration(handle: &GroupHandle, store: &Store) -> Result<bool, CommitError> {
    let registry = &handle.services.registry;
    let tenant = registry.directory().tenant(handle.id);
    let quota = Quota::ConfigBytes;
    let limit = registry.quotas().limit(tenant, quota);
    let usage = store.usage();
    let used = usage.measure(tenant, quota).await;
    if used.map_err(CommitError::Read)? >= limit {
        return Err(CommitError::Write(QuotaExceeded { quota, limit }.into()));
    }
    usage.enforce(quota, limit);
    usage.enforce(
        Quota::Resources,
        registry.quotas().limit(tenant, Quota::Resources),
    );

    let is_admitted = handle.declarations.lock().admit((), Instant::now());
    if !is_admitted {
        count_rejected_request("rate_limited");
        let cause = "the group's agents have changed their declarations too often";
        log_postponed_declaration(handle, cause);
    }
    Ok(is_admitted)
}

fn log_postponed_declaration(handle: &GroupHandle, cause: &str) {
    sampled!(warn, group = %handle.id, error = cause, "postponed a resource that an agent has declared");
}
