//! One change to a group's config, from the request to the response.
//!
//! ```text
//! read the store ─▶ check quorum ─▶ commit ─▶ wait until installed ─▶ read the store again ─▶ acknowledge
//!        ▲                            │
//!        └── another gateway was first┘
//! ```
//! A change is *committed* when the store has it, *pending* from then until it is *installed* on a
//! majority of the voters, and *acknowledged* when its request has succeeded after that. A
//! committed change takes effect even if its request fails, which the error
//! [`EditError::Unconfirmed`] says.
//!
//! A change from a declarative setup, or to a group that has never had an agent, skips the quorum
//! check and succeeds as pending.

use std::sync::Arc;

use warren_core::{
    config::{MAX_RESOURCES, feature_level::FeatureLevel},
    group::{
        signed_config::{ConfigVersion, MAX_CONFIG_BYTES, MAX_SECRETS, Setting, SignedConfig},
        timing::millis,
    },
    timeouts,
};

use crate::{
    controller::{CommitResult, ConfigWrite, GroupController, Now},
    edit_error::EditError,
};

/// How long an edit may take, in milliseconds. This leaves ample time for an election.
const TIMEOUT_MS: u64 = millis(timeouts::before(timeouts::API_CLIENT, 2_000));
/// How long an edit waits for something that is not known to be on its way, in milliseconds.
const SHORT_TIMEOUT_MS: u64 = 2_000;

/// What an edit requires of the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EditMode {
    /// It is refused without quorum, and succeeds once it is installed. Before the group's first
    /// agent, it is deferred.
    Direct,
    /// It succeeds once it is committed. Nobody may be watching, so it cannot resolve a conflict.
    Deferred,
}

/// What to do next for an edit.
#[derive(Debug, Clone)]
pub enum EditStep {
    /// Read the group's row from the store, and pass it to the controller and to
    /// [`Edit::on_loaded`].
    Load,
    /// Decide on the changes to this config, and pass them to [`Edit::propose`].
    Prepare(Arc<SignedConfig>),
    /// Ask again when the controller has had an input, and at least four times a second.
    Wait,
    Done(Result<EditOutcome, EditError>),
}

/// An edit that has succeeded.
#[derive(Debug, Clone)]
pub struct EditOutcome {
    /// The config right after the edit.
    pub config: Arc<SignedConfig>,
    /// Whether the edit did not wait for the group.
    pub is_pending: bool,
}

/// The state of one edit.
#[derive(Debug)]
pub struct Edit {
    mode: EditMode,
    phase: Phase,
    started_ms: u64,
    /// Since when the edit has waited for something that is not known to be on its way.
    stuck_since_ms: Option<u64>,
    /// The feature level that the changes needed when they were last proposed.
    needs: FeatureLevel,
    is_pending: bool,
    /// The controller's, while a commit is in progress.
    branch_tip: Option<ConfigVersion>,
}

#[derive(Debug)]
enum Phase {
    Loading,
    Admitting,
    Installing(Arc<SignedConfig>),
    Verifying(Arc<SignedConfig>),
    Done(Result<EditOutcome, EditError>),
}

impl Edit {
    pub fn new(mode: EditMode, now: Now) -> Self {
        let needs = FeatureLevel::OLDEST;
        Self {
            mode,
            phase: Phase::Loading,
            started_ms: now.ms,
            stuck_since_ms: None,
            needs,
            is_pending: false,
            branch_tip: None,
        }
    }

    /// Returns whether the edit has yet to be committed. Edits of one gateway should take turns
    /// until then.
    pub const fn is_uncommitted(&self) -> bool {
        matches!(self.phase, Phase::Loading | Phase::Admitting)
    }

    pub fn next(&mut self, controller: &GroupController, now: Now) -> EditStep {
        match &self.phase {
            // Each commit that the store refuses returns to this phase, so this bounds the retries.
            Phase::Loading if now.ms >= self.started_ms + TIMEOUT_MS => {
                EditStep::Done(Err(EditError::Contended))
            }
            Phase::Loading | Phase::Verifying(_) => EditStep::Load,
            Phase::Admitting => match self.admit(controller, now) {
                Ok(()) => EditStep::Prepare(controller.config().clone()),
                Err(error) => {
                    self.note_obstacle(Some(&error), now);
                    if self.has_timed_out(now) {
                        EditStep::Done(Err(error))
                    } else {
                        EditStep::Wait
                    }
                }
            },
            Phase::Installing(config) => self.check_installed(config.clone(), controller, now),
            Phase::Done(result) => EditStep::Done(result.clone()),
        }
    }

