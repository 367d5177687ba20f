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
use warren_api::{
    enum_names::ApiEnum,
    v1::{
        AppliedChange, ApplyRequest, ApplyResponse, ChangeAction, DeleteGroupRequest, DocumentError,
    },
};
use warren_apply::{
    conflicts::{Conflicts, Section},
    document::SetupDocument,
    plan::{CurrentState, Operation, Planner, PortClaim, SetupPlan, Step},
};
use warren_core::{
    config::ListenAddress,
    group::signed_config::{Setting, SignedConfig},
    id::GroupId,
    limits::quota::Quota,
    settings::config_reader::{
        ConfigError, ConfigProblem, ProblemCollector, ProblemLocation, parse_yaml,
    },
};
use warren_enroll::service_account_rule::ServiceAccountRule;
use warren_fleet::registry::Registry;
use warren_identity::bearer_secret;
use warren_ports::{PortBinder, PortRules, Reservation};
use warren_problem::Problem;
use warren_store::{
    CallerRecord, PortOwner, Scope, SetupOwner, Store, StoreError, UserRecord, UserRole,
    clock::{now_ms, now_s},
};

use super::{callers::derive_scram_verifier, webhooks::DEFAULT_OVERLAP_S};
use crate::{
    api::{
        ScopedApi,
        config_editor::{ConfigEditor, check_listen_allowed},
        revoke_issued_credentials::list_or_revoke_issued_credentials,
    },
    api_state::ApiState,
    grpc::groups::delete_group,
    method_table,
};

mod current_state;
mod file_version;
mod skipped;

use current_state::load_current_state;
use file_version::record_version;
use skipped::Skipped;

/// Maximum length of an owner's name, in bytes.
const MAX_OWNER_BYTES: usize = 255;
/// Maximum number of objects and settings that the files of a customer's own users can own. A run
/// that fails leaves its records behind, so no quota on objects bounds them.
const MAX_OWNED_PER_CUSTOMER: usize = 20_000;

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

/// All that planning needs, owned so that it can move to a worker thread.
struct PlanInput {
    origin: String,
    request: ApplyRequest,
    document: SetupDocument,
    problems: ProblemCollector,
    owner: Option<SetupOwner>,
    current: CurrentState,
    ports: PortBinder,
    only: Option<BTreeSet<Section>>,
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

