//! Declarative setup: makes customers, groups, resources, callers, users and webhooks match one
//! document. [`warren_apply`] reads and plans it.
//!
//! ```text
//! document ─▶ read ─▶ plan against the current state ─▶ try the ports ─ no error ─▶ carry out each step
//! ```
//! The steps are not one transaction, because each group has its own config. Each is idempotent, so
//! applying the document again finishes an interrupted run. Each has its own audit entry.
//!
//! An error in the document itself rejects all of it. A conflict with the current state, or a step
//! that fails, skips only its customer. Access is removed first, and for skipped customers too.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;
use warren_api::v1::{AppliedChange, ApplyRequest, ApplyResponse, DocumentError};
use warren_apply::{
    conflicts::Section,
    plan::{CurrentState, Operation, PortClaim, SetupPlan, Step},
};
use warren_core::{
    config::ListenAddress,
    group::signed_config::{Setting, SignedConfig},
    id::GroupId,
    settings::config_reader::{ConfigError, ConfigProblem, ProblemLocation},
};
use warren_fleet::registry::Registry;
use warren_ports::{PortRules, Reservation};
use warren_problem::Problem;
use warren_store::{PortOwner, Scope, StoreError};

use crate::{
    api::{ScopedApi, config_editor::ConfigEditor},
    api_state::ApiState,
    method_table,
};

mod current_state;
mod file_version;
mod planning;
mod skipped;
mod steps;

use file_version::record_version;
use planning::load_and_plan;
use skipped::Skipped;
use steps::carry_out;

/// A document that has no errors of its own.
struct Planned {
    current: CurrentState,
    plan: SetupPlan,
    /// The plan's ports, bound, so that nothing takes them before their step.
    held: BTreeMap<GroupId, Vec<Reservation>>,
    skipped: Skipped,
    /// Whether the document declares a revoked token that no customer can have revoked.
    has_revoked_global_token: bool,
}

/// A document that nobody has asked to apply.
#[derive(Clone, Copy)]
pub(crate) struct WatchedFile<'a> {
    /// Its Unix time in milliseconds. The run fails if a newer version was applied.
    pub(crate) modified_ms: u64,
    /// The sections that an earlier run of the same version has skipped. Repeating the others could
    /// only undo what has been changed by hand since.
    pub(crate) only: Option<&'a BTreeSet<Section>>,
}

/// What a run has done.
pub(crate) struct Applied {
    pub(crate) response: ApplyResponse,
    /// Describes all that was left out.
    pub(crate) error: Option<Problem>,
    /// The sections for which another run may help. It does not for a revoked token.
    pub(crate) incomplete: BTreeSet<Section>,
    /// Whether `response` has the errors. It must then be sent, because it may have new tokens.
    pub(crate) is_partial: bool,
    /// Whether all that was left out belongs to customers, whose own users can cause that.
    pub(crate) lacks_only_customers: bool,
}

/// The steps of a plan, in the three phases in which they are carried out.
struct Phases {
    /// The steps that remove access.
    removals: Vec<Step>,
    declared: Vec<Step>,
    /// The creation of callers whose tokens the gateway generates.
    generated: Vec<Step>,
}

impl Phases {
    /// Splits `steps`, which the plan has already sorted by phase.
    fn split(mut steps: Vec<Step>) -> Self {
        let first_declared = steps.partition_point(|step| step.removes_access);
        let mut declared = steps.split_off(first_declared);

        let first_generated = declared
            .partition_point(|step| !matches!(step.operation, Operation::CreateCaller(_, None)));
        let generated = declared.split_off(first_generated);

        Self {
            removals: steps,
            declared,
            generated,
        }
    }
}

