//! Reads a document, plans it against the current state, and reserves the plan's ports.

use std::collections::{BTreeMap, BTreeSet};

use warren_api::{
    enum_names::ApiEnum,
    v1::{ApplyRequest, ChangeAction},
};
use warren_apply::{
    conflicts::{Conflicts, Section},
    document::SetupDocument,
    plan::{CurrentState, Operation, Planner, SetupPlan},
};
use warren_core::{
    id::GroupId,
    settings::config_reader::{ConfigError, ProblemCollector, parse_yaml},
};
use warren_ports::{PortBinder, PortRules, Reservation};
use warren_problem::Problem;
use warren_store::{Scope, SetupOwner, UserRecord, UserRole, clock::now_s};

use super::{Planned, current_state::load_current_state, section_of_group, skipped::Skipped};
use crate::{
    api::{
        ScopedApi, config_editor::check_listen_allowed,
        revoke_issued_credentials::list_or_revoke_issued_credentials,
    },
    api_state::ApiState,
    method_table,
};

/// Maximum length of an owner's name, in bytes.
const MAX_OWNER_BYTES: usize = 255;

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

/// Reads the document and the state that it concerns, and plans it. The CPU-bound steps run on a
/// worker thread.
pub(super) async fn load_and_plan(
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
    // If the document must be edited anyway, report all its errors at once.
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

        if let Err(problem) = check_listen_allowed(&config.ingress, user, claim.address) {
            conflicts.report(&claim.path, without_field_name(&problem));
            continue;
        }

        // Another resource still has the port bound.
        if claim.previous_owner.is_some() {
            continue;
        }

        match ports.reserve(
            &claim.owner,
            claim.address,
            PortRules::for_scope(&user.scope),
        ) {
            Ok(port) => held.entry(claim.owner.group).or_default().push(port),
            Err(error) => conflicts.report(&claim.path, without_field_name(&Problem::from(error))),
        }
    }

    skip_blocked_claims(&plan, conflicts);
    (plan, held)
}

/// Returns the message of an error about a listen address, for a conflict whose path names the field.
fn without_field_name(problem: &Problem) -> &str {
    problem.message.trim_start_matches("listen: ")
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
