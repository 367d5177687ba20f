//! Collects the reasons to retire a database session, that is, to close it between two
//! transactions. `warren_core::limits::retirement` decides when each applies.
//!
//! Only the gateway that the client has logged in to tracks its transactions. If that gateway has
//! forwarded the session, the peer knows the agent, and passes its own reasons on over the tunnel.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::OptionFuture;
use tokio::{sync::watch, time::sleep_until};
use tokio_util::task::AbortOnDropHandle;
use warren_access::Access;
use warren_core::{
    id::{AgentId, Name},
    limits::retirement::{DrainSchedule, RetirementPlan, RetirementStage, time_for_age},
};
use warren_fleet::{
    peering::store_isolation::IsolationDrains,
    registry::{GroupEntry, Registry, policy::GroupPolicy, retirement::store_time_ms},
};
use warren_protocols::{
    activity::ActivityTracker,
    idle_gate::{GateOutcome, IdleGate},
};
use warren_records::SessionOutcome;
use warren_tunnel::{ResetReason, RetirementHandle, RetirementSignals, SessionResetter};

use super::{Dispatcher, OpenedSession};

/// A session's gate, and the task that tells it when to close. As a separate task, it adds no work
/// to copying.
#[derive(Debug)]
pub(super) struct Retirement {
    pub(super) gate: IdleGate,
    _task: AbortOnDropHandle<()>,
}

/// Everything that can call for retiring one session, and what the last plan has seen of it.
pub(super) struct RetirementTriggers {
    registry: Registry,
    group: Arc<GroupEntry>,
    resource: Name,
    /// `None` if the agent is at a peer gateway.
    agent: Option<AgentId>,
    opened: Instant,
    jitter: f64,

    /// The session toward the agent.
    upstream: TunnelTrigger,
    /// The session toward the caller, if that is on a tunnel.
    downstream: Option<TunnelTrigger>,
    isolation: IsolationDrains,
    operator_drain: Option<DrainSchedule>,
    policy: watch::Receiver<Arc<GroupPolicy>>,
    /// The resource's maximum age, and when the session reaches it.
    max_age: Option<(Duration, Instant)>,
}

struct TunnelTrigger {
    handle: RetirementHandle,
    seen: RetirementSignals,
}