    /// `stored` is the config that the store has. If the store could not be read before the commit,
    /// drop the edit.
    pub fn on_loaded(&mut self, stored: Option<&SignedConfig>) {
        self.phase = match (&self.phase, stored) {
            // The store may have been restored since the commit, so the edit is acknowledged only
            // if the store still has it.
            (Phase::Verifying(config), Some(stored)) if is_unmerged_successor(stored, config) => {
                Phase::Done(Ok(EditOutcome {
                    config: config.clone(),
                    is_pending: false,
                }))
            }
            (Phase::Verifying(config), _) => Phase::Done(Err(unconfirmed(
                config,
                "the store is unavailable, or has gone back in time",
            ))),
            _ => Phase::Admitting,
        };
    }

    /// Makes the revision after `base`. Returns the write that commits it, whose result goes to
    /// [`Self::on_saved`]. If the outcome of that write is unknown, drop the edit. Without a write,
    /// just go on.
    pub fn propose(
        &mut self,
        controller: &mut GroupController,
        base: &Arc<SignedConfig>,
        mut settings: Vec<Setting>,
        author: &str,
        now: Now,
    ) -> Option<ConfigWrite> {
        // Otherwise, repeating a value that is in conflict would block all other changes.
        if self.mode == EditMode::Deferred {
            settings.retain(|setting| *setting != base.setting(&setting.key()));
        }

        let mut input = controller.revision_input(author, now);
        // Reuse this controller's branch, because a head lists only a limited number of them. That
        // is safe only if `base` includes the branch's last revision.
        if let Some(tip) = controller.branch_tip.filter(|tip| base.follows(*tip)) {
            input.id = tip.id;
        }

        let Some(next) = base.edit(settings, input) else {
            // This may be the retry of an unconfirmed edit, so it waits like any other.
            self.on_committed(base);
            return None;
        };

        if let Err(error) = self.check_revision(base, &next) {
            self.phase = Phase::Done(Err(error));
            return None;
        }

        // The edit stays in `Phase::Admitting`, where `admit` now waits for the level in `needs`.
        if self.check_level(controller).is_err() {
            return None;
        }

        self.branch_tip = controller.branch_tip.take();
        Some(ConfigWrite {
            base: base.clone(),
            next: Arc::new(next),
            conflicts: Vec::new(),
        })
    }

    /// Makes the checks of [`Self::propose`], without proposing anything.
    ///
    /// # Errors
    ///
    /// Fails if the changes would be refused.
    pub fn check(
        &mut self,
        controller: &GroupController,
        base: &SignedConfig,
        settings: Vec<Setting>,
        author: &str,
        now: Now,
    ) -> Result<(), EditError> {
        let Some(next) = base.edit(settings, controller.revision_input(author, now)) else {
            return Ok(());
        };
        self.check_revision(base, &next)?;
        self.check_level(controller)
    }

    /// Checks the limits and conflicts of `next`, and records the feature level that it needs.
    fn check_revision(
        &mut self,
        base: &SignedConfig,
        next: &SignedConfig,
    ) -> Result<(), EditError> {
        self.needs = next
            .changes_from(base)
            .map(|entry| entry.setting.required_level())
            .max()
            .unwrap_or_default();
        check_limits(base, next)?;
        self.check_conflicts(base, next)
    }

    pub fn on_saved(
        &mut self,
        controller: &mut GroupController,
        write: &ConfigWrite,
        result: &CommitResult,
    ) {
        if *result == CommitResult::Committed {
            controller.branch_tip = Some(write.next.version());
            controller.on_config_saved(write, result);
            self.on_committed(&write.next);
        } else {
            // The store has refused the write, so the revision was never used and the branch can
            // continue.
            controller.branch_tip = self.branch_tip.take();
            self.phase = Phase::Loading;
        }
    }

    fn check_conflicts(&self, base: &SignedConfig, next: &SignedConfig) -> Result<(), EditError> {
        let mut changed = next.changes_from(base).map(|entry| entry.setting.key());
        match changed.find(|key| base.is_in_conflict(key)) {
            Some(key) if self.mode == EditMode::Deferred => Err(EditError::InConflict(key)),
            _ => Ok(()),
        }
    }

