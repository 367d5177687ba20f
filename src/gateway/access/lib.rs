//! Decides who may use a resource, when a session opens and for as long as it lasts.
//!
//! ```text
//! the group's controller ─▶ GroupPolicy ─┐
//! the token or the lease ─▶ Credential ──┼─▶ decide ─▶ allowed, or a Denial
//! the entry point ─▶ AccessRequest ──────┘
//! ```
//! Every session has an [`Access`], which repeats the decision whenever the policy or the
//! credential changes.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

use std::{pin::pin, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{sync::watch, time::sleep};
use warren_core::id::{AgentId, Tenant};
use warren_fleet::registry::policy::GroupPolicy;
use warren_net::poll_on_wake::poll_on_wake;
use warren_store::{Isolation, StoreState};

mod credential;
mod decision;
mod denial;
mod port;
pub mod revocation;
pub mod token_auth;
pub mod token_owner;

pub use credential::{CallerPermissions, Credential, Principal};
pub use decision::{AccessRequest, EntryPoint};
pub use denial::Denial;
pub use port::{Port, PortLease};

pub(crate) use credential::CallerState;

/// How long a session outlives its dedicated port. Clients release the port right after they
/// disconnect, when their last bytes and their close may still be on the way to the target.
const PORT_CLOSE_GRACE: Duration = Duration::from_millis(250);

/// One caller's access to one resource.
#[derive(Debug, Clone)]
pub struct Access {
    pub request: AccessRequest,
    /// `None` for a caller without a token or a dedicated port.
    pub credential: Option<Arc<Credential>>,
    /// For an HTTP request, the agent that serves its connection.
    pub affinity: Option<Arc<Mutex<Option<AgentId>>>>,
    policy: watch::Receiver<Arc<GroupPolicy>>,
    /// Whether the resource existed at first. If not, this gateway may only have been behind its
    /// peers.
    was_known: bool,
    store_state: watch::Receiver<StoreState>,
    /// The stage of an isolation from which access is denied.
    denied_from: Isolation,
}

impl Access {
    pub fn new(
        request: AccessRequest,
        credential: Option<Arc<Credential>>,
        policy: watch::Receiver<Arc<GroupPolicy>>,
        store_state: watch::Receiver<StoreState>,
    ) -> Self {
        let is_late = store_state.borrow().isolation() != Isolation::None
            && request.entry != EntryPoint::Internal;
        let was_known = policy
            .borrow()
            .resources
            .contains_key(&request.key.resource);
        Self {
            request,
            credential,
            affinity: None,
            policy,
            was_known,
            store_state,
            denied_from: if is_late {
                Isolation::Draining
            } else {
                Isolation::Drained
            },
        }
    }

    /// Returns the name that appears in session records, which is empty for an anonymous caller.
    pub fn caller_name(&self) -> Arc<str> {
        self.credential
            .as_ref()
            .map(|credential| credential.principal().name.clone())
            .unwrap_or_default()
    }

    /// Returns the tenant that the resource belongs to.
    pub fn tenant(&self) -> Tenant {
        Tenant::of_group(self.request.key.group, self.policy.borrow().customer)
    }

    /// Decides by the current policy and credential.
    ///
    /// # Errors
    ///
    /// Returns why the caller may not use the resource. A resource that this gateway has not heard
    /// of is no error, because routing waits for it or leaves the decision to a peer.
    pub fn check(&self) -> Result<(), Denial> {
        let caller = self
            .credential
            .as_ref()
            .map(|credential| credential.state());
        let policy = self.policy.borrow().clone();
        match decision::decide(&self.request, caller.as_ref(), &policy) {
            Err(Denial::ResourceDeleted) if !self.was_known => {}
            decision => decision?,
        }
        if self.store_state.borrow().isolation() >= self.denied_from {
            return Err(Denial::Isolated);
        }
        Ok(())
    }

    /// Waits until the caller may no longer use the resource. Cancel safe.
    pub async fn denied(&self) -> Denial {
        let mut policy = self.policy.clone();
        let mut store_state = self.store_state.clone();
        let mut caller = self
            .credential
            .as_ref()
            .map(|credential| credential.subscribe());
        policy.mark_unchanged();

        loop {
            if let Err(denial) = self.check() {
                return denial;
            }

            tokio::select! {
                Ok(()) = policy.changed() => {}
                Ok(()) = store_state.changed() => {}
                Some(Ok(())) = async { Some(caller.as_mut()?.changed().await) } => {}
                else => std::future::pending().await,
            }
        }
    }

    /// Like [`Self::denied`], for a session that has reached its target.
    pub async fn revoked(&self) -> Denial {
        let denial = poll_on_wake(pin!(self.denied())).await;
        if denial == Denial::PortClosed {
            sleep(PORT_CLOSE_GRACE).await;
        }
        denial
    }
}