impl Retirement {
    /// `resetter` is that of the session toward the agent.
    pub(super) fn spawn(
        tracker: Box<dyn ActivityTracker>,
        mut triggers: RetirementTriggers,
        resetter: SessionResetter,
    ) -> Self {
        let gate = IdleGate::new(tracker);
        let closing = gate.clone();
        let task = tokio::spawn(async move {
            loop {
                let plan = triggers.plan();
                let outcome = tokio::select! {
                    biased;
                    outcome = closing.retire(plan.stage, &plan.reason) => outcome,
                    () = triggers.changed(plan.next_check) => continue,
                };

                if outcome == GateOutcome::MustReset {
                    resetter.reset(ResetReason::Draining, &plan.reason);
                }
                return;
            }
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
        let key = &access.request.key;
        let group = dispatcher.registry.get_or_create_group(key.group);
        let lease = opened.slot.lease.as_ref();

        Self {
            registry: dispatcher.registry.clone(),
            policy: group.watch_policy(),
            group,
            resource: key.resource.clone(),
            agent: lease.and_then(|lease| Some(lease.tunnel.as_ref()?.agent)),
            opened: now(),
            jitter: rand::random(),
            upstream: TunnelTrigger::new(opened.session.retirement_handle()),
            downstream: downstream.map(TunnelTrigger::new),
            isolation: dispatcher.peers.watch_isolation_drains(),
            operator_drain: None,
            max_age: None,
        }
    }

    /// Reads every trigger, and returns what they call for now.
    pub(super) fn plan(&mut self) -> RetirementPlan {
        let isolation = self.isolation.current();
        self.read_triggers();

        let mut plan = RetirementPlan::new(now());
        let jitter = self.jitter;

        // A gateway drains only once a peer can replace it. Another agent may lack this resource.
        self.upstream.add_drain_to(&mut plan, jitter, || {
            Self::stage_for(self.agent.is_none() || self.has_substitute(None))
        });
        if let Some(downstream) = &self.downstream {
            downstream.add_drain_to(&mut plan, jitter, || RetirementStage::Streams);
        }
        if let Some((drain, reason)) = isolation {
            plan.add_process_drain(drain, jitter, reason, || RetirementStage::Streams);
        }

        // A peer has looked for another agent itself. A rebalance has not, and its request stands for
        // as long as the session stays busy.
        if let Some(request) = &self.upstream.seen.request {
            plan.add(request.at, &request.detail, || match self.agent {
                Some(agent) => Self::stage_for(self.has_substitute(Some(agent))),
                None => request.stage,
            });
        }

        if let (Some(drain), Some(agent)) = (self.operator_drain, self.agent) {
            plan.add_operator_drain(drain, store_time_ms(), jitter, || {
                !self
                    .group
                    .is_stranded(&self.registry, &self.resource, agent)
            });
        }

        if let Some((_, due)) = self.max_age {
            plan.add(due, "session has reached its maximum age", || {
                Self::stage_for(self.agent.is_some() && self.has_substitute(self.agent))
            });
        }

        plan
    }

    /// Whether an agent other than `excluded` can serve the resource.
    fn has_substitute(&self, excluded: Option<AgentId>) -> bool {
        self.group
            .has_substitute(&self.registry, &self.resource, excluded)
    }

    /// Returns how far retirement goes, given whether the client can reconnect elsewhere.
    fn stage_for(can_resume: bool) -> RetirementStage {
        // A pool loses nothing if its connection is closed in vain, but a stream would be cut off.
        if can_resume {
            RetirementStage::Streams
        } else {
            RetirementStage::Quiet
        }
    }

    /// Waits until a trigger has changed since the last plan, or until `next_check`.
    pub(super) async fn changed(&mut self, next_check: Option<Instant>) {
        let timer = next_check.map(|time| sleep_until(time.into()));
        let downstream = self.downstream.as_ref().map(TunnelTrigger::changed);
        let operator = self.agent.map(|agent| {
            self.group
                .operator_drain_changed(agent, self.operator_drain)
        });

        tokio::select! {
            Some(()) = OptionFuture::from(timer) => {}
            () = self.upstream.changed() => {}
            Some(()) = OptionFuture::from(downstream) => {}
            Some(()) = OptionFuture::from(operator) => {}
            () = self.isolation.changed() => {}
            // This cannot fail, because the group holds the sender.
            _ = self.policy.changed() => {}
        }
    }

    fn read_triggers(&mut self) {
        for tunnel in self.downstream.iter_mut().chain([&mut self.upstream]) {
            tunnel.seen = tunnel.handle.signals();
        }
        self.operator_drain = self
            .agent
            .and_then(|agent| self.group.operator_drain(agent));

        let policy = self.policy.borrow_and_update().clone();
        let known = policy.resources.get(&self.resource);
        let limit = known.and_then(|known| known.resource.max_session_age);
        // For a session that is already too old, the time counts from when the limit was set.
        if limit != self.max_age.map(|(limit, _)| limit) {
            self.max_age =
                limit.map(|limit| (limit, time_for_age(now(), self.opened, limit, self.jitter)));
        }
    }
}

impl TunnelTrigger {
    fn new(handle: RetirementHandle) -> Self {
        let seen = RetirementSignals::default();
        Self { handle, seen }
    }

    /// `drain_stage` applies in the second half of a drain.
    fn add_drain_to(
        &self,
        plan: &mut RetirementPlan,
        jitter: f64,
        drain_stage: impl FnOnce() -> RetirementStage,
    ) {
        if let Some(drain) = &self.seen.drain {
            plan.add_process_drain(drain.period, jitter, &drain.detail, drain_stage);
        }
    }

    async fn changed(&self) {
        self.handle.changed(&self.seen).await;
    }
}

fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}