/// Returns the changes that [`run`] would make, and all of the document's errors.
pub(super) async fn dry_run(
    state: &ApiState,
    api: &ScopedApi,
    request: &ApplyRequest,
) -> Result<ApplyResponse, Problem> {
    let origin = "document";
    let Planned { plan, skipped, .. } =
        match load_and_plan(state, api, origin, request, None).await? {
            Ok(planned) => planned,
            Err(error) => {
                return Ok(ApplyResponse {
                    errors: errors_to_proto(Some(error)),
                    ..ApplyResponse::default()
                });
            }
        };

    let steps = plan.steps.into_iter();
    let steps = steps.filter_map(|step| skipped.narrow(&plan.sections, step));
    let error = skipped.to_error(origin, &request.document, &plan.revoked_tokens);
    Ok(ApplyResponse {
        changes: merge_changes(steps.collect()),
        pending_groups: list_pending_groups(&state.context.registry, plan.groups),
        warnings: plan.warnings,
        errors: errors_to_proto(error),
        ..ApplyResponse::default()
    })
}

/// Applies a document, which `origin` names in errors.
///
/// # Errors
/// Fails without a change if the document has an error of its own. Also fails if the state cannot
/// be read, or the owner cannot be recorded.
pub(crate) async fn run(
    state: &ApiState,
    api: &ScopedApi,
    origin: &str,
    request: &ApplyRequest,
    file: Option<WatchedFile<'_>>,
) -> Result<Applied, Problem> {
    let only = file.and_then(|file| file.only);
    let mut planned = load_and_plan(state, api, origin, request, only)
        .await?
        .map_err(invalid_document)?;

    // A gateway's file has global scope.
    if let Some(owner) = &planned.plan.owner
        && api.user.scope == Scope::All
    {
        let modified_ms = file.map(|file| file.modified_ms);
        record_version(state, &owner.name, &request.document, modified_ms).await?;
    }

    let done = Box::pin(carry_out_plan(state, api, &mut planned)).await?;
    let Planned {
        plan,
        skipped,
        has_revoked_global_token,
        ..
    } = planned;

    let errors = skipped.to_error(origin, &request.document, &plan.revoked_tokens);
    let mut incomplete = skipped.incomplete();
    let is_partial = skipped.has_several_sections();
    let lacks_only_customers =
        is_partial && !incomplete.contains(&Section::Global) && !has_revoked_global_token;

    // Callers without a customer may lack grants until that customer is complete.
    if !incomplete.is_disjoint(&plan.granted_sections) {
        incomplete.insert(Section::Global);
    }

    let lacks_only_revoked_tokens = !is_partial && incomplete.is_empty() && errors.is_some();
    let mut error = if !is_partial && let Some(problem) = skipped.first_failure() {
        Some(problem.clone())
    } else if lacks_only_revoked_tokens {
        Some(revoked_tokens_error(origin, &plan.revoked_tokens))
    } else {
        errors.as_ref().map(invalid_document)
    };

    // Each step commits by itself.
    if !done.is_empty() {
        error = error.map(Problem::after_possible_change);
    }

    let response = ApplyResponse {
        changes: merge_changes(done),
        pending_groups: list_pending_groups(&state.context.registry, plan.groups),
        warnings: plan.warnings,
        errors: errors_to_proto(errors),
        ..ApplyResponse::default()
    };
    Ok(Applied {
        response,
        error,
        incomplete,
        is_partial,
        lacks_only_customers,
    })
}

/// Returns the steps that it has carried out.
async fn carry_out_plan(
    state: &ApiState,
    api: &ScopedApi,
    planned: &mut Planned,
) -> Result<Vec<Step>, Problem> {
    let Phases {
        removals,
        declared,
        generated,
    } = Phases::split(std::mem::take(&mut planned.plan.steps));

    let mut done = run_steps(state, api, planned, removals).await?;
    for claim in &planned.plan.ports {
        let section = section_of_group(&planned.plan, claim.owner.group);
        if !planned.skipped.contains(&section)
            && let Err(problem) =
                free_port_of_another_group(state, api, &planned.current, claim).await
        {
            planned.skipped.add_failure(section, problem);
        }
    }
    done.extend(run_steps(state, api, planned, declared).await?);

    let online = planned
        .current
        .groups
        .iter()
        .filter(|group| !group.is_offline)
        .map(|group| group.record.id)
        .collect();
    wait_for_pending_changes(state, &mut done, online).await;

    if planned.skipped.has_several_sections() {
        done.extend(run_steps(state, api, planned, generated).await?);
        return Ok(done);
    }

    // An error response cannot return generated tokens. Nobody would learn them, and the next run
    // would leave their callers as they are.
    if !planned.plan.revoked_tokens.is_empty() {
        return Ok(done);
    }
    let created = run_steps(state, api, planned, generated).await?;
    match planned.skipped.first_failure() {
        Some(_) => delete_created_callers(state, api, created).await,
        None => done.extend(created),
    }
    Ok(done)
}

