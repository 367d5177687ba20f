//! What a request adds to the transactions that it makes.
//!
//! Each [`Store`] handle has a context, which is empty for the one that a gateway opens. A request
//! derives a handle of its own, and passes it to everything that writes on its behalf:
//!
//! ```text
//! store.for_client(address).charged_to(tenant).claiming(key).audited(entry).callers().delete(id)
//! ```

use std::net::SocketAddr;

use warren_core::id::Tenant;

use crate::{
    AuditRecord, Store,
    audit_writer::AuditRecorder,
    db::{idempotency::IdempotencyClaim, quota_check::TenantAccount},
};

#[derive(Debug, Clone, Default)]
pub(crate) struct RequestContext {
    pub(crate) client: Option<SocketAddr>,
    pub(crate) audit: Option<AuditRecorder>,
    pub(crate) account: Option<TenantAccount>,
    pub(crate) idempotency: Option<IdempotencyClaim>,
    pub(crate) removes_access: bool,
    pub(crate) is_dry_run: bool,
}

impl RequestContext {
    /// Completes the audit entry, if there is one, with what only the transaction knows.
    pub(crate) fn amend_entry(&self, amend: impl FnOnce(&mut AuditRecord)) {
        if let Some(recorder) = &self.audit {
            recorder.amend(amend);
        }
    }

    pub(crate) fn tenant(&self) -> Option<Tenant> {
        self.account.as_ref().map(|account| account.tenant)
    }

    pub(crate) fn add_client_address(&self, entry: &mut AuditRecord) {
        if let Some(address) = self.client {
            entry.address = address.to_string();
        }
    }
}

impl Store {
    /// Returns a handle whose audit entries have this client address.
    #[must_use]
    pub fn for_client(&self, address: SocketAddr) -> Self {
        self.with_context(|context| context.client = Some(address))
    }

    /// Returns a handle whose changes commit together with `entry`. Nothing is written unless a row
    /// changes.
    #[must_use]
    pub fn audited(&self, entry: AuditRecord) -> Self {
        self.recorded_by(&AuditRecorder::new(entry))
    }

    /// Like [`Self::audited`], for an entry that is completed while the action runs.
    #[must_use]
    pub fn recorded_by(&self, recorder: &AuditRecorder) -> Self {
        self.with_context(|context| context.audit = Some(recorder.clone()))
    }

    /// Returns a handle that acts for `tenant`. It takes turns at the database with other tenants,
    /// the revocations that it records count toward that tenant's quota, and
    /// its transactions keep the limits of `UsageRepository::enforce`.
    #[must_use]
    pub fn charged_to(&self, tenant: Tenant) -> Self {
        self.with_context(|context| context.account = Some(TenantAccount::new(tenant)))
    }

    /// Returns a handle whose writes do not wait in line behind the tenant's others.
    #[must_use]
    pub fn removing_access(&self) -> Self {
        self.with_context(|context| context.removes_access = true)
    }

    /// Returns a handle whose transactions make all their checks, and then roll back and fail with
    /// [`DryRun`](crate::StoreError::DryRun). The error keeps whatever follows a commit from running.
    #[must_use]
    pub fn dry_run(&self) -> Self {
        self.with_context(|context| context.is_dry_run = true)
    }

    /// Returns a handle whose first audited change also claims an idempotency key, or else fails
    /// with [`IdempotencyKeyInUse`](crate::StoreError::IdempotencyKeyInUse).
    #[must_use]
    pub fn claiming(&self, claim: &IdempotencyClaim) -> Self {
        self.with_context(|context| context.idempotency = Some(claim.clone()))
    }

    /// Returns the address that [`Self::for_client`] has set.
    pub const fn client_address(&self) -> Option<SocketAddr> {
        self.database.context.client
    }

    /// Changes the audit entry that the next commit of this handle writes, if there is one.
    pub fn amend_audit_entry(&self, amend: impl FnOnce(&mut AuditRecord)) {
        self.database.context.amend_entry(amend);
    }

    /// Returns a handle for work that serves the whole gateway, even if a request has caused it.
    pub(crate) fn without_request(&self) -> Self {
        self.with_context(|context| *context = RequestContext::default())
    }

    fn with_context(&self, change: impl FnOnce(&mut RequestContext)) -> Self {
        let mut store = self.clone();
        change(&mut store.database.context);
        store
    }
}
