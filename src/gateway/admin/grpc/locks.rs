//! The `Locks` service: suspends and resumes access. It writes only to the store, so it works
//! without any agent.

use tonic::{Code, Request, Response};
use warren_api::{
    enum_names::ApiEnum,
    time,
    v1::{
        CreateLockRequest, DeleteLockRequest, DeleteLockResponse, ListLocksRequest,
        ListLocksResponse, Lock, LockKind, locks_server::Locks,
    },
};
use warren_core::{id::LockId, limits::quota::Quota};
use warren_problem::{Problem, RpcResult};
use warren_store::{LockRecord, LockTarget, Scope, audit_writer::scope_ids, clock::now_s};

use super::AdminServices;
use crate::{
    api::{ScopedApi, pagination::PageRequest},
    validate,
};

const MAX_REASON_BYTES: usize = 500;

impl Locks for AdminServices {
    async fn create(&self, request: Request<CreateLockRequest>) -> RpcResult<Lock> {
        self.run_change(request, create_lock, |params| {
            format!("{} {}", params.kind().json_name(), params.target)
        })
        .await
    }

    async fn list(&self, request: Request<ListLocksRequest>) -> RpcResult<ListLocksResponse> {
        let api = self.scoped_api(&request)?;
        let params = request.into_inner();
        let page = PageRequest::parse("locks", params.page_size, &params.page_token)?;
        // The journal corrects the list, so it is paginated in memory.
        let records = api.store.locks_in_effect().await.map_err(Problem::from)?;
        let page = page.take(records, |lock| format!("{:020}{}", lock.created_s, lock.id));
        let mut locks = Vec::new();
        for record in page.entries {
            locks.push(lock_to_proto(&api, record).await?);
        }
        Ok(Response::new(ListLocksResponse {
            locks,
            next_page_token: page.next_page_token,
            total_size: page.total_size,
        }))
    }

    async fn delete(&self, request: Request<DeleteLockRequest>) -> RpcResult<DeleteLockResponse> {
        self.run_change(request, delete_locks, |params| {
            format!("{} {}", params.kind().json_name(), params.target)
        })
        .await
    }
}

async fn create_lock(api: ScopedApi, request: CreateLockRequest) -> Result<Lock, Problem> {
    if request.reason.len() > MAX_REASON_BYTES || request.reason.contains(char::is_control) {
        let message =
            format!("must be at most {MAX_REASON_BYTES} bytes long, with no control characters");
        return Err(Problem::invalid_field("reason", message));
    }

    let (target, scope) = find_target(&api, request.kind(), &request.target).await?;
    if let LockTarget::Resource(group, name) = &target
        && !api
            .context
            .registry
            .routing_table(*group)
            .resources
            .contains_key(name)
    {
        return Err(Problem::not_found("resource", &request.target));
    }

    let store = api.store.checked_for_scope(&scope)?;
    let level = api.user.scope.level();
    let existing = api
        .store
        .stored_locks(&scope)
        .await?
        .into_iter()
        .find(|lock| lock.target == target && lock.level == level);
    let lock = match existing {
        Some(lock) => lock,
        None => {
            // Other locks must not keep anyone from closing a whole group. The quota on groups bounds these.
            if !matches!(target, LockTarget::Customer(_) | LockTarget::Group(_)) {
                api.check_quota(Quota::Locks, 1).await?;
            }

            let (customer, group) = scope_ids(Some(&scope));
            let lock = LockRecord {
                id: LockId::from_random(rand::random()),
                target,
                customer,
                group,
                level,
                reason: request.reason,
                created_by: api.user.label(),
                created_s: now_s(),
            };
            api.audit.record_new_value(describe(&lock));
            store.locks().create(&lock).await?;
            lock
        }
    };

    store.view().refresh().await?;
    lock_to_proto(&api, lock).await
}