/// Returns those of `steps` that it has carried out. One that fails skips the rest of its section.
async fn run_steps(
    state: &ApiState,
    api: &ScopedApi,
    planned: &mut Planned,
    steps: Vec<Step>,
) -> Result<Vec<Step>, Problem> {
    let mut done = Vec::new();
    for step in steps {
        let Some(mut step) = planned.skipped.narrow(&planned.plan.sections, step) else {
            continue;
        };
        if let Operation::SetConfig { group, .. } = &step.operation {
            // The step binds them again.
            planned.held.remove(&group.id);
        }

        let Err(problem) = run_step(state, api, &mut step).await else {
            done.push(step);
            continue;
        };
        match step.operation.section() {
            Some(section) => planned.skipped.add_failure(section, problem),
            None => return Err(problem),
        }
    }
    Ok(done)
}

fn section_of_group(plan: &SetupPlan, group: GroupId) -> Section {
    plan.sections.get(group).cloned().unwrap_or(Section::Global)
}

fn invalid_document(error: impl std::fmt::Display) -> Problem {
    Problem::invalid(error).with_field("document")
}

/// Returns the error for a document whose only fault is that the tokens at `paths` were revoked.
fn revoked_tokens_error(origin: &str, paths: &[String]) -> Problem {
    invalid_document(format!(
        "{origin}: {}: {}; the other changes were made, except creating callers without a declared token",
        paths.join(", "),
        StoreError::TokenRevoked
    ))
}

/// Carries out a step and writes its audit entry.
async fn run_step(state: &ApiState, api: &ScopedApi, step: &mut Step) -> Result<(), Problem> {
    let action = method_table::find_spec(step.operation.method())
        .map(method_table::MethodSpec::audit_action)
        .unwrap_or_default();
    let subject = audit_subject(step);

    let api = api.for_action(&action, &subject);
    let change = Box::pin(carry_out(&api, step));
    let result = state.run_audited(&api, &action, &subject, change).await;
    result.map_err(|problem| {
        let message =
            format!("{subject}: {problem}; earlier changes were made, so apply the document again");
        Problem { message, ..problem }
    })
}

fn audit_subject(step: &Step) -> String {
    match &step.operation {
        Operation::SetConfig { group, .. } | Operation::UpdateResourceMetadata(group, _) => {
            group.label()
        }
        Operation::DeleteCaller(caller) | Operation::DeleteRenamedCaller(caller) => caller.label(),
        Operation::Claim(owner, _) | Operation::Release(owner, _) => owner.name.clone(),
        _ => step
            .changes
            .first()
            .map(|change| change.name.clone())
            .unwrap_or_default(),
    }
}

async fn delete_created_callers(state: &ApiState, api: &ScopedApi, created: Vec<Step>) {
    for step in created {
        let Operation::CreateCaller(caller, _) = step.operation else {
            continue;
        };
        let mut undo = Step {
            operation: Operation::DeleteCaller(caller),
            changes: Vec::new(),
            removes_access: true,
        };
        // This failure has an audit entry, and the first one is the cause.
        let _ = run_step(state, api, &mut undo).await;
    }
}

