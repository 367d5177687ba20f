//! The deadlines of unauthenticated connections, and the limits on authenticated ones.

use std::sync::atomic::Ordering::Relaxed;

use tokio::{sync::Semaphore, time::sleep};
use warren_core::{id::Tenant, limits::quota::Quota};
use warren_fleet::registry::Registry;
use warren_net::{
    keyed_limiter::{KeyedLimiter, LimitReached, Permit},
    preauth_pool::Ticket,
};

use super::MainPortClient;
use crate::timeouts::MainPortTimeouts;

/// Enforces the deadlines and limits of one connection.
///
/// Resolves when the gateway must close the connection. Once the client authenticates, exchanges
/// its ticket for one of `connection_permits`.
pub(super) async fn enforce_connection_limits(
    ticket: &mut Option<Ticket>,
    connection_permits: &ConnectionPermits,
    client: &MainPortClient,
    timeouts: MainPortTimeouts,
) -> DisconnectReason {
    let deadline = async {
        sleep(timeouts.request_header).await;
        if !client.has_sent_request.load(Relaxed) {
            return DisconnectReason::NoRequest;
        }
        sleep(timeouts.authentication - timeouts.request_header).await;
        DisconnectReason::AuthenticationTimeout
    };

    let tenant = tokio::select! {
        biased;
        tenant = client.info.auth_state.wait_until_authenticated() => tenant,
        () = wait_for_eviction(ticket) => return DisconnectReason::Evicted,
        reason = deadline => return reason,
    };

    let share = tenant
        .map(|tenant| connection_permits.try_acquire_share(tenant))
        .transpose();
    let Ok(_share) = share else {
        return DisconnectReason::ConnectionLimit;
    };
    let Ok(_permit) = connection_permits.all.try_acquire() else {
        return DisconnectReason::ConnectionLimit;
    };

    *ticket = None;
    std::future::pending().await
}

pub(super) async fn wait_for_eviction(ticket: &mut Option<Ticket>) {
    match ticket {
        Some(ticket) => ticket.evicted().await,
        None => std::future::pending().await,
    }
}

/// Limits the authenticated connections. One tenant can have at most half of them, and a customer
/// the share that it has of the sessions.
#[derive(Debug)]
pub(super) struct ConnectionPermits {
    all: Semaphore,
    by_tenant: KeyedLimiter<Tenant>,
    registry: Registry,
}

impl ConnectionPermits {
    pub(super) fn new(limit: usize, registry: Registry) -> Self {
        Self {
            all: Semaphore::new(limit),
            by_tenant: KeyedLimiter::fair_share(limit, 1),
            registry,
        }
    }

    fn try_acquire_share(&self, tenant: Tenant) -> Result<Permit<Tenant>, LimitReached> {
        let capacity = self.by_tenant.capacity();
        let limit = self
            .registry
            .quotas()
            .share_of(capacity, tenant, Quota::Sessions);
        self.by_tenant.try_acquire_up_to(tenant, limit)
    }
}

/// Why the gateway closes a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DisconnectReason {
    /// The client sent no request in time.
    NoRequest,
    Evicted,
    /// The client did not authenticate in time.
    AuthenticationTimeout,
    /// There are too many authenticated connections.
    ConnectionLimit,
}

impl DisconnectReason {
    pub(super) fn metric_label(self) -> &'static str {
        match self {
            Self::NoRequest => "request_timeout",
            Self::Evicted | Self::AuthenticationTimeout => "unauthenticated",
            Self::ConnectionLimit => "connection_limit",
        }
    }
}