    fn on_committed(&mut self, config: &Arc<SignedConfig>) {
        self.stuck_since_ms = None;
        self.phase = if self.is_pending {
            Phase::Done(Ok(EditOutcome {
                config: config.clone(),
                is_pending: true,
            }))
        } else {
            Phase::Installing(config.clone())
        };
    }

    fn admit(&mut self, controller: &GroupController, now: Now) -> Result<(), EditError> {
        controller.check_saved(self.started_ms, now)?;

        let is_new_group = controller.site().membership.set.epoch == 0;
        // An agent that has just connected is about to report its log.
        let is_starting =
            controller.has_local_agents() && now.ms < self.started_ms + SHORT_TIMEOUT_MS;
        self.is_pending = self.mode != EditMode::Direct || (is_new_group && !is_starting);
        if !self.is_pending {
            controller.check_quorum()?;
        }

        // This applies to a deferred edit too. It would be decided on a config that may lack
        // changes that the group has.
        if controller.awaits_report() {
            return Err(EditError::AwaitingReport);
        }
        self.check_level(controller)
    }

    /// A new group needs a moment to learn which feature level all its members support, so this is
    /// worth a wait.
    fn check_level(&self, controller: &GroupController) -> Result<(), EditError> {
        match controller.feature_level() {
            Some(level) if level < self.needs => Err(EditError::Level {
                needs: self.needs,
                level,
            }),
            _ => Ok(()),
        }
    }

    fn check_installed(
        &mut self,
        config: Arc<SignedConfig>,
        controller: &GroupController,
        now: Now,
    ) -> EditStep {
        if !is_unmerged_successor(controller.config(), &config) {
            // The edit was decided on a config that lacked some changes, so its preconditions may
            // have been false.
            return EditStep::Done(Err(unconfirmed(
                &config,
                "it was merged with changes that the store had lost",
            )));
        }

        if controller.installed_revision() >= config.revision() {
            self.phase = Phase::Verifying(config);
            return EditStep::Load;
        }

        let quorum = controller.check_quorum();
        self.note_obstacle(quorum.as_ref().err(), now);
        if !self.has_timed_out(now) {
            return EditStep::Wait;
        }

        let cause = match (quorum, controller.rejection()) {
            (Err(error), _) => error.to_string(),
            (Ok(()), "") => "a majority of the group's agents has not reported it".to_owned(),
            (Ok(()), rejection) => rejection.to_owned(),
        };
        EditStep::Done(Err(unconfirmed(&config, &cause)))
    }

    /// Starts or stops the short timeout. With no obstacle, or one that is about to pass, the edit
    /// gets the full timeout.
    fn note_obstacle(&mut self, obstacle: Option<&EditError>, now: Now) {
        self.stuck_since_ms = match obstacle {
            None | Some(EditError::NoLeader | EditError::Restoring) => None,
            Some(_) => Some(self.stuck_since_ms.unwrap_or(now.ms)),
        };
    }

    fn has_timed_out(&self, now: Now) -> bool {
        now.ms >= self.started_ms + TIMEOUT_MS
            || self
                .stuck_since_ms
                .is_some_and(|since_ms| now.ms >= since_ms + SHORT_TIMEOUT_MS)
    }
}

/// Returns whether `later` was made from `config` by edits alone.
fn is_unmerged_successor(later: &SignedConfig, config: &SignedConfig) -> bool {
    later.includes(config) && later.last_merge() == config.last_merge()
}

fn unconfirmed(config: &SignedConfig, cause: &str) -> EditError {
    EditError::Unconfirmed {
        revision: config.revision(),
        cause: cause.to_owned(),
    }
}

/// A merge may exceed a limit. Edits that make nothing worse are allowed then.
fn check_limits(base: &SignedConfig, next: &SignedConfig) -> Result<(), EditError> {
    if grows_past(MAX_RESOURCES, base, next, |config| {
        config.resources().count()
    }) {
        Err(EditError::TooManyResources)
    } else if grows_past(MAX_SECRETS, base, next, |config| config.secrets().count()) {
        Err(EditError::TooManySecrets)
    } else if grows_past(MAX_CONFIG_BYTES, base, next, SignedConfig::size_bytes) {
        Err(EditError::TooLarge)
    } else {
        Ok(())
    }
}

/// Returns whether the `size` of `next` exceeds both `limit` and that of `base`.
fn grows_past(
    limit: usize,
    base: &SignedConfig,
    next: &SignedConfig,
    size: fn(&SignedConfig) -> usize,
) -> bool {
    let next_size = size(next);
    next_size > limit && next_size > size(base)
}