/// Moves the resource that has a claimed port to any other, if it is in another group and so in
/// another transaction. Its own group's step then gives it its declared address, or deletes it.
async fn free_port_of_another_group(
    state: &ApiState,
    api: &ScopedApi,
    current: &CurrentState,
    claim: &PortClaim,
) -> Result<(), Problem> {
    let Some((owner, name)) = &claim.previous_owner else {
        return Ok(());
    };
    if *owner == claim.owner.group {
        return Ok(());
    }

    let Some(owner) = current
        .groups
        .iter()
        .find(|group| group.record.id == *owner)
    else {
        return Ok(());
    };
    let Some(resource_type) = state
        .context
        .registry
        .routing_table(owner.record.id)
        .config
        .resource_type(name)
    else {
        return Ok(());
    };

    let ingress = &state.context.ingress;
    let moved = PortOwner {
        tenant: owner.record.tenant(),
        group: owner.record.id,
        resource: name.clone(),
        resource_type,
    };
    let spare = ingress
        .port_binder()
        .await?
        .reserve(
            &moved,
            (claim.address.ip(), 0).into(),
            PortRules::Unrestricted,
        )?
        .address();
    let listen = ListenAddress::from_local(spare, state.context.config.ingress.host);

    let changes = |config: &SignedConfig| match config.resource(name) {
        Some(entry) => Ok(vec![Setting::resource(
            name.clone(),
            entry.resource.clone(),
            listen,
        )]),
        None => Ok(Vec::new()),
    };
    let subject = owner.record.label();
    let api = api.for_action("config.write", &subject);
    let edit = Box::pin(async {
        api.audit.set_scope(&Scope::from(&owner.record));
        let editor = ConfigEditor::new(&api, &owner.record).deferred();
        editor.run(&changes).await.map(drop)
    });
    state
        .run_audited(&api, "config.write", &subject, edit)
        .await
}

/// Returns the labels of those `groups` that have pending changes, in order.
fn list_pending_groups(registry: &Registry, groups: BTreeMap<GroupId, String>) -> Vec<String> {
    let pending = groups.into_iter().filter(|(id, _)| {
        let table = registry.routing_table(*id);
        table.installed_revision < table.revision
    });
    pending
        .map(|(_, label)| label)
        .collect::<BTreeSet<_>>()
        .into_iter()
        .collect()
}

/// Lists the changes of `steps`. A resource's config and metadata are separate steps, but one
/// change to users.
fn merge_changes(steps: Vec<Step>) -> Vec<AppliedChange> {
    let mut merged = Vec::<AppliedChange>::new();
    let mut positions = BTreeMap::new();
    for Step {
        operation, changes, ..
    } in steps
    {
        // These may be the second step for one object.
        let continues = matches!(
            operation,
            Operation::UpdateResourceMetadata(..)
                | Operation::UpdateCaller(..)
                | Operation::SetServiceAccounts(..)
        );

        for change in changes {
            let position = *positions
                .entry((change.kind, change.name.clone()))
                .or_insert(merged.len());
            match merged.get_mut(position) {
                Some(earlier) if continues => earlier.diff.extend(change.diff),
                _ => merged.push(change),
            }
        }
    }
    merged
}

/// Waits briefly for the `online` groups to install their changes, and marks the rest as pending.
async fn wait_for_pending_changes(state: &ApiState, steps: &mut [Step], online: BTreeSet<GroupId>) {
    let deadline = Instant::now() + state.context.timeouts.install;
    for Step {
        operation, changes, ..
    } in steps
    {
        let Operation::SetConfig { group, .. } = operation else {
            continue;
        };

        let handle = state.context.control.group(group.id);
        let revision = handle.read(|controller| controller.config().revision());
        let deadline = if online.contains(&group.id) {
            deadline
        } else {
            Instant::now()
        };
        let is_installed = handle
            .wait_until(deadline, |controller| {
                controller.installed_revision() >= revision
            })
            .await;

        for change in changes {
            change.pending = !is_installed;
        }
    }
}

fn errors_to_proto(error: Option<ConfigError>) -> Vec<DocumentError> {
    let problems = error.into_iter().flat_map(|error| error.problems);
    problems.map(error_to_proto).collect()
}

pub(super) fn error_to_proto(
    ConfigProblem {
        path,
        message,
        location,
    }: ConfigProblem,
) -> DocumentError {
    let line = match location {
        ProblemLocation::Line { line, .. } => u32::try_from(line).unwrap_or_default(),
        ProblemLocation::Unknown | ProblemLocation::Override => 0,
    };
    DocumentError {
        line,
        path,
        message,
    }
}
