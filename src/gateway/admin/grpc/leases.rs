//! The `Leases` service: access to one resource for one execution.
//!
//! Leases are traffic rather than administration. Each call is one commit, which also holds its
//! audit entry and its response, and those records have their own short retention. What it needs to
//! know comes from the view, and the rows that it has written go straight to all gateways' views.

use std::{collections::BTreeMap, slice, time::Duration};

use tonic::{Code, Request, Response};
use warren_api::v1::{
    CallerToken, CreateLeaseRequest, ReleaseLeaseRequest, ReleaseLeaseResponse,
    leases_server::Leases,
};
use warren_core::{
    config::{LoginProtocol, ResourceType},
    id::GroupId,
    limits::quota::Quota,
    status::SessionEvent,
};
use warren_fleet::metrics::{LeaseResult, count_lease_request};
use warren_identity::bearer_secret;
use warren_problem::{
    IDEMPOTENCY_KEY_IN_USE, NO_PORT_AVAILABLE, Problem, QUOTA_EXCEEDED, RpcResult,
};
use warren_store::{
    CallerChange, CommittedRows, GroupRecord, IdempotencyState, ResourceGrant, StoreError,
    clock::{now_ms, now_s},
};

use super::{
    AdminServices,
    callers::{
        GrantResolver, NewCaller, caller_token_expiry, derive_scram_verifier, find_caller_scope,
        find_groups_granted_by_id, parse_caller_name, parse_port_sources, prepare_deletion,
        save_new_caller,
    },
};
use crate::{api::ScopedApi, keyed_change::ChangeKind, validate};

/// A restore can bring back a released lease, whose revocation is kept only until it expires.
const MAX_LEASE_LIFETIME: Duration = Duration::from_secs(86_400);

/// A response, and the rows that its request has changed, if they are known.
type WithRows<T> = (T, Option<CommittedRows>);

impl Leases for AdminServices {
    async fn create(&self, mut request: Request<CreateLeaseRequest>) -> RpcResult<CallerToken> {
        // The audit entry needs the name too.
        let name = &mut request.get_mut().name;
        if name.is_empty() {
            *name = format!("lease-{:016x}", rand::random::<u64>());
        }

        let change = self.run_change(request, create_and_report, |params| params.name.clone());
        change.await.map(move_rows_to_extensions)
    }

    async fn release(
        &self,
        request: Request<ReleaseLeaseRequest>,
    ) -> RpcResult<ReleaseLeaseResponse> {
        self.run_change(
            request,
            |api, params| async move {
                let result = release_lease(&api, params).await;
                recognize_retry(&api, result).await
            },
            |params| params.lease.clone(),
        )
        .await
        .map(move_rows_to_extensions)
    }
}

fn move_rows_to_extensions<T>(response: Response<WithRows<T>>) -> Response<T> {
    let (metadata, (message, rows), mut extensions) = response.into_parts();
    if let Some(rows) = rows {
        extensions.insert(rows);
    }
    Response::from_parts(metadata, message, extensions)
}

/// Replaces an error that is due to an earlier attempt with the same idempotency key. Retries are
/// rare, so nobody has looked up the key before.
async fn recognize_retry<T>(api: &ScopedApi, result: Result<T, Problem>) -> Result<T, Problem> {
    let (Err(problem), Some(keyed)) = (&result, &api.keyed) else {
        return result;
    };
    if problem.is_store_failure() {
        return result;
    }

    let keys = api.store.unscoped().idempotency_keys();
    match keys.get(&keyed.request, now_ms()).await? {
        IdempotencyState::New => result,
        _ => Err(StoreError::IdempotencyKeyInUse.into()),
    }
}

/// Creates a lease, and reports the result for the gateway's status.
async fn create_and_report(
    api: ScopedApi,
    params: CreateLeaseRequest,
) -> Result<WithRows<CallerToken>, Problem> {
    let result = match prepare_lease(&api, &params).await {
        Ok(new) => {
            let grant = new.grant.clone();
            let saved = save_lease(&api, new, &params.resource).await;
            recognize_retry(&api, saved)
                .await
                .inspect_err(|problem| report_exceeded_quota(&api, &grant, problem))
        }
        Err(problem) => recognize_retry(&api, Err(problem)).await,
    };

    report_result(&api, &params, &result);
    result
}

fn report_result<T>(api: &ScopedApi, params: &CreateLeaseRequest, result: &Result<T, Problem>) {
    let has_port = params.dedicated_port;
    let health = api.context.registry.health();
    match result {
        Ok(_) => {
            count_lease_request(LeaseResult::Ok);
            health.record_lease_result(has_port, Ok(()));
        }
        Err(problem) if problem.reason == IDEMPOTENCY_KEY_IN_USE => {}
        Err(problem) if is_gateway_at_fault(problem) => {
            count_lease_request(LeaseResult::Failed);
            health.record_lease_result(has_port, Err(&problem.message));
        }
        // One customer's mistake or quota must not page for the whole service.
        Err(_) => count_lease_request(LeaseResult::Refused),
    }
}

