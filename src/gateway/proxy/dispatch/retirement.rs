//! Collects the reasons to retire a database session, that is, to close it between two
//! transactions.
//!
//! Only the gateway that the client has logged in to tracks its transactions. If that gateway has
//! forwarded the session, the peer knows the agent, and passes its own reasons on over the tunnel.

use std::{sync::Arc, time::Instant};

use futures_util::future::OptionFuture;
use tokio::time::sleep_until;
use tokio_util::task::AbortOnDropHandle;
use warren_access::Access;
use warren_core::{id::AgentId, limits::retirement::time_for_age};
use warren_fleet::{
    peering::{PeerGateways, store_isolation::ISOLATION_DETAIL},
    registry::{GroupEntry, Registry},
};
use warren_protocols::{activity::ActivityTracker, idle_gate::IdleGate};
use warren_records::SessionOutcome;
use warren_tunnel::RetirementHandle;

use super::{Dispatcher, OpenedSession};

/// A session's gate, and the task that tells it when to close. As a separate task, it adds no work
/// to copying.
#[derive(Debug)]
pub(super) struct Retirement {
    pub(super) gate: IdleGate,
    _task: AbortOnDropHandle<()>,
}

/// Everything that can call for retiring one session.
pub(super) struct RetirementTriggers {
    registry: Registry,
    peers: PeerGateways,
    group: Arc<GroupEntry>,
    access: Access,
    /// `None` if the agent is at a peer gateway.
    agent: Option<AgentId>,
    /// The session toward the agent.
    upstream: RetirementHandle,
    /// The session toward the caller, if that is on a tunnel.
    downstream: Option<RetirementHandle>,
}

impl Retirement {
    pub(super) fn spawn(tracker: Box<dyn ActivityTracker>, triggers: RetirementTriggers) -> Self {
        let gate = IdleGate::new(tracker);
        let closing = gate.clone();
        let task = tokio::spawn(async move {
            let reason = triggers.wait().await;
            closing.retire(reason, triggers.wait_until_urgent()).await;
        });
        Self {
            gate,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Returns the session's outcome if the gate has closed it. How the two sides then disconnect
    /// is irrelevant.
    pub(super) fn outcome(&self) -> Option<(SessionOutcome, String)> {
        self.gate
            .retirement_reason()
            .map(|reason| (SessionOutcome::Retired, reason))
    }
}

impl RetirementTriggers {
    pub(super) fn new(
        dispatcher: &Dispatcher,
        opened: &OpenedSession,
        access: &Access,
        downstream: Option<RetirementHandle>,
    ) -> Self {
        Self {
            registry: dispatcher.registry.clone(),
            peers: dispatcher.peers.clone(),
            group: dispatcher
                .registry
                .get_or_create_group(access.request.key.group),
            access: access.clone(),
            agent: opened
                .slot
                .lease
                .as_ref()
                .and_then(|lease| Some(lease.tunnel.as_ref()?.agent)),
            upstream: opened.session.retirement_handle(),
            downstream,
        }
    }

    /// Waits until the session should be retired, and returns the reason as a message.
    pub(super) async fn wait(&self) -> String {
        let jitter = rand::random();
        let resource = &self.access.request.key.resource;
        let downstream = self
            .downstream
            .as_ref()
            .map(|handle| handle.requested(jitter));
        let drained = self.agent.map(|agent| {
            self.group
                .wait_until_drained_by_operator(&self.registry, agent, resource, jitter)
        });
        tokio::select! {
            reason = self.upstream.requested(jitter) => reason,
            () = self.peers.isolated() => ISOLATION_DETAIL.to_owned(),
            Some(reason) = OptionFuture::from(downstream) => reason,
            Some(()) = OptionFuture::from(drained) => "agent is draining".to_owned(),
            () = self.wait_for_max_age(jitter) => "session has reached its maximum age".to_owned(),
        }
    }

    /// Waits until a drain is about to reset the session. The other triggers have no deadline.
    pub(super) async fn wait_until_urgent(&self) {
        let downstream = self.downstream.as_ref().map(RetirementHandle::urgent);
        tokio::select! {
            () = self.upstream.urgent() => {}
            Some(()) = OptionFuture::from(downstream) => {}
        }
    }

    /// Follows changes to the resource's limit. The age counts from the call.
    async fn wait_for_max_age(&self, jitter: f64) {
        let opened = Instant::now();
        let resource = &self.access.request.key.resource;
        let mut policy = self.group.watch_policy();
        loop {
            let max_age = policy
                .borrow_and_update()
                .resources
                .get(resource)
                .and_then(|known| known.resource.max_session_age);
            let due = max_age.map(|max_age| {
                sleep_until(time_for_age(Instant::now(), opened, max_age, jitter).into())
            });
            tokio::select! {
                Some(()) = OptionFuture::from(due) => return,
                // This cannot fail, because the group holds the sender.
                _ = policy.changed() => {}
            }
        }
    }
}