async fn delete_locks(
    api: ScopedApi,
    request: DeleteLockRequest,
) -> Result<DeleteLockResponse, Problem> {
    let found = find_target(&api, request.kind(), &request.target).await;
    let scope = found.as_ref().map_or(api.store.scope(), |(_, scope)| scope);
    let mut locks = api.store.stored_locks(scope).await?;
    match found {
        Ok((target, _)) => locks.retain(|lock| lock.target == target),
        // The target may have been deleted.
        Err(problem) => {
            locks.retain(|lock| lock.target.to_string() == request.target);
            if locks.is_empty() {
                return Err(problem);
            }
        }
    }

    let kind = request.kind().json_name();
    if locks.is_empty() {
        let message = format!("{kind} `{}` is not locked", request.target);
        return Err(Problem::new(Code::NotFound, "unknown_lock", message));
    }
    if let Some(wider) = locks
        .iter()
        .find(|lock| lock.level > api.store.scope().level())
    {
        let message = format!(
            "permission denied: {kind} `{}` was locked by `{}`, who has a wider scope",
            request.target, wider.created_by
        );
        return Err(Problem::permission_denied("permission_denied", message));
    }

    let store = api.store.unscoped();
    for lock in &locks {
        api.audit.record_old_value(describe(lock));
    }
    let ids: Vec<_> = locks.iter().map(|lock| lock.id).collect();
    store.locks().delete(&ids).await?;

    store.view().refresh().await?;
    Ok(DeleteLockResponse {})
}

/// Finds a lock's target, and the scope that it belongs to.
async fn find_target(
    api: &ScopedApi,
    kind: LockKind,
    text: &str,
) -> Result<(LockTarget, Scope), Problem> {
    match kind {
        LockKind::Unspecified => Err(Problem::invalid_field(
            "kind",
            "expected one of: resource, group, customer, caller",
        )),
        _ if text.is_empty() => Err(Problem::invalid_field("target", "required")),
        LockKind::Resource => {
            let (group, resource) = match text.rsplit_once('/') {
                Some((group, resource)) if !group.is_empty() => (group, resource),
                _ => {
                    let message = format!("expected GROUP/RESOURCE, got `{text}`");
                    return Err(Problem::invalid_field("target", message));
                }
            };

            let group = api.find_group(group).await?;
            Ok((
                LockTarget::Resource(group.id, validate::parse_field("target", resource)?),
                Scope::from(&group),
            ))
        }
        LockKind::Group => {
            let group = api.find_group(text).await?;
            Ok((LockTarget::Group(group.id), Scope::from(&group)))
        }
        LockKind::Customer => {
            let customer = api.find_customer(text).await?;
            Ok((
                LockTarget::Customer(customer.id),
                Scope::Customer(customer.into()),
            ))
        }
        LockKind::Caller => {
            let caller = api.find_caller(text).await?;
            Ok((LockTarget::Caller(caller.id), caller.scope))
        }
    }
}

fn describe(lock: &LockRecord) -> String {
    let reason = if lock.reason.is_empty() {
        String::new()
    } else {
        format!(": {}", lock.reason)
    };
    format!(
        "lock {} of {} {}{reason}",
        lock.id,
        lock.target.kind(),
        lock.target
    )
}

async fn lock_to_proto(api: &ScopedApi, lock: LockRecord) -> Result<Lock, Problem> {
    let (kind, name) = match &lock.target {
        LockTarget::Resource(group, resource) => (
            LockKind::Resource,
            api.store
                .group(*group)
                .await?
                .map(|group| format!("{}/{resource}", group.label())),
        ),
        LockTarget::Group(group) => (
            LockKind::Group,
            api.store.group(*group).await?.map(|group| group.label()),
        ),
        LockTarget::Customer(id) => {
            // A group's users cannot look up their customer, but its lock applies to them.
            let customer = api.store.unscoped().customers().get(*id).await?;
            (
                LockKind::Customer,
                customer.map(|customer| customer.name.to_string()),
            )
        }
        LockTarget::Caller(id) => {
            let caller = api.store.callers().find_by_ids([*id]).await?.pop();
            (LockKind::Caller, caller.map(|caller| caller.label()))
        }
    };

    Ok(Lock {
        id: lock.id.to_string(),
        kind: kind.into(),
        target: name.unwrap_or_else(|| lock.target.to_string()),
        reason: lock.reason,
        created_by: lock.created_by,
        create_time: time::from_seconds(lock.created_s),
    })
}