fn is_gateway_at_fault(problem: &Problem) -> bool {
    use Code::{DeadlineExceeded, Internal, Unavailable};
    matches!(problem.code, Unavailable | DeadlineExceeded | Internal)
        || problem.reason == NO_PORT_AVAILABLE
}

/// Counts a lease that a quota has refused as a rejected caller of its resource.
fn report_exceeded_quota(api: &ScopedApi, grant: &ResourceGrant, problem: &Problem) {
    if problem.reason == QUOTA_EXCEEDED
        && let Some(resource) = &grant.resource
    {
        let event = SessionEvent::Rejected(QUOTA_EXCEEDED);
        api.context
            .registry
            .record_session_event(grant.group, resource, event);
    }
}

/// A lease that has not been saved yet.
struct NewLease {
    caller: NewCaller,
    grant: ResourceGrant,
    groups: BTreeMap<GroupId, GroupRecord>,
}

async fn prepare_lease(api: &ScopedApi, params: &CreateLeaseRequest) -> Result<NewLease, Problem> {
    let name = parse_caller_name(&params.name)?;
    // For other callers, no TTL means that the token never expires.
    if validate::duration_seconds("ttl", params.ttl, MAX_LEASE_LIFETIME)?.unwrap_or(0) == 0 {
        return Err(Problem::invalid_field("ttl", "must be at least 1s"));
    }
    if params.resource.ends_with('*') || !params.resource.contains('/') {
        let message = "must name one resource, as GROUP/RESOURCE";
        return Err(Problem::invalid_field("resource", message));
    }

    let resources = slice::from_ref(&params.resource);
    let groups = match api.find_cached_group(&params.resource).await? {
        Some(group) => BTreeMap::from([(group.id, group)]),
        None => find_groups_granted_by_id(api, resources).await?,
    };
    let scope = find_caller_scope(api, &params.customer, &groups).await?;
    let mut resolver = GrantResolver::new(api, &scope, groups);
    let grant = resolver.resolve("resource", &params.resource).await?;
    let groups = resolver.into_groups();

    let created_s = now_s();
    let caller = NewCaller {
        name,
        scope,
        allow: vec![grant.clone()],
        created_s,
        expires_s: caller_token_expiry(api, params.ttl, None, created_s)?,
        is_lease: true,
        dedicated_port: parse_port_sources(params.dedicated_port, &params.allowed_networks)?,
    };
    Ok(NewLease {
        caller,
        grant,
        groups,
    })
}

/// `resource` is the grant as the request has it.
async fn save_lease(
    api: &ScopedApi,
    new: NewLease,
    resource: &String,
) -> Result<WithRows<CallerToken>, Problem> {
    api.check_quota(Quota::Callers, 1).await?;

    let token = bearer_secret::generate_secret();
    // PBKDF2 would be the largest cost of any other lease.
    let scram_verifier = if may_be_postgres(api, &new.grant) {
        Some(derive_scram_verifier(api, &token).await?)
    } else {
        None
    };
    let lease = new.caller.into_record(api, &token, scram_verifier);

    let grants = slice::from_ref(resource);
    let (response, ports) = save_new_caller(api, &lease, grants, &new.groups, token).await?;
    let caller = Some(CallerChange::Created(lease));
    Ok((response, Some(CommittedRows { caller, ports })))
}

async fn release_lease(
    api: &ScopedApi,
    params: ReleaseLeaseRequest,
) -> Result<WithRows<ReleaseLeaseResponse>, Problem> {
    let found = match api.store.cached_lease(&params.lease) {
        Some(lease) => Ok(lease),
        None => api.find_caller(&params.lease).await,
    };
    let lease = match found {
        // Any other caller must not be deleted without a lasting audit entry.
        Ok(caller) if caller.is_lease => caller,
        Err(problem) if problem.code != Code::NotFound => return Err(problem),
        _ => return Err(Problem::not_found("lease", &params.lease)),
    };

    api.stage_response(&ReleaseLeaseResponse {}, ChangeKind::Lease);
    let rows = prepare_deletion(api, &lease)?.release_lease(&lease).await?;
    Ok((ReleaseLeaseResponse {}, rows))
}

/// Also returns `true` for a resource that is not known yet.
fn may_be_postgres(api: &ScopedApi, grant: &ResourceGrant) -> bool {
    let table = api.context.registry.routing_table(grant.group);
    let name = grant.resource.as_ref();
    name.and_then(|name| table.resources.get(name))
        .is_none_or(|entry| {
            entry.resource.resource_type() == ResourceType::Login(LoginProtocol::Postgres)
        })
}