    let mut error = match skipped.first_failure() {
        Some(problem) if !is_partial => Some(problem.clone()),
        _ if !is_partial && incomplete.is_empty() && errors.is_some() => {
            let paths = plan.revoked_tokens.join(", ");
            Some(invalid_document(format!(
                "{origin}: {paths}: {}; the other changes were made, except creating callers without a declared token",
                StoreError::TokenRevoked
            )))
        }
        _ => errors.as_ref().map(invalid_document),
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
    let mut removals = std::mem::take(&mut planned.plan.steps);
    let mut declared = removals.split_off(removals.partition_point(|step| step.removes_access));
    let first_generated = declared
        .partition_point(|step| !matches!(step.operation, Operation::CreateCaller(_, None)));
    let generated = declared.split_off(first_generated);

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
        .filter(|group| !group.is_offline);
    let online = online.map(|group| group.record.id).collect();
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

        match (
            run_step(state, api, &mut step).await,
            step.operation.section(),
        ) {
            (Ok(()), _) => done.push(step),
            (Err(problem), Some(section)) => planned.skipped.add_failure(section, problem),
            (Err(problem), None) => return Err(problem),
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

/// Reads the document and the state that it concerns, and plans it. The CPU-bound steps run on a
/// worker thread.
async fn load_and_plan(
    state: &ApiState,
    api: &ScopedApi,
    origin: &str,
    request: &ApplyRequest,
    only: Option<&BTreeSet<Section>>,
) -> Result<Result<Planned, ConfigError>, Problem> {
    let user = &api.user;
    let origin = origin.to_owned();
    let request = request.clone();
    let (read, origin, request) = state
        .documents
        .run(&user.scope, &api.account, move || {
            (read_document(&origin, &request), origin, request)
        })
        .await?;
    let (document, problems) = match read {
        Ok(read) => read,
        Err(error) => return Ok(Err(error)),
    };

    let owner = identify_owner(user, &document, &request, &problems);
    let current = load_current_state(api, &document, owner.as_ref()).await?;
    let ports = state.context.ingress.port_binder().await?;
    let input = PlanInput {
        origin,
        request,
        document,
        problems,
        owner,
        current,
        ports,
        only: only.cloned(),
    };

    let worker_api = api.clone();
    let mut planned = state
        .documents
        .run(&user.scope, &api.account, move || {
            build_plan(&worker_api, input)
        })
        .await?;
    if let Ok(planned) = &mut planned {
        warn_about_issued_credentials(api, &mut planned.plan).await?;
    }
    Ok(planned)
}

/// Plans the document, and determines which of its sections to skip.
fn build_plan(api: &ScopedApi, input: PlanInput) -> Result<Planned, ConfigError> {
    let PlanInput {
        origin,
        request,
        document,
        problems,
        owner,
        current,
        ports,
        only,
    } = input;
    let own_section = match &api.user.scope {
        Scope::Customer(customer) => Section::Customer(customer.name.clone()),
        Scope::All | Scope::Group(_) => Section::Global,
    };
    let conflicts = Conflicts::new(own_section);

    let planner = Planner {
        current: &current,
        user: &api.user,
        denial_reason: &|method| method_table::find_spec(method)?.denial_reason(&api.user),
        config: &api.context.config,
        sender: &api.context.webhooks,
        owner: owner.as_ref(),
        take_over: request.take_over,
        prune: request.prune,
        now_s: now_s(),
        problems: &problems,
        conflicts: &conflicts,
    };
    let (plan, held) = plan_document(&planner, ports, &document);

    let declared = document.paths().map(|path| conflicts.section_at(path));
    let changed = plan
        .steps
        .iter()
        .filter_map(|step| step.operation.section());
    let sections = declared.chain(changed).collect();
    let has_revoked_global_token = plan
        .revoked_tokens
        .iter()
        .any(|path| conflicts.section_at(path) == Section::Global);

    let conflicts = conflicts.into_found();
    // Whoever has to edit the document anyway should learn of all its errors.
    if !problems.is_empty() {
        for conflict in conflicts.values().flatten() {
            problems.report(&conflict.path, &conflict.message);
        }
    }

    let planned = Planned {
        current,
        plan,
        held,
        skipped: Skipped::new(sections, conflicts, only.as_ref()),
        has_revoked_global_token,
    };
    problems
        .into_result(&origin, planned)
        .map_err(|error| error.with_line_numbers(&request.document))
}

/// Adds a warning for each credential that outlives the user who created it.
async fn warn_about_issued_credentials(
    api: &ScopedApi,
    plan: &mut SetupPlan,
) -> Result<(), Problem> {
    let changes = plan.steps.iter().flat_map(|step| &step.changes);
    let deleted: BTreeSet<_> = changes
        .filter(|change| change.action() == ChangeAction::Delete)
        .map(|change| (change.kind().json_name(), change.name.as_str()))
        .collect();

    for step in &plan.steps {
        let Operation::DeleteUser(user) = &step.operation else {
            continue;
        };

        let creator = user.label();
        let issued = list_or_revoke_issued_credentials(api, user.id, false).await?;
        for (kind, names) in [
            ("caller", issued.callers),
            ("registration token", issued.registration_tokens),
            ("user", issued.users),
            ("webhook", issued.webhooks),
        ] {
            for name in &names {
                if !deleted.contains(&(kind.to_owned(), name.as_str())) {
                    plan.warnings.push(format!(
                        "{kind} {name} stays valid without user {creator}, who created it"
                    ));
                }
            }
        }
    }

    Ok(())
}

/// Returns the owner that the document names, or else the request.
fn identify_owner(
    user: &UserRecord,
    document: &SetupDocument,
    request: &ApplyRequest,
    problems: &ProblemCollector,
) -> Option<SetupOwner> {
    // An owner can keep an object from being removed, so taking one is as strong as creating it.
    if request.take_over && user.role != UserRole::Admin {
        problems.report(
            "owner",
            "permission denied: only an admin can take over objects",
        );
    }

    let name = match &document.owner {
        Some(name) => name.clone(),
        None if request.owner.is_empty() => return None,
        None => request.owner.clone(),
    };
    if !(1..=MAX_OWNER_BYTES).contains(&name.len()) || name.contains(char::is_control) {
        let message =
            format!("must be set to 1 to {MAX_OWNER_BYTES} bytes, without control characters");
        problems.report("owner", message);
        return None;
    }

    let customer = match &user.scope {
        Scope::Customer(customer) => Some(customer.id),
        Scope::All | Scope::Group(_) => None,
    };
    Some(SetupOwner { customer, name })
}

/// Carries out a step and writes its audit entry.
async fn run_step(state: &ApiState, api: &ScopedApi, step: &mut Step) -> Result<(), Problem> {
    let action = method_table::find_spec(step.operation.method())
        .map(method_table::MethodSpec::audit_action)
        .unwrap_or_default();
    let subject = match &step.operation {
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
    };

    let api = api.for_action(&action, &subject);
    let change = Box::pin(carry_out(&api, step));
    let result = state.run_audited(&api, &action, &subject, change).await;
    result.map_err(|problem| {
        let message =
            format!("{subject}: {problem}; earlier changes were made, so apply the document again");
        Problem { message, ..problem }
    })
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

/// Returns the valid parts of a document, and the errors of the others.
fn read_document(
    origin: &str,
    request: &ApplyRequest,
) -> Result<(SetupDocument, ProblemCollector), ConfigError> {
    let tree = parse_yaml(origin, &request.document)?;

    // A truncated file would otherwise delete everything that it owns.
    let declares_nothing = match tree.as_object() {
        Some(keys) => keys
            .iter()
            .all(|(key, value)| key == "owner" || value.is_null()),
        None => tree.is_null(),
    };
    if declares_nothing {
        return Err(ConfigError::for_document(
            origin,
            "the document is empty; to declare nothing, write `groups: {}`",
        ));
    }

    let problems = ProblemCollector::default();
    let document = SetupDocument::read(tree, &request.values, &problems);
    Ok((document, problems))
}

/// Also returns the plan's ports, bound, so that nothing takes them before their step.
fn plan_document(
    planner: &Planner<'_>,
    mut ports: PortBinder,
    document: &SetupDocument,
) -> (SetupPlan, BTreeMap<GroupId, Vec<Reservation>>) {
    let Planner {
        user,
        config,
        conflicts,
        ..
    } = *planner;
    let plan = planner.plan(document);

    let mut held = BTreeMap::<_, Vec<_>>::new();
    for claim in &plan.ports {
        if conflicts.is_full_at(&claim.path) {
            continue;
        }

        let checked = check_listen_allowed(&config.ingress, user, claim.address).and_then(|()| {
            if claim.previous_owner.is_none() {
                let port = ports.reserve(
                    &claim.owner,
                    claim.address,
                    PortRules::for_scope(&user.scope),
                )?;
                held.entry(claim.owner.group).or_default().push(port);
            }
            Ok(())
        });
        if let Err(problem) = checked {
            conflicts.report(&claim.path, problem.message.trim_start_matches("listen: "));
        }
    }

    skip_blocked_claims(&plan, conflicts);
    (plan, held)
}

/// Reports each claim to a port of a skipped customer. That customer keeps its ports, which may in
/// turn skip those who were to get them.
fn skip_blocked_claims(plan: &SetupPlan, conflicts: &Conflicts) {
    // Each round skips another customer.
    for _ in &plan.ports {
        let blocked = plan.ports.iter().find(|claim| {
            !is_skipped(plan, conflicts, claim.owner.group)
                && claim
                    .previous_owner
                    .as_ref()
                    .is_some_and(|(holder, _)| is_skipped(plan, conflicts, *holder))
        });
        let Some(claim) = blocked else {
            break;
        };

        let message = format!(
            "{} still belongs to a customer that was skipped",
            claim.address
        );
        conflicts.report(&claim.path, message);
    }
}

fn is_skipped(plan: &SetupPlan, conflicts: &Conflicts, group: GroupId) -> bool {
    conflicts.count_in(&section_of_group(plan, group)) > 0
}

async fn carry_out(
    api: &ScopedApi,
    Step {
        operation, changes, ..
    }: &mut Step,
) -> Result<(), Problem> {
    let scope = scope_of(api, operation);
    let store = api.store.checked_for_scope(&scope)?;
    api.audit.set_scope(&scope);
    record_diff(api, operation, changes);

    match &*operation {
        Operation::Claim(owner, keys) => {
            check_room_to_own(store, owner, keys.len()).await?;
            store.owners().claim(owner, keys).await?;
        }
        Operation::Release(owner, keys) => store.owners().release(owner, keys).await?,
        Operation::CreateCustomer(customer) => store.customers().create(customer).await?,
        Operation::CreateGroup(group) => {
            api.check_quota(Quota::Groups, 1).await?;
            store.groups().create(group).await?;
            store.view().refresh().await?;
        }
        Operation::UpdateCustomer(customer, update) => {
            store
                .customers()
                .update(customer.id, update, &Default::default())
                .await?;
        }
        Operation::UpdateGroup(group, update) => {
            store
                .groups()
                .update(group.id, update, Some(group.expected_agents))
                .await?;
        }
        Operation::UpdateResourceMetadata(group, updates) => {
            for (name, update) in updates {
                api.audit
                    .amend(|entry| entry.subject = format!("{}/{name}", group.label()));
                // The plan has checked that the current owner of the external ID is releasing it.
                store
                    .resource_metadata()
                    .update(group.id, name, update, |_| false)
                    .await?;
            }
        }
        Operation::SetServiceAccounts(group, rules) => {
            store
                .groups()
                .set_service_accounts(group.id, &ServiceAccountRule::encode_all(rules)?)
                .await?;
        }
        Operation::SetConfig {
            group,
            patch,
            listen,
        } => {
            let changes = |config: &SignedConfig| {
                Ok(patch.to_settings(config, listen, api.context.config.ingress.host))
            };
            ConfigEditor::new(api, group)
                .deferred()
                .run(&changes)
                .await?;
        }
        Operation::CreateCaller(caller, declared) => {
            api.check_quota(Quota::Callers, 1).await?;
            let token = declared
                .clone()
                .unwrap_or_else(bearer_secret::generate_secret);
            store
                .callers()
                .create(&with_token(api, caller, &token).await?)
                .await?;
            if let (None, Some(change)) = (declared, changes.first_mut()) {
                change.token = token;
            }
        }
        Operation::UpdateCaller(caller, token) => {
            api.enforce_quota(Quota::Callers)?;
            // Narrow the grants before a new token can use them.
            store.callers().update(caller).await?;
            if let Some(token) = token {
                store
                    .callers()
                    .rotate_token(&with_token(api, caller, token).await?)
                    .await?;
            }
        }
        Operation::DeleteCaller(caller) => store.callers().delete(caller.id).await?,
        Operation::DeleteRenamedCaller(caller) => store.callers().delete_for_rename(caller).await?,
        Operation::DeleteGroup(group) => {
            delete_group(
                api,
                DeleteGroupRequest {
                    group: group.id.to_string(),
                    force: false,
                },
            )
            .await?;
        }
        Operation::DeleteCustomer(customer) => {
            store.customers().delete(customer.id, now_s()).await?
        }
        Operation::CreateUser(user) => {
            api.check_quota(Quota::Users, 1).await?;
            store.users().create(user).await?;
        }
        Operation::UpdateUser(user) => store.users().upsert(user).await?,
        Operation::DeleteUser(user) => store.users().delete(user.id, now_s()).await?,
        Operation::CreateWebhook(webhook) => store.webhooks().create(webhook).await?,
        Operation::UpdateWebhook(webhook, change, secret) => {
            store
                .webhooks()
                .update(webhook.id, change, now_ms())
                .await?;
            if let Some(secret) = secret {
                let overlap_ends_s = now_s() + DEFAULT_OVERLAP_S;
                store
                    .webhooks()
                    .rotate_secret(webhook.id, secret, overlap_ends_s)
                    .await?;
            }
        }
        Operation::DeleteWebhook(webhook) => store.webhooks().delete(webhook.id).await?,
    }

    Ok(())
}

/// Returns the scope that the user needs for `operation`.
fn scope_of(api: &ScopedApi, operation: &Operation) -> Scope {
    match operation {
        Operation::CreateCustomer(_)
        | Operation::UpdateCustomer(..)
        | Operation::DeleteCustomer(_) => Scope::All,
        Operation::CreateGroup(group)
        | Operation::UpdateGroup(group, _)
        | Operation::UpdateResourceMetadata(group, _)
        | Operation::SetServiceAccounts(group, _)
        | Operation::SetConfig { group, .. }
        | Operation::DeleteGroup(group) => Scope::from(group),
        Operation::CreateCaller(caller, _)
        | Operation::UpdateCaller(caller, _)
        | Operation::DeleteCaller(caller)
        | Operation::DeleteRenamedCaller(caller) => caller.scope.clone(),
        Operation::CreateUser(user) | Operation::UpdateUser(user) | Operation::DeleteUser(user) => {
            user.scope.clone()
        }
        Operation::CreateWebhook(webhook)
        | Operation::UpdateWebhook(webhook, ..)
        | Operation::DeleteWebhook(webhook) => webhook.scope(),
        Operation::Claim(..) | Operation::Release(..) => api.user.scope.clone(),
    }
}

/// Adds the planned `changes` to the audit entry, unless `operation` records its own.
fn record_diff(api: &ScopedApi, operation: &Operation, changes: &[AppliedChange]) {
    let records_own_diff = matches!(
        operation,
        Operation::UpdateCustomer(..)
            | Operation::UpdateGroup(..)
            | Operation::UpdateResourceMetadata(..)
            | Operation::SetConfig { .. }
    );
    if records_own_diff {
        return;
    }

    for change in changes {
        let kind = change.kind().json_name();
        for (sign, value) in change.diff.iter().filter_map(|line| line.split_once(' ')) {
            api.audit
                .record_line(format!("{sign} {kind} {} {value}", change.name));
        }
    }
}

/// Fails if `added` more objects would take the owner's customer past [`MAX_OWNED_PER_CUSTOMER`].
async fn check_room_to_own(store: &Store, owner: &SetupOwner, added: usize) -> Result<(), Problem> {
    let Some(customer) = owner.customer else {
        return Ok(());
    };

    let owned = store.owners().count_of_customer(customer).await? as usize;
    if owned + added > MAX_OWNED_PER_CUSTOMER {
        let message = format!(
            "a customer's setup files can own at most {MAX_OWNED_PER_CUSTOMER} objects and settings"
        );
        return Err(Problem::invalid_field("document", message));
    }
    Ok(())
}

async fn with_token(
    api: &ScopedApi,
    caller: &CallerRecord,
    token: &str,
) -> Result<CallerRecord, Problem> {
    let scram_verifier = Some(derive_scram_verifier(api, token).await?);
    Ok(CallerRecord {
        token_hash: bearer_secret::hash_secret(token),
        scram_verifier,
        ..caller.clone()
    })
}
