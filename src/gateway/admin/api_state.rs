//! State that protects the API from unauthenticated clients.
//!
//! No request is rejected because of other requests from its address, since users and agents often
//! share an address with an attacker behind NAT or a load balancer.

use std::{
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use warren_core::{
    id::UserId,
    limits::{keyed_rate_limit::RateLimit, preauth_admission::client_source_address},
};
use warren_net::preauth_pool::Pool;

use crate::{
    context::AdminContext,
    limits::{api_quotas::ApiQuotas, document_workers::DocumentWorkers},
};

/// Audit entries per second for the failed requests of one user at one address. Bursts may be twice
/// that.
const AUDITED_FAILURES_PER_SECOND: u32 = 5;
/// Maximum number of requests without an API token whose bodies are still being read.
const MAX_ANONYMOUS_REQUESTS: usize = 4_096;

/// Console sessions that one user can start at once, before being limited to one per minute. Each
/// one writes to the store and notifies all gateways.
const SIGN_IN_BURST: u32 = 30;

/// State that the middleware and the services share. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct ApiState {
    pub(crate) context: AdminContext,
    pub(crate) anonymous_requests: Pool,
    pub(crate) documents: DocumentWorkers,
    pub(crate) quotas: ApiQuotas,
    audit_limits: Arc<Mutex<AuditRateLimits>>,
    sign_ins: Arc<Mutex<RateLimit<UserId>>>,
}

#[derive(Debug)]
struct AuditRateLimits {
    user_failures: RateLimit<(UserId, IpAddr)>,
    /// Rate limit on audit entries for failed sign-ins, per source address.
    sign_in_failures: RateLimit<IpAddr>,
    all_sign_in_failures: RateLimit<()>,
}

impl ApiState {
    pub(crate) fn new(context: AdminContext) -> Self {
        let limits = AuditRateLimits {
            user_failures: RateLimit::per_second(AUDITED_FAILURES_PER_SECOND),
            sign_in_failures: RateLimit::new(Duration::from_secs(60), 5),
            all_sign_in_failures: RateLimit::new(Duration::from_secs(10), 50),
        };
        Self {
            anonymous_requests: Pool::new(MAX_ANONYMOUS_REQUESTS),
            documents: DocumentWorkers::new(),
            quotas: ApiQuotas::new(context.registry.clone()),
            audit_limits: Arc::new(Mutex::new(limits)),
            sign_ins: Arc::new(Mutex::new(RateLimit::new(
                Duration::from_secs(60),
                SIGN_IN_BURST,
            ))),
            context,
        }
    }

    /// Counts an authenticated user's sign-in to the console, and returns whether it is within the
    /// limit.
    pub(crate) fn admit_sign_in(&self, user: UserId) -> bool {
        self.sign_ins.lock().admit(user, Instant::now())
    }

    /// Counts a failed request, and returns whether it is within the limit for audit entries.
    pub(crate) fn should_audit_failure(&self, user: UserId, from: IpAddr) -> bool {
        self.audit_limits
            .lock()
            .user_failures
            .admit((user, client_source_address(from)), Instant::now())
    }

    /// Counts a failed sign-in. Returns `None` if the rate limit suppresses its audit entry, and
    /// otherwise the number of entries suppressed before it.
    pub(crate) fn rate_limit_sign_in_audit(&self, from: IpAddr) -> Option<u64> {
        let mut limits = self.audit_limits.lock();
        let now = Instant::now();
        let suppressed = limits
            .sign_in_failures
            .sample(client_source_address(from), now)?;
        Some(suppressed + limits.all_sign_in_failures.sample((), now)?)
    }
}
